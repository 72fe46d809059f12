//! A cluster that requires TLS, with an encrypted volume that has a trash.

use std::path::{Path, PathBuf};

use super::Cluster;
use super::health::tls_flags;
use super::token::keep;

pub struct Secured {
    pub cluster: Cluster,
    pub passphrase: PathBuf,
    client_flags: Vec<String>,
}

impl Secured {
    /// It puts the certificates and the passphrase into `secrets`.
    pub fn new(secrets: &Path, volume: &str) -> Self {
        let tls = tls_flags(secrets, "127.0.0.1");
        let tls = [&*tls[0], &tls[1], &tls[2], &tls[3], "--tls-required"];
        let cluster = Cluster::with_dirs(1, |_, _| None, &tls);
        let passphrase = secrets.join("passphrase");
        keep(&passphrase, "a long passphrase");
        let unlock = ["--passphrase-file", passphrase.to_str().unwrap()];
        let format = [&unlock[..], &["--encrypt", "--trash-days", "1"]].concat();
        cluster.format_file(volume, &format);
        let client_flags = tls[..2].iter().chain(&unlock).map(ToString::to_string);
        Self {
            client_flags: client_flags.collect(),
            cluster,
            passphrase,
        }
    }

    /// The flags that a mount needs, and `more`.
    pub fn flags<'a>(&'a self, more: &[&'a str]) -> Vec<&'a str> {
        let own = self.client_flags.iter().map(String::as_str);
        own.chain(more.iter().copied()).collect()
    }
}
