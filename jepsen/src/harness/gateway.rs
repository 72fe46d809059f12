//! The site's S3 gateway, and a client for it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::RwLock;

use super::probe::eventually;
use super::secrets::{signed_curl, words};
use super::site::{Site, VOLUME};
use super::tokens::Role;
use super::user::as_root;
use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::{Process, spawner};

pub(crate) struct Gateway {
    pub(crate) process: Process,
    pub(crate) client: Objects,
    token_file: PathBuf,
}

/// Reads and writes the files of the workloads' directory as objects.
#[derive(Clone)]
pub(crate) struct Objects {
    pub(crate) address: String,
    ca: Option<PathBuf>,
    /// `ACCESS-KEY:SECRET-KEY`. It changes when tokens are rotated.
    key: Arc<RwLock<String>>,
}

impl Gateway {
    pub(crate) fn start(site: &Site) -> Self {
        let (host, secrets) = (site.hosts.gateway(), &site.secrets);
        let address = format!("{}:9000", host.address());
        let token_file = secrets.token_file(Role::Writer, &site.cluster);
        // It would keep the compaction lease from the mounts, and compact once a minute.
        let mut options = "cache-size=0,no-bgjob".to_owned();
        if let Some(file) = &secrets.passphrase_file {
            options += &format!(",passphrase-file={}", file.display());
        }
        let line = format!(
            "gateway {} {address} -o {options} --owner {user}:{user} --token-file {} {}",
            site.client_url(),
            token_file.display(),
            secrets.server_flags(&site.hosts.clients),
            user = site.user.0,
        );
        // Only a gateway with an admin token knows other keys, and only those of its region.
        let key = match secrets.tokens.is_some() || site.may_fail_over {
            true => own_key(&token_file),
            false => separate_key(site),
        };
        let log = site.cluster.directory.join("gateway.log");
        let process = host.runs(|| {
            Process::start("gateway", &log, Path::new(HELIOFS), |command| {
                command.args(words(&line));
            })
        });
        let client = Objects {
            address,
            ca: secrets.ca(),
            key: Arc::new(RwLock::new(key)),
        };
        eventually("starting the gateway", || client.get("absent"));
        Self {
            process,
            client,
            token_file,
        }
    }

    /// Switches all clients to the key of the gateway's new token. Returns one with the old key.
    pub(crate) fn rotate_key(&self) -> Objects {
        let new = own_key(&self.token_file);
        let old = std::mem::replace(&mut *self.client.key.write(), new);
        Objects {
            key: Arc::new(RwLock::new(old)),
            ..self.client.clone()
        }
    }
}

/// The key of the gateway's own token, computed as the manual describes.
fn own_key(token_file: &Path) -> String {
    let script = r#"printf %s "$(cat "$0")" | sha256sum"#;
    let hash = run(Command::new("sh").args(["-c", script]).arg(token_file));
    format!("heliofs:{:.64}", hash.success().out)
}

fn separate_key(site: &Site) -> String {
    let create = format!("create token {VOLUME} --name objects --json");
    let token = site.cluster.admin(&create).success().json();
    format!(
        "objects:{}",
        token["secret_key"].as_str().expect("it is a key")
    )
}

impl Objects {
    /// Returns `None` if there is no such object.
    pub(crate) fn get(&self, name: &str) -> Result<Option<Vec<u8>>, String> {
        match as_root(|| self.request(name, &[])) {
            Err(why) if why.contains("error: 404") => Ok(None),
            result => result.map(Some),
        }
    }

    pub(crate) fn put(&self, name: &str, content: &[u8]) -> Result<(), String> {
        as_root(|| {
            let body = tempfile::NamedTempFile::new().expect("the local disk works");
            fs::write(&body, content).expect("the local disk works");
            self.request(name, &["-T", &body.path().to_string_lossy()])
                .map(drop)
        })
    }

    fn request(&self, name: &str, flags: &[&str]) -> Result<Vec<u8>, String> {
        let target = format!("{}/work/{name}", self.address);
        let mut curl = signed_curl(self.ca.as_deref(), &target, &self.key.read());
        match spawner::run(curl.args(flags)) {
            (0, body, _) => Ok(body),
            (_, _, why) => Err(String::from_utf8_lossy(&why).into_owned()),
        }
    }
}
