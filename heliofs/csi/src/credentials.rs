//! [`Credentials`]: the cluster's address and the secrets for one call.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use heliofs_sdk::{BucketOverride, Config, Key, Token};
use meta_client::MetaUrl;
use meta_client::url::parse_list;
use tonic::Status;

use crate::status::{Outcome, internal, status};
use crate::volume_id::fingerprint;

/// The entries of a Kubernetes Secret.
pub(crate) type Secrets = BTreeMap<String, String>;

const META: &str = "meta";
const TOKEN: &str = "token";
pub(crate) const CA: &str = "ca.crt";
pub(crate) const BUCKET_CA: &str = "bucket-ca.crt";

/// The keys that a mount reads from files, with the flags that name those files.
const FILES: [(&str, &str); 5] = [
    (TOKEN, "token-file"),
    (CA, "tls-ca"),
    (BUCKET_CA, "bucket-ca"),
    ("passphrase", "passphrase-file"),
    ("encrypt-key", "encrypt-key"),
];

/// The keys that a mount reads from its environment.
const VARIABLES: [(&str, &str); 7] = [
    ("key-passphrase", "HELIOFS_KEY_PASSPHRASE"),
    ("bucket", "HELIOFS_BUCKET"),
    ("access-key", "HELIOFS_ACCESS_KEY"),
    ("secret-key", "HELIOFS_SECRET_KEY"),
    ("bucket2", "HELIOFS_BUCKET2"),
    ("access-key2", "HELIOFS_ACCESS_KEY2"),
    ("secret-key2", "HELIOFS_SECRET_KEY2"),
];

/// It has no `Debug`, and no error quotes a value, so that secrets cannot reach logs or events.
pub(crate) struct Credentials(Secrets);

impl Credentials {
    /// The secrets of a request or, if it has none, the files in `defaults`. The two are never
    /// mixed, or a Secret with only an address would receive the default token.
    pub(crate) fn new(mut secrets: Secrets, defaults: Option<&Path>) -> Outcome<Self> {
        if let Some(directory) = defaults.filter(|_| secrets.is_empty()) {
            let known = FILES.iter().chain(&VARIABLES).map(|(key, _)| *key);
            for key in known.chain([META]) {
                let file = directory.join(key);
                match std::fs::read_to_string(&file) {
                    Ok(value) => drop(secrets.insert(key.to_owned(), value)),
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(internal(format!("read {}", file.display()))(error)),
                }
            }
        }
        match [META, TOKEN]
            .iter()
            .find(|key| !secrets.contains_key(**key))
        {
            Some(key) => Err(Status::invalid_argument(format!(
                "the volume's Secret is missing, or has no key `{key}`"
            ))),
            None => Ok(Self(secrets)),
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Differs if any entry does. The token in it keeps a weak passphrase from being guessed.
    pub(crate) fn fingerprint(&self) -> String {
        fingerprint(&format!("{:?}", self.0))
    }

    /// The URL of `volume` in each cluster.
    pub(crate) fn urls(&self, volume: &str) -> Outcome<Vec<MetaUrl>> {
        let urls = parse_list(self.get(META).unwrap_or_default().trim()).ok();
        let urls = urls.filter(|urls| urls.iter().all(|url| url.volume.is_none()));
        let mut urls = urls.ok_or_else(|| {
            Status::invalid_argument(
                "the key `meta` of the volume's Secret must be helio://HOST[:PORT][,HOST[:PORT]…], \
                 without a volume's name",
            )
        })?;
        for url in &mut urls {
            url.volume = Some(volume.to_owned());
        }
        Ok(urls)
    }

    /// One access token for all clusters, or one for each.
    pub(crate) fn tokens(&self) -> Outcome<Vec<Token>> {
        Token::list(self.get(TOKEN).unwrap_or_default())
            .map_err(|error| Status::invalid_argument(format!("in the volume's Secret, {error}")))
    }

    /// What a client in this process needs, if the credentials were read from `directory`.
    pub(crate) fn client_config(&self, directory: &Path) -> Outcome<Config> {
        let bucket = |suffix: &str| {
            // A Secret that was made from files has their line endings, which mounts also ignore.
            let get = |key: &str| {
                let value = self.get(&format!("{key}{suffix}"))?.trim();
                (!value.is_empty()).then(|| value.to_owned())
            };
            let mut bucket = BucketOverride::default();
            (bucket.url, bucket.access_key, bucket.secret_key) =
                (get("bucket"), get("access-key"), get("secret-key"));
            bucket
        };
        let key = match self.get("encrypt-key") {
            Some(key) if key.contains("AGE-SECRET-KEY-") => Key::age(key).map(Some),
            Some(key) => Key::rsa(key, self.get("key-passphrase")).map(Some),
            None => Ok(self.get("passphrase").map(Key::passphrase)),
        };
        let mut config = Config::default();
        (config.tokens, config.key) = (self.tokens()?, key.map_err(status)?);
        (config.bucket, config.source_bucket) = (bucket(""), bucket("2"));
        config.tls_ca = self.get(CA).map(|_| directory.join(CA));
        Ok(config)
    }

    /// The content of each file that a mount needs, by its flag.
    pub(crate) fn files(&self) -> Secrets {
        self.renamed(&FILES)
    }

    /// The variables that a mount needs.
    pub(crate) fn environment(&self) -> Secrets {
        self.renamed(&VARIABLES)
    }

    fn renamed(&self, names: &[(&str, &str)]) -> Secrets {
        let entry =
            |(key, name): &(&str, &str)| Some(((*name).to_owned(), self.0.get(*key)?.clone()));
        names.iter().filter_map(entry).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_settings_from_text_files_lose_their_line_endings() {
        let secrets = [
            (META, "helio://a\n"),
            (TOKEN, "a-token-0123456789\n"),
            ("bucket", "\n"),
            ("access-key", "access\n"),
            ("secret-key2", "secret\r\n"),
        ];
        let secrets = secrets.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let credentials = Credentials::new(secrets.into(), None).unwrap();
        let config = credentials.client_config(Path::new("/")).unwrap();
        assert_eq!(config.bucket.url, None);
        assert_eq!(config.bucket.access_key.as_deref(), Some("access"));
        assert_eq!(config.source_bucket.secret_key.as_deref(), Some("secret"));
    }

    #[test]
    fn the_default_token_is_never_sent_to_the_address_of_another_secret() {
        let defaults = tempfile::tempdir().unwrap();
        std::fs::write(defaults.path().join(META), "helio://a,helio://b\n").unwrap();
        std::fs::write(defaults.path().join(TOKEN), "default").unwrap();
        let found = Credentials::new(Secrets::new(), Some(defaults.path())).unwrap();
        assert_eq!(found.files()["token-file"], "default");
        let urls = meta_client::url::show_list(&found.urls("data").unwrap());
        assert_eq!(urls, "helio://a:7870/data,helio://b:7870/data");

        let other = Secrets::from([(META.to_owned(), "helio://other".to_owned())]);
        let error = Credentials::new(other, Some(defaults.path()))
            .err()
            .unwrap();
        assert!(error.message().contains("no key `token`"), "{error}");
    }
}
