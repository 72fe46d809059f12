//! Where the passphrase or the key of an encrypted volume comes from: no secret from argv.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use blockstore::{AgeKey, KeyOpener, Passphrase, RsaKey};
use clap::Args;
use heliofs_sdk::internal::KeySource;
use meta_client::text;
use zeroize::Zeroizing;

use crate::show::failure::{Failure, Outcome, While};

/// The variable that holds it.
const VARIABLE: &str = "HELIOFS_PASSPHRASE";

/// The variable that holds the passphrase of an RSA key.
const KEY_VARIABLE: &str = "HELIOFS_KEY_PASSPHRASE";

/// How the passphrase or the key is given.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PassphraseSource {
    /// File with the passphrase of an encrypted volume, with mode 0600, 0400 or 0440. Otherwise
    /// HELIOFS_PASSPHRASE is used.
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// File with the RSA key (PEM) or age key (X25519) that wraps the volume's key, instead of a
    /// passphrase. It holds the private key or age identity and must have mode 0600, 0400 or 0440.
    /// If an RSA key has its own passphrase, set HELIOFS_KEY_PASSPHRASE. To format a volume, the
    /// public key or age recipient is enough.
    #[arg(
        long,
        visible_alias = "encrypt-rsa-key",
        value_name = "FILE",
        conflicts_with = "passphrase_file"
    )]
    pub(crate) encrypt_key: Option<PathBuf>,
}

/// Earlier releases accepted any file as a passphrase, and their volumes must still open.
const OPENING_BYTES_MAX: u64 = 64 << 20;

impl PassphraseSource {
    /// Whether anything was given on the command line.
    pub(crate) fn is_given(&self) -> bool {
        self.passphrase_file.is_some() || self.encrypt_key.is_some()
    }

    /// The passphrase or the key, if one is given.
    pub(crate) fn find(&self) -> Outcome<Option<KeyOpener>> {
        self.find_within(OPENING_BYTES_MAX)
    }

    /// The passphrase or the key for a new volume.
    pub(crate) fn for_new_volume(&self) -> Outcome<KeyOpener> {
        self.find_within(text::FILE_BYTES_MAX)?
            .map_or_else(|| self.required(), Ok)
    }

    fn find_within(&self, limit: u64) -> Outcome<Option<KeyOpener>> {
        if let Some(file) = &self.encrypt_key {
            return Ok(Some(read_key(file)?));
        }
        let given = match (&self.passphrase_file, std::env::var(VARIABLE)) {
            (Some(file), _) => read_private_within(file, "passphrase", limit)?,
            (None, Ok(text)) if !text.is_empty() => Zeroizing::new(text),
            (None, _) => return Ok(None),
        };
        let passphrase = Passphrase::new(given);
        if passphrase.is_empty() {
            return Err(Failure::usage("the passphrase is empty"));
        }
        Ok(Some(passphrase.into()))
    }

    /// The passphrase or the key; without one it is said how to give it.
    pub(crate) fn required(&self) -> Outcome<KeyOpener> {
        self.find()?.ok_or_else(|| {
            Failure::usage("the volume is encrypted, and no passphrase was given").hint(format!(
                "--passphrase-file FILE, or {VARIABLE} in the environment; --encrypt-key FILE for an RSA or age key"
            ))
        })
    }

    /// [`PassphraseSource::required`], for an engine that may turn out not to need it.
    pub(crate) fn source(&self) -> KeySource {
        let flags = self.clone();
        KeySource::new(move || flags.required())
    }
}

/// An RSA key or an age key. A public one may be read by anybody.
pub(crate) fn read_key(file: &Path) -> Outcome<KeyOpener> {
    let doing = || format!("read the key in {}", file.display());
    let text = Zeroizing::new(text::read(file).while_(doing())?);
    let age = AgeKey::is_in(&text);
    let text = match age == Some(true) || text.contains("PRIVATE KEY") {
        true => read_private(file, "key")?,
        false => text,
    };
    if age.is_some() {
        return Ok(KeyOpener::Age(Arc::new(AgeKey::from_text(&text)?)));
    }
    if text.starts_with("age-encryption.org/") || text.contains("BEGIN AGE ENCRYPTED FILE") {
        return Err(
            Failure::new(format!("{} is encrypted with age", file.display()))
                .hint("decrypt it first: age -d -o KEY FILE"),
        );
    }
    let passphrase = match std::env::var(KEY_VARIABLE) {
        Ok(text) if !text.is_empty() => Some(Passphrase::new(Zeroizing::new(text))),
        _ => None,
    };
    let key = RsaKey::from_pem(&text, passphrase.as_ref())?;
    Ok(KeyOpener::Rsa(Arc::new(key)))
}

/// The text of a file that nobody else may read; `what` it holds is for the error.
pub(crate) fn read_private(path: &Path, what: &str) -> Outcome<Zeroizing<String>> {
    read_private_within(path, what, text::FILE_BYTES_MAX)
}

fn read_private_within(path: &Path, what: &str, limit: u64) -> Outcome<Zeroizing<String>> {
    use std::os::unix::fs::{FileTypeExt, PermissionsExt};
    let doing = || format!("read the {what} in {}", path.display());
    let metadata = std::fs::metadata(path).while_(doing())?;
    let mode = metadata.permissions().mode();
    // The mode of a device says nothing about its content, and nobody should chmod /dev/zero.
    if meta_transport::secret_file::is_exposed(mode) && !metadata.file_type().is_char_device() {
        let message = format!("{} can be read by others", path.display());
        return Err(Failure::exposed(message, path));
    }
    let file = std::fs::File::open(path).while_(doing())?;
    Ok(Zeroizing::new(
        text::read_from(file, limit).while_(doing())?,
    ))
}
