//! SeaweedFS: an S3 server with signatures that we did not write.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{Process, free_ports, need_seaweedfs, scratch, wait_for};

pub const ACCESS_KEY: &str = "test-access";
pub const SECRET_KEY: &str = "test-secret-key";

pub struct S3 {
    pub url: String,
    pub process: Process,
    config: PathBuf,
    _claims: Vec<File>,
    _scratch: tempfile::TempDir,
}

/// weed names sockets in /tmp by their ports, and leaves them there. They may be another user's, or in use in another network namespace.
fn has_free_sockets(port: u16) -> bool {
    let roles = [
        "master-grpc",
        "volume-grpc",
        "filer",
        "filer-grpc",
        "s3",
        "s3-grpc",
    ];
    roles.iter().all(|role| {
        let socket = format!("/tmp/seaweedfs-{role}-{port}.sock");
        match UnixStream::connect(&socket) {
            Ok(_) => false,
            Err(error) => {
                error.kind() == ErrorKind::NotFound || std::fs::remove_file(&socket).is_ok()
            }
        }
    })
}

/// Keeps a port from other servers until dropped. One that starts at the same moment in another network namespace has no sockets yet.
fn claim(port: u16) -> Option<File> {
    let path = format!("/tmp/seaweedfs-claim-{port}");
    // Another user's can only be read.
    let file = File::open(&path).or_else(|_| File::create(&path)).ok()?;
    (file.try_lock().is_ok() && has_free_sockets(port)).then_some(file)
}

/// Credentials that the server accepts for all buckets.
#[derive(Clone)]
pub struct Credentials {
    pub access_key: String,
    pub secret_key: String,
    pub read_only: bool,
}

fn write_identities(config: &Path, more: &[Credentials]) {
    let credentials = |fixed, read_only| -> Vec<_> {
        let more = more.iter().filter(|it| it.read_only == read_only);
        let pairs = more
            .map(|it| (&*it.access_key, &*it.secret_key))
            .chain([fixed]);
        pairs
            .map(|(access, secret)| serde_json::json!({ "accessKey": access, "secretKey": secret }))
            .collect()
    };
    let identities = serde_json::json!({ "identities": [{
        "name": "test",
        "credentials": credentials((ACCESS_KEY, SECRET_KEY), false),
        "actions": ["Admin", "Read", "Write", "List", "Tagging"],
    }, {
        "name": "reader",
        "credentials": credentials(("test-reader", "test-reader-key"), true),
        "actions": ["Read", "List"],
    }]});
    std::fs::write(config, identities.to_string()).unwrap();
}

impl S3 {
    pub fn start() -> Self {
        Self::spawn().ready()
    }

    /// Starts it without waiting for anything.
    pub fn spawn() -> Self {
        Self::spawn_accepting(&[])
    }

    /// As [`S3::spawn`], with more credentials than the fixed ones.
    pub fn spawn_accepting(more: &[Credentials]) -> Self {
        let program = need_seaweedfs();
        let scratch = scratch();
        let data = scratch.path().join("data");
        std::fs::create_dir(&data).unwrap();
        let config = scratch.path().join("s3.json");
        write_identities(&config, more);
        let (mut ports, mut claims) = (Vec::new(), Vec::new());
        wait_for("free ports", Duration::from_secs(60), || {
            for port in free_ports(8) {
                if let Some(claim) = claim(port) {
                    claims.push(claim);
                    ports.push(port);
                }
            }
            (ports.len() >= 8).then_some(())
        });
        let log = scratch.path().join("weed.log");
        let process = Process::start("weed", &log, &program, |command| {
            command
                .args([
                    "server",
                    "-ip=127.0.0.1",
                    "-ip.bind=127.0.0.1",
                    "-master.telemetry=false",
                    "-volume.max=50",
                ])
                .args([
                    "-master.volumeSizeLimitMB=256",
                    "-filer",
                    "-s3",
                    "-s3.port.iceberg=0",
                    "-s3.port.lance=0",
                    "-s3.autoCreateBucket=false",
                ])
                .arg(format!("-dir={}", data.display()))
                .arg(format!("-s3.config={}", config.display()));
            for (flag, port) in [
                "master.port",
                "master.port.grpc",
                "volume.port",
                "volume.port.grpc",
                "filer.port",
                "filer.port.grpc",
                "s3.port",
                "s3.port.grpc",
            ]
            .into_iter()
            .zip(&ports)
            {
                command.arg(format!("-{flag}={port}"));
            }
        });
        Self {
            url: format!("http://127.0.0.1:{}", ports[6]),
            process,
            config,
            _claims: claims,
            _scratch: scratch,
        }
    }

    /// Waits until it answers.
    pub fn ready(mut self) -> Self {
        wait_for("the start of weed", Duration::from_secs(60), || {
            assert!(
                self.process.ended().is_none(),
                "weed ended:\n{}",
                self.process.log_tail()
            );
            if super::is_closed(self.url.trim_start_matches("http://")) {
                return None;
            }
            let answer = super::cluster::run(Command::new("curl").args([
                "-s",
                "-o",
                "/dev/null",
                &self.url,
            ]));
            (answer.code == 0).then_some(())
        });
        self
    }

    /// Replaces the credentials beyond the fixed ones. The server applies them a moment later.
    pub fn accept(&self, more: &[Credentials]) {
        write_identities(&self.config, more);
        self.process.signal(nix::sys::signal::Signal::SIGHUP);
    }

    pub fn bucket_url(&self, bucket: &str) -> String {
        format!("{}/{bucket}", self.url)
    }

    /// The right keys, in the environment.
    pub fn keys(&self, command: &mut Command) {
        command
            .env("ACCESS_KEY", ACCESS_KEY)
            .env("SECRET_KEY", SECRET_KEY);
    }
}
