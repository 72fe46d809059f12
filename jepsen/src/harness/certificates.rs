//! The certificates of a site that requires TLS, and the replacement of their CA.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use parking_lot::Mutex;

use super::secrets::write_secret;
use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::{Lan, scratch};

/// The hosts of one network share a certificate, because the nodes of a cluster share their flags.
pub(crate) struct Certificates {
    /// The files that processes read.
    installed: tempfile::TempDir,
    /// The current CA with its key, and what it has signed.
    authority: tempfile::TempDir,
    /// The addresses in each certificate. The first one names its files.
    subjects: Mutex<Vec<Vec<String>>>,
}

impl Certificates {
    pub(crate) fn new() -> Self {
        Self {
            installed: scratch(),
            authority: scratch(),
            subjects: Mutex::default(),
        }
    }

    /// The file of CAs that every process trusts.
    pub(crate) fn trusted(&self) -> PathBuf {
        self.installed.path().join("ca.pem")
    }

    /// A file with only the newest CA.
    pub(crate) fn newest_ca(&self) -> PathBuf {
        self.authority.path().join("ca.pem")
    }

    /// The flags of a server in this network. Its certificate is created on first use.
    pub(crate) fn server_flags(&self, lan: &Lan) -> String {
        let addresses: Vec<_> = (0..lan.len()).map(|host| lan.address(host)).collect();
        let certificate = self.installed.path().join(format!("{}.pem", addresses[0]));
        if !certificate.exists() {
            self.sign(&addresses);
            self.install_certificate(&addresses);
            self.subjects.lock().push(addresses);
        }
        if !self.trusted().exists() {
            self.trust_only_newest_ca();
        }
        format!(
            "--tls-required --tls-ca {} --tls-cert {}",
            self.trusted().display(),
            certificate.display()
        )
    }

    /// Step 1 of a rotation: creates a CA and trusts it in addition to the old one.
    pub(crate) fn add_ca(&mut self) {
        self.authority = scratch();
        self.subjects.lock().iter().for_each(|it| self.sign(it));
        let both = [self.trusted(), self.newest_ca()]
            .map(|file| fs::read_to_string(file).expect("the CA was created"));
        write_secret(&self.trusted(), &both.concat());
    }

    /// Step 2: gives all servers certificates of the new CA.
    pub(crate) fn replace_certificates(&self) {
        for addresses in self.subjects.lock().iter() {
            self.install_certificate(addresses);
        }
    }

    /// Step 3: stops trusting the old CA.
    pub(crate) fn trust_only_newest_ca(&self) {
        self.install("ca.pem");
    }

    fn sign(&self, addresses: &[String]) {
        let mut create = Command::new(HELIOFS);
        create.args(["cert", "create", &addresses.join(","), "--dir"]);
        run(create.arg(self.authority.path())).success();
    }

    fn install_certificate(&self, addresses: &[String]) {
        for ending in ["key", "pem"] {
            self.install(&format!("{}.{ending}", addresses[0]));
        }
    }

    fn install(&self, name: &str) {
        let text = fs::read_to_string(self.authority.path().join(name));
        write_secret(
            &self.installed.path().join(name),
            &text.expect("it was signed"),
        );
    }
}
