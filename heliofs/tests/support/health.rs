//! Reads `/metrics` and `/ready`, and makes the certificates that they report on.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::cluster::{HELIOFS, run};
use super::edge::ask;
use super::{free_ports, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

/// The `host:port` where a process serves its metrics in plaintext.
pub struct Monitor(pub String);

impl Monitor {
    pub fn on_free_port() -> Self {
        Self(format!("127.0.0.1:{}", free_ports(1)[0]))
    }

    pub fn flags(&self) -> [&str; 2] {
        ["--metrics", &self.0]
    }

    pub fn text(&self) -> String {
        // A proxy demands the token of the test cluster. The others ignore it.
        let token = "authorization: Bearer 0123456789abcdef0123456789abcdef";
        ask(&self.0, "/metrics", &["-H", token]).1
    }

    /// The value of the first series that starts with `series`.
    pub fn value(&self, series: &str) -> Option<f64> {
        let text = self.text();
        let line = text.lines().find(|line| line.starts_with(series))?;
        line.rsplit(' ').next()?.parse().ok()
    }

    pub fn wait_until(&self, series: &str, wanted: impl Fn(f64) -> bool) -> f64 {
        wait_for(series, WITHIN, || {
            self.value(series).filter(|it| wanted(*it))
        })
    }

    pub fn wait_for_value(&self, series: &str, wanted: f64) {
        self.wait_until(series, |value| value == wanted);
    }

    /// Waits until `/ready` responds with this status, and returns the body.
    pub fn wait_for_readiness(&self, status: &str) -> String {
        wait_for(&format!("status {status} of /ready"), WITHIN, || {
            let (got, body) = ask(&self.0, "/ready", &[]);
            (got == status).then_some(body)
        })
    }
}

/// Makes a CA and a certificate for `names` in `directory`. Returns the flags of a server that
/// uses them; the first two are those of a client.
pub fn tls_flags(directory: &Path, names: &str) -> [String; 4] {
    let mut create = Command::new(HELIOFS);
    run(create
        .args(["cert", "create", names, "--dir"])
        .arg(directory))
    .success();
    let file = |name: &str| format!("{}/{name}.pem", directory.display());
    let first = names.split(',').next().unwrap();
    [
        "--tls-ca".into(),
        file("ca"),
        "--tls-cert".into(),
        file(first),
    ]
}
