//! `heliofs cert`: a private CA, and certificates that it signs for nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use heliofs_sdk::internal::whole_file::{PRIVATE, write};
use meta_transport::Certificate;
use meta_transport::certificate::{has_key, is_host};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber,
};
use serde_json::{Value, json};

use super::init::shell_word;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Changing a CA means to change a file on every node and client: it outlives the cluster.
const CA_VALID: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// How long a node's certificate is valid unless a flag says otherwise.
const VALID_DEFAULT: &str = "730d";

/// Clocks of other machines may be behind this one's.
const CLOCKS_APART: Duration = Duration::from_secs(3600);

/// What all CAs of this command are called, but for the random digits behind it.
const CA_NAME: &str = "heliofs CA ";

/// Permission bits of certificates.
const PUBLIC: u32 = 0o644;

/// What to do with certificates.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create a certificate for each node. The CA in the same directory signs them, and is created
    /// if it does not exist.
    Create(Create),
    /// Renew certificates with the same names and keys. Nodes load them without a restart.
    Renew(Renew),
    /// Show the names and expiry dates of certificates.
    Show {
        /// Certificate files (PEM).
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

/// For which nodes.
#[derive(Args)]
pub(crate) struct Create {
    /// All host names and addresses at which clients and other nodes reach a node, separated by
    /// commas. The files are named after the first: NAME.pem and NAME.key.
    #[arg(required = true, value_name = "NAME[,NAME…]")]
    nodes: Vec<String>,
    /// The directory for the certificates, their keys, ca.pem and ca.key [default: the current
    /// directory].
    #[arg(
        long,
        value_name = "DIR",
        default_value = ".",
        hide_default_value = true
    )]
    dir: PathBuf,
    /// How long the certificates are valid.
    #[arg(long, value_parser = units::parse_positive_duration, default_value = VALID_DEFAULT, value_name = "TIME")]
    valid: Duration,
    /// Replace existing certificates and keys. The CA is never replaced.
    #[arg(long)]
    force: bool,
}

/// Which ones.
#[derive(Args)]
pub(crate) struct Renew {
    /// Certificate files. Their keys and the CA must be in the same directory.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// How long the certificates are valid from now.
    #[arg(long, value_parser = units::parse_positive_duration, default_value = VALID_DEFAULT, value_name = "TIME")]
    valid: Duration,
}

pub(crate) fn run(command: Command, json: bool) -> Outcome {
    match command {
        Command::Create(options) => create(&options, json),
        Command::Renew(options) => renew(&options, json),
        Command::Show { files } => show(&files, json),
    }
}

/// The CA of a directory.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
    until: SystemTime,
}

fn new_key() -> Outcome<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).while_("generate a key")
}

fn named(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

impl Ca {
    fn files(directory: &Path) -> [PathBuf; 2] {
        ["ca.pem", "ca.key"].map(|name| directory.join(name))
    }

    fn create(directory: &Path) -> Outcome<Self> {
        let name = format!("{CA_NAME}{}", &units::random_hex()[..8]);
        let now = SystemTime::now();
        let until = now + CA_VALID;
        let mut params = ca_params(&name);
        params.not_before = (now - CLOCKS_APART).into();
        params.not_after = until.into();
        let key = new_key()?;
        let certificate = params.self_signed(&key).while_("create a CA")?;
        let [certificate_file, key_file] = Self::files(directory);
        write(&key_file, key.serialize_pem().as_bytes(), PRIVATE)?;
        write(&certificate_file, certificate.pem().as_bytes(), PUBLIC)?;
        Ok(Self {
            issuer: Issuer::new(params, key),
            until,
        })
    }

    fn open(directory: &Path) -> Outcome<Self> {
        let [certificate_file, _] = Self::files(directory);
        let certificate = read(&certificate_file)?.remove(0);
        let name = certificate.subject.strip_prefix("CN=");
        let Some(name) = name.filter(|name| name.starts_with(CA_NAME)) else {
            let made = format!(
                "{} was not created by `heliofs cert`",
                certificate_file.display()
            );
            return Err(
                Failure::new(made).hint("sign certificates with the tool that created this CA")
            );
        };
        if certificate.until < SystemTime::now() {
            return Err(
                Failure::new(format!("the CA {} has expired", certificate_file.display()))
                    .hint("create a new one with `heliofs cert create` in a separate directory"),
            );
        }
        let key = key_of(&certificate_file)?;
        Ok(Self {
            issuer: Issuer::new(ca_params(name), key),
            until: certificate.until,
        })
    }

    fn open_or_create(directory: &Path) -> Outcome<Self> {
        if Self::files(directory).iter().any(|it| it.exists()) {
            return Self::open(directory);
        }
        Self::create(directory)
    }

    /// Writes a certificate, and its new key beside it.
    fn issue(&self, file: &Path, names: &[String], valid: Duration) -> Outcome {
        let key = new_key()?;
        let certificate = self.sign(names, &key, valid)?;
        write(
            &file.with_extension("key"),
            key.serialize_pem().as_bytes(),
            PRIVATE,
        )?;
        write(file, certificate.as_bytes(), PUBLIC)
    }

    /// In PEM. It ends with the CA at the latest.
    fn sign(&self, names: &[String], key: &KeyPair, valid: Duration) -> Outcome<String> {
        let now = SystemTime::now();
        let until = now.checked_add(valid).unwrap_or(self.until);
        let params = CertificateParams::new(names);
        let mut params = params.while_(format_args!(
            "create a certificate for {}",
            names.join(", ")
        ))?;
        params.distinguished_name = named(&names[0]);
        // By default it follows from the key, which a renewal keeps.
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A node is a client of the others.
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.not_before = (now - CLOCKS_APART).into();
        params.not_after = until.min(self.until).into();
        let signed = params.signed_by(key, &self.issuer);
        Ok(signed.while_("sign a certificate")?.pem())
    }
}

/// The key beside a certificate. Errors: it is not that certificate's.
fn key_of(certificate: &Path) -> Outcome<KeyPair> {
    let path = certificate.with_extension("key");
    let key = read_key(&path)?;
    if !has_key(certificate, key.der_bytes())? {
        let (path, certificate) = (path.display(), certificate.display());
        return Err(
            Failure::new(format!("{path} is not the key of {certificate}"))
                .hint("restore both files from the same copy"),
        );
    }
    Ok(key)
}

fn read_key(path: &Path) -> Outcome<KeyPair> {
    let bytes =
        meta_transport::tls::read_file(path).while_(format_args!("read {}", path.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    KeyPair::from_pem(&text).while_(format_args!("use the key {}", path.display()))
}

/// What a file holds; at least one.
fn read(path: &Path) -> Outcome<Vec<Certificate>> {
    Ok(Certificate::read_file(path)?)
}

/// A certificate's names never end with a dot. Peers ignore that of the name which they dial.
fn relative(name: &str) -> String {
    name.strip_suffix('.')
        .filter(|it| !it.ends_with('.'))
        .unwrap_or(name)
        .to_owned()
}

fn parse_node(node: &str) -> Outcome<Vec<String>> {
    let names: Vec<String> = node.split(',').map(relative).collect();
    match names.iter().find(|name| !is_host(name)) {
        Some(name) => Err(
            Failure::usage(format!("`{name}` is not a host name or address"))
                .hint("separate a node's names with commas, and omit ports and brackets: a.example,10.0.0.1,fd00::1"),
        ),
        None => Ok(names),
    }
}

fn create(options: &Create, json: bool) -> Outcome {
    let nodes: Vec<Vec<String>> = {
        let nodes = options.nodes.iter().map(|node| parse_node(node));
        nodes.collect::<Outcome<_>>()?
    };
    let directory = &options.dir;
    let file = |names: &[String]| directory.join(format!("{}.pem", names[0]));
    for (at, names) in nodes.iter().enumerate() {
        let (file, earlier) = (file(names), &nodes[..at]);
        let is_taken = !options.force && (file.exists() || file.with_extension("key").exists());
        if is_taken || names[0] == "ca" {
            return Err(Failure::new(format!("{} exists", file.display())).hint(
                "`heliofs cert renew` extends a certificate; --force replaces it and its key",
            ));
        }
        if earlier.iter().any(|earlier| earlier[0] == names[0]) {
            return Err(Failure::usage(format!("{} is named twice", names[0])));
        }
    }
    fs::create_dir_all(directory).while_(format_args!("create {}", directory.display()))?;
    let [ca_file, ca_key] = Ca::files(directory);
    let ca = Ca::open_or_create(directory)?;
    let mut made = Vec::new();
    for names in &nodes {
        let file = file(names);
        ca.issue(&file, names, options.valid)?;
        made.push(file);
    }
    if json {
        return print(&made);
    }
    show(&made, false)?;
    output::line(format_args!(
        "start nodes with --tls-ca {} --tls-cert FILE, with the key next to FILE; clients need only --tls-ca.\n\
         anyone who has {} can impersonate a node: store it somewhere safe",
        shell_word(&ca_file),
        ca_key.display()
    ))
}

/// Creates the certificate of a host unless the directory has one.
pub(super) fn ensure(directory: &Path, host: &str) -> Outcome {
    let file = directory.join(format!("{host}.pem"));
    if !file.exists() {
        let valid = units::parse_positive_duration(VALID_DEFAULT).map_err(Failure::new)?;
        Ca::open_or_create(directory)?.issue(&file, &parse_node(host)?, valid)?;
    }
    Ok(())
}

fn renew(options: &Renew, json: bool) -> Outcome {
    for file in &options.files {
        let names = read(file)?.remove(0).names;
        if names.is_empty() {
            return Err(
                Failure::new(format!("{} is not a node certificate", file.display()))
                    .hint("to replace a CA, create a new one in a separate directory"),
            );
        }
        let directory = file.parent().unwrap_or(Path::new("."));
        let names: Vec<String> = names.iter().map(|name| relative(name)).collect();
        let key = read_key(&file.with_extension("key"))?;
        let certificate = Ca::open(directory)?.sign(&names, &key, options.valid)?;
        write(file, certificate.as_bytes(), PUBLIC)?;
    }
    show(&options.files, json)
}

fn days_left(certificate: &Certificate) -> u64 {
    let left = certificate.until.duration_since(SystemTime::now());
    left.map_or(0, |left| left.as_secs() / DAY.as_secs())
}

fn as_json(file: &Path, certificate: &Certificate) -> Value {
    let time = |time| humantime::format_rfc3339_seconds(time).to_string();
    json!({
        "file": file,
        "subject": certificate.subject,
        "issuer": certificate.issuer,
        "names": certificate.names,
        "from": time(certificate.from),
        "until": time(certificate.until),
        "days_left": days_left(certificate),
        "ca": certificate.is_ca,
    })
}

fn print(files: &[PathBuf]) -> Outcome {
    let mut all = Vec::new();
    for file in files {
        all.extend(read(file)?.iter().map(|it| as_json(file, it)));
    }
    output::print_json(&Value::Array(all))
}

fn show(files: &[PathBuf], json: bool) -> Outcome {
    if json {
        return print(files);
    }
    let mut table = output::table(["file", "for", "valid until", "days left", "signed by"]);
    for file in files {
        for certificate in read(file)? {
            let names = match certificate.is_ca {
                true => "other certificates".to_owned(),
                false => certificate.names.join(", "),
            };
            let mut until = humantime::format_rfc3339_seconds(certificate.until).to_string();
            until.truncate("2026-12-31".len());
            if certificate.until < SystemTime::now() {
                until.push_str(" (expired)");
            }
            table.add_row([
                file.display().to_string(),
                names,
                until,
                days_left(&certificate).to_string(),
                certificate.issuer,
            ]);
        }
    }
    output::print_table(&table)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn options(directory: &Path, nodes: &[&str]) -> Create {
        Create {
            nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
            dir: directory.to_owned(),
            valid: 30 * DAY,
            force: false,
        }
    }

    #[test]
    fn certificates_of_one_ca_are_made_renewed_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        create(&options(directory, &["a.example,10.0.0.1,::1"]), true).unwrap();
        let ca = fs::read(directory.join("ca.pem")).unwrap();
        let file = directory.join("a.example.pem");
        let first = read(&file).unwrap().remove(0);
        assert_eq!(first.names, ["a.example", "10.0.0.1", "::1"]);
        assert!(days_left(&first) >= 29 && !first.is_ca);
        for key in ["ca.key", "a.example.key"] {
            let mode = fs::metadata(directory.join(key)).unwrap().permissions();
            assert_eq!(mode.mode() & 0o777, 0o600, "{key}");
        }

        create(&options(directory, &["b"]), true).unwrap();
        assert_eq!(fs::read(directory.join("ca.pem")).unwrap(), ca);
        let again = create(&options(directory, &["c", "b"]), true).unwrap_err();
        assert!(again.message().contains("exists"), "{again:?}");
        assert!(!directory.join("c.pem").exists());

        let renewed = Renew {
            files: vec![file.clone()],
            valid: 100 * DAY,
        };
        let key = fs::read(directory.join("a.example.key")).unwrap();
        renew(&renewed, true).unwrap();
        let second = read(&file).unwrap().remove(0);
        assert_eq!(second.names, first.names);
        assert_eq!(second.issuer, first.issuer);
        assert!(second.until > first.until);
        assert_eq!(
            fs::read(directory.join("a.example.key")).unwrap(),
            key,
            "a key that nodes have stays"
        );
    }

    #[test]
    fn a_renewal_has_a_new_serial_number_and_needs_the_key_of_the_ca() {
        let [directory, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (directory, other) = (directory.path(), other.path());
        ensure(directory, "a.example.").unwrap();
        let file = directory.join("a.example..pem");
        assert_eq!(read(&file).unwrap()[0].names, ["a.example"]);
        // The second line of the text is within the first 48 bytes, as the serial number is.
        let beginning =
            || fs::read_to_string(&file).unwrap().lines().nth(1).unwrap()[8..].to_owned();
        let (first, files) = (beginning(), vec![file.clone()]);
        let renewal = Renew { files, valid: DAY };
        renew(&renewal, true).unwrap();
        assert_ne!(beginning()[..36], first[..36]);

        ensure(other, "b").unwrap();
        fs::copy(other.join("ca.key"), directory.join("ca.key")).unwrap();
        let error = renew(&renewal, true).unwrap_err();
        assert!(error.message().contains("is not the key of"), "{error:?}");
    }

    #[test]
    fn what_is_no_name_is_refused_before_anything_is_made() {
        let directory = tempfile::tempdir().unwrap();
        for bad in ["a:7870", "", "a,,b", "a b"] {
            assert!(
                create(&options(directory.path(), &[bad]), true).is_err(),
                "{bad}"
            );
        }
        assert!(create(&options(directory.path(), &["a", "a,b"]), true).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
