//! Two regions with TLS, an encrypted volume and a volume token that is valid in both.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::{HELIOFS, run};
use crate::support::mirror::{VOLUME, catch_up, give_bucket, mirror_of};
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, Process, free_ports, scratch, wait_for};

pub(super) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    wait_for(what, Duration::from_secs(90), || holds().then_some(()));
}

/// Text that is too long to be stored inline.
pub(super) fn content(word: &str) -> String {
    word.repeat(8000 / word.len())
}

pub(super) fn store(mount: &Mount, path: &str, word: &str) -> std::io::Result<()> {
    let mut file = File::create(mount.join(path))?;
    file.write_all(content(word).as_bytes())?;
    file.sync_all()
}

pub(super) fn shows(mount: &Mount, path: &str, word: &str) -> bool {
    fs::read_to_string(mount.join(path)).is_ok_and(|found| found == content(word))
}

pub(super) fn url(cluster: &Cluster) -> String {
    cluster.volume_url(VOLUME)
}

pub(super) struct Deployment {
    pub(super) a: Cluster,
    pub(super) b: Cluster,
    /// The token file of clients that are started from now on.
    pub(super) token: PathBuf,
    files: tempfile::TempDir,
}

impl Deployment {
    /// `a` is the source and has its bucket in a directory. `b` is a mirror that shares it.
    pub(super) fn start() -> Self {
        Self::with_bucket(None)
    }

    /// `s3` is the URL of a bucket whose access key is `first`.
    pub(super) fn with_bucket(s3: Option<&str>) -> Self {
        let files = scratch();
        let file = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
        run(Command::new(HELIOFS).args(["cert", "create", "127.0.0.1", "--dir", &file("")]))
            .success();
        let (ca, cert, passphrase) = (file("ca.pem"), file("127.0.0.1.pem"), file("passphrase"));
        keep(Path::new(&passphrase), "the first passphrase");
        let tls = ["--tls-ca", &ca, "--tls-cert", &cert, "--tls-required"];
        let a = Cluster::with_dirs(1, |_, _| None, &tls);
        a.run_with(&["format", &url(&a), "--encrypt"], |format| {
            format.args(["--passphrase-file", &passphrase]);
            match s3 {
                None => format.args(["--storage", "file", "--bucket", &file("bucket-a")]),
                Some(bucket) => format.args(["--storage", "s3", "--bucket", bucket]).args([
                    "--access-key",
                    "first",
                    "--secret-key",
                    "secret",
                ]),
            };
        })
        .success();
        let b = mirror_of(&a, &a.url(), 1, &tls);
        catch_up(&a, &b, VOLUME);
        let token = token(&a, "client", &[VOLUME]);
        let secret = token.display();
        b.admin(&format!(
            "create token {VOLUME} --name client --secret-file {secret}"
        ))
        .success();
        Self { a, b, token, files }
    }

    pub(super) fn file(&self, name: &str) -> String {
        self.files.path().join(name).to_str().unwrap().to_owned()
    }

    /// The META-URL of the volume in both clusters.
    pub(super) fn both(&self) -> String {
        format!("{},{}", url(&self.a), url(&self.b))
    }

    pub(super) fn add_replica_bucket(&self) {
        give_bucket(&self.b, VOLUME, Path::new(&self.file("bucket-b")), &[]).success();
    }

    pub(super) fn promote(&self, cluster: &Cluster, flags: &[&str]) {
        cluster
            .run(&[&["mirror", "promote", &url(cluster)], flags].concat())
            .success();
    }

    /// Makes `a` a mirror of `b`.
    pub(super) fn rejoin(&self) {
        let (a, b, tail) = (url(&self.a), url(&self.b), self.file("tail.json"));
        self.a
            .run(&["mirror", "rejoin", &a, "--of", &b, "--export", &tail])
            .success();
        catch_up(&self.b, &self.a, VOLUME);
    }

    pub(super) fn mount(&self, url: &str, flags: &[&str]) -> Mount {
        let (ca, passphrase) = (self.file("ca.pem"), self.file("passphrase"));
        let all = [&["--tls-ca", &ca, "--passphrase-file", &passphrase], flags].concat();
        Mount::at(url, &self.token, None, &all)
    }

    pub(super) fn gateway(&self, url: &str, flags: &[&str]) -> Service {
        self.service("https", |command, address| {
            command
                .args(["gateway", url, address, "-o", "cache-size=0"])
                .args([
                    "-o",
                    &format!("passphrase-file={}", self.file("passphrase")),
                ])
                .args(["--tls-cert", &self.file("127.0.0.1.pem")])
                .args(flags);
        })
    }

    pub(super) fn proxy(&self, url: &str) -> Service {
        self.service("https", |command, address| {
            command
                .args(["proxy", url, "--bind-addr", address, "--disk-quota", "64M"])
                .args(["--disk-folder", &self.file(address)])
                .args(["--tls-cert", &self.file("127.0.0.1.pem")]);
        })
    }

    pub(super) fn worker(&self, url: &str) -> Service {
        self.service("http", |command, address| {
            command.args(["mirror", "worker", url, "--metrics", address]);
        })
    }

    fn service(&self, scheme: &str, prepare: impl FnOnce(&mut Command, &str)) -> Service {
        let address = format!("127.0.0.1:{}", free_ports(1)[0]);
        let log = PathBuf::from(self.file(&format!("{address}.log")));
        let process = Process::start(&address, &log, Path::new(HELIOFS), |command| {
            prepare(command, &address);
            command
                .env("XDG_CONFIG_HOME", self.file("config"))
                .args(["--tls-ca", &self.file("ca.pem"), "--token-file"])
                .arg(&self.token);
        });
        let mut service = Service {
            url: format!("{scheme}://{address}"),
            address,
            process,
            ca: self.file("ca.pem"),
            token: self.token.clone(),
        };
        eventually("the start of a service", || {
            assert_eq!(service.process.ended(), None);
            service.request("ready", &[]).0 != 0
        });
        service
    }
}

/// A gateway, a proxy or a worker.
pub(super) struct Service {
    pub(super) address: String,
    pub(super) process: Process,
    url: String,
    ca: String,
    token: PathBuf,
}

impl Service {
    /// The status, which is 0 without a response, and the body.
    pub(super) fn request(&self, path: &str, flags: &[&str]) -> (u16, String) {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-m", "60", "-w", "%{http_code}", "--cacert", &self.ca]);
        let mut body = run(curl.args(flags).arg(format!("{}/{path}", self.url))).out;
        (body.split_off(body.len() - 3).parse().unwrap(), body)
    }

    pub(super) fn s3(&self, path: &str, flags: &[&str]) -> (u16, String) {
        let script = "printf %s \"$(cat \"$0\")\" | sha256sum";
        let hash = run(Command::new("sh").args(["-c", script]).arg(&self.token)).out;
        let user = format!("heliofs:{}", &hash[..64]);
        let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user];
        let payload = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        self.request(path, &[&signed, &payload[..], flags].concat())
    }

    pub(super) fn make_bucket(&self) {
        assert_eq!(self.s3("docs", &["-X", "PUT"]).0, 200);
    }

    pub(super) fn put(&self, path: &str, word: &str) -> u16 {
        self.s3(path, &["-X", "PUT", "-d", &content(word)]).0
    }

    pub(super) fn shows(&self, path: &str, word: &str) -> bool {
        self.s3(path, &[]) == (200, content(word))
    }

    pub(super) fn wait_until_ready(&self) {
        eventually("readiness", || self.request("ready", &[]).0 == 200);
    }

    pub(super) fn wait_until_unready(&self, reason: &str) {
        eventually(&format!("503 with `{reason}`"), || {
            let (status, body) = self.request("ready", &[]);
            status == 503 && body.contains(reason)
        });
    }
}
