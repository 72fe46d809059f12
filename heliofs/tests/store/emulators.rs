//! Emulators of Azure Blob Storage and Google Cloud Storage, as `scripts/emulator` starts them.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use heliofs_proto::v1::StorageConfig;

use crate::support::prerequisites::need_emulators;
use crate::support::{Process, free_ports, scratch, wait_for};

/// A running emulator, and credentials that it accepts.
pub(crate) struct Emulator {
    pub(crate) storage: &'static str,
    pub(crate) port: u16,
    pub(crate) access_key: String,
    pub(crate) secret_key: String,
    base: String,
    _process: Process,
    _scratch: tempfile::TempDir,
}

impl Emulator {
    pub(crate) fn azure() -> Self {
        let base = |port| format!("az+http://127.0.0.1:{port}/emulated");
        Self::start("azure", base, "emulated", "dGVzdC1rZXk=".to_owned())
    }

    pub(crate) fn gcs() -> Self {
        let account = "tests@project.invalid";
        let private_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
        let key = serde_json::json!({
            "type": "service_account",
            "project_id": "project",
            "private_key_id": "1",
            "private_key": private_key.serialize_pem(),
            "client_email": account,
        });
        let base = |port| format!("gs+http://127.0.0.1:{port}");
        Self::start("gcs", base, account, key.to_string())
    }

    fn start(
        storage: &'static str,
        base: fn(u16) -> String,
        access_key: &str,
        secret_key: String,
    ) -> Self {
        need_emulators();
        let (scratch, port) = (scratch(), free_ports(1)[0]);
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/emulator");
        let log = scratch.path().join("emulator.log");
        let mut process = Process::start(storage, &log, &script, |command| {
            command.args([storage, &port.to_string()]);
        });
        wait_for("the emulator's start", Duration::from_secs(120), || {
            assert!(process.ended().is_none(), "{}", process.log_tail());
            TcpStream::connect(("127.0.0.1", port)).ok()
        });
        Self {
            storage,
            port,
            access_key: access_key.to_owned(),
            secret_key,
            base: base(port),
            _process: process,
            _scratch: scratch,
        }
    }

    pub(crate) fn bucket_url(&self, bucket: &str) -> String {
        format!("{}/{bucket}", self.base)
    }

    pub(crate) fn config(&self, bucket: &str) -> StorageConfig {
        StorageConfig {
            storage: self.storage.to_owned(),
            bucket: self.bucket_url(bucket),
            access_key: self.access_key.clone(),
            secret_key: self.secret_key.clone(),
            ..StorageConfig::default()
        }
    }

    /// The credentials, in the environment.
    pub(crate) fn keys(&self, command: &mut Command) {
        command
            .env("HELIOFS_ACCESS_KEY", &self.access_key)
            .env("HELIOFS_SECRET_KEY", &self.secret_key);
    }
}
