//! Checks that a whole deployment works. They panic if it does not.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;

use super::proxies;
use super::site::Site;
use crate::support::cluster::run;
use crate::support::noise;

/// Far above any documented delay, so that a slow machine does not make a run invalid.
const CONVERGES_WITHIN: Duration = Duration::from_secs(60);

/// Most attempts start a process, which takes CPU time from the site.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Too large to be stored inline, so that the bucket is involved.
pub(crate) const UPLOADED_BYTES: usize = 140_000;

/// Retries until `attempt` succeeds, and panics with the last error if it never does.
pub(crate) fn eventually<T, E: Display>(
    what: &str,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + CONVERGES_WITHIN;
    loop {
        match attempt() {
            Ok(result) => return result,
            Err(why) => assert!(
                Instant::now() < deadline,
                "{what} still fails after {CONVERGES_WITHIN:?}: {why}"
            ),
        }
        std::thread::sleep(RETRY_AFTER);
    }
}

/// The command's output, or its error message.
pub(crate) fn fetch(command: &mut Command) -> Result<String, String> {
    let ran = run(command);
    (ran.code == 0).then_some(ran.out).ok_or(ran.err)
}

/// Writes and syncs a whole file.
pub(crate) fn store(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Writes a whole file without fsync. Unlike [`std::fs::write`], it returns the error of `close`.
pub(crate) fn write_and_close(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    Ok(nix::unistd::close(file)?)
}

/// Each mount and the gateway can write, and every client in every region reads what they wrote.
/// The names are the same each time, so a client that was left behind finds stale content.
pub(crate) fn expect_service(site: &Site, random: &mut StdRng) {
    for (slot, root) in site.roots().iter().enumerate() {
        let (name, content) = (
            format!("probe-{slot}"),
            noise(UPLOADED_BYTES, random.random()),
        );
        let path = root.read().join(&name);
        eventually(&format!("a write on mount {slot}"), || {
            site.user.does(|| store(&path, &content))
        });
        expect_everywhere(site, &name, &content);
    }
    if let Some(gateway) = &site.gateway {
        let (name, content) = ("probe-gateway", noise(UPLOADED_BYTES, random.random()));
        eventually("a PUT", || gateway.client.put(name, &content));
        expect_everywhere(site, name, &content);
    }
    for proxy in &site.proxies {
        proxies::expect_ok(site, proxy, "ready");
    }
}

/// Any client may fail for a while, but only a mirror may return old content.
fn expect_everywhere(site: &Site, name: &str, content: &[u8]) {
    if let Some(gateway) = &site.gateway {
        let found = eventually(&format!("a GET of {name}"), || gateway.client.get(name));
        assert!(
            found.as_deref() == Some(content),
            "the gateway serves a stale {name}"
        );
    }
    for (slot, root) in site.roots().iter().enumerate() {
        let path = root.read().join(name);
        let found = eventually(&format!("reading {name} on mount {slot}"), || {
            fs::read(&path)
        });
        assert!(found == content, "mount {slot} serves a stale {name}");
    }
    for mirror in &site.mirrors {
        let path = mirror.mount.join("work").join(name);
        eventually(&format!("reading {name} at the {}", mirror.name), || {
            let is_current = fs::read(&path)? == content;
            is_current
                .then_some(())
                .ok_or(io::Error::other("the content is stale"))
        });
    }
}
