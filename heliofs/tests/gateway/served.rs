//! A gateway, and clients that we did not write.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, S3ConditionalPut};

use crate::support::cluster::{HELIOFS, run};
use crate::support::{Cluster, Process, free_ports, is_closed, scratch, wait_for};

/// Serves a volume's files as objects; killed when dropped.
pub(crate) struct Gateway {
    pub(crate) url: String,
    pub(crate) process: Process,
    pub(crate) secret: String,
    _scratch: tempfile::TempDir,
}

/// The secret key of who has a token.
pub(crate) fn secret_key(token_file: &Path) -> String {
    let script = "printf %s \"$(cat \"$0\")\" | sha256sum | cut -d' ' -f1";
    let ran = run(Command::new("sh").args(["-c", script]).arg(token_file));
    ran.success().out.trim().to_owned()
}

/// The status, and the whole response.
pub(crate) fn curl(arguments: &[&str]) -> (u16, String) {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-i"]).args(arguments);
    let response = run(&mut curl).success().out;
    (
        response.split(' ').nth(1).unwrap().parse().unwrap(),
        response,
    )
}

/// Asserts the status of a response, and texts that it contains.
#[track_caller]
pub(crate) fn expect((status, response): (u16, String), wanted: u16, texts: &[&str]) {
    assert_eq!(status, wanted, "{response}");
    for text in texts {
        assert!(response.contains(text), "no {text:?} in {response}");
    }
}

/// The value of a response's header.
pub(crate) fn header<'a>(response: &'a str, name: &str) -> &'a str {
    let value = |line: &'a str| line.strip_prefix(name)?.strip_prefix(": ");
    let found = response.lines().find_map(value);
    found.unwrap_or_else(|| panic!("no {name} in {response}"))
}

impl Gateway {
    /// One that answers.
    pub(crate) fn of(cluster: &Cluster, volume: &str, flags: &[&str]) -> Self {
        let scratch = scratch();
        let address = format!("127.0.0.1:{}", free_ports(1)[0]);
        let log = scratch.path().join("gateway.log");
        let cache = format!("cache-dir={}", scratch.path().join("cache").display());
        let mut process = Process::start("a gateway", &log, Path::new(HELIOFS), |command| {
            command
                .args(["gateway", &cluster.volume_url(volume), &address])
                .args(["-o", &cache, "-o", "free-space-ratio=0"])
                .arg("--token-file")
                .arg(&cluster.token_file)
                .args(flags);
        });
        let url = format!("http://{address}");
        wait_for("the gateway", Duration::from_secs(60), || {
            if let Some(ended) = process.ended() {
                panic!("the gateway ended ({ended}):\n{}", process.log_tail());
            }
            if is_closed(&address) {
                return None;
            }
            let health = format!("{url}/healthz");
            let answer = run(Command::new("curl").args(["-sf", &health]));
            (answer.code == 0).then_some(())
        });
        Self {
            url,
            process,
            secret: secret_key(&cluster.token_file),
            _scratch: scratch,
        }
    }

    /// A signed request that no library makes so: the status, and the whole answer.
    pub(crate) fn ask(&self, method: &str, path: &str, headers: &[&str]) -> (u16, String) {
        let headers: Vec<_> = headers.iter().flat_map(|header| ["-H", header]).collect();
        self.ask_with(method, path, &headers)
    }

    /// The same, with any arguments of curl.
    pub(crate) fn ask_with(&self, method: &str, path: &str, arguments: &[&str]) -> (u16, String) {
        let (url, user) = (
            format!("{}/{path}", self.url),
            format!("heliofs:{}", self.secret),
        );
        let signed = [
            "-X",
            method,
            &url,
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--user",
            &user,
        ];
        let payload = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        curl(&[&signed[..], &payload, arguments].concat())
    }

    /// A client of one bucket, with the key of the cluster's token.
    pub(crate) fn bucket(&self, name: &str) -> AmazonS3 {
        self.bucket_for(name, ("heliofs", &self.secret))
    }

    pub(crate) fn bucket_for(&self, name: &str, (access, secret): (&str, &str)) -> AmazonS3 {
        let retries = object_store::RetryConfig {
            max_retries: 0,
            ..object_store::RetryConfig::default()
        };
        AmazonS3Builder::new()
            .with_client_options(object_store::ClientOptions::new().with_timeout_disabled())
            .with_endpoint(&self.url)
            .with_allow_http(true)
            .with_region("us-east-1")
            .with_bucket_name(name)
            .with_access_key_id(access)
            .with_secret_access_key(secret)
            .with_conditional_put(S3ConditionalPut::ETagMatch)
            .with_retry(retries)
            .build()
            .unwrap()
    }
}
