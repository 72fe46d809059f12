//! Asks nodes and mounts for their metrics periodically. Keeps the last answer of each, and the mirror's lag over time.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{JoinHandle, spawn};
use std::time::{Duration, Instant};

use heliofs_jepsen::report::Lag;

use super::probe::fetch;
use super::secrets::curl;

/// Of every node and mount, on its own host.
pub(crate) const METRICS_PORT: u16 = 9100;

const EACH: Duration = Duration::from_secs(1);

/// A scrape over TLS starts a process, which takes CPU time from the site.
const EACH_WITH_TLS: Duration = Duration::from_secs(15);

/// A process that serves metrics.
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    /// Present if it requires TLS.
    pub(crate) ca: Option<PathBuf>,
}

/// A thread for each process, so that a frozen one delays no other. They end when this is dropped.
pub(crate) struct Scrapers(Vec<(Sender<()>, JoinHandle<io::Result<Lag>>)>);

impl Scrapers {
    /// Each target gets a file in `folder`.
    pub(crate) fn start(targets: Vec<Target>, began: Instant, folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        let threads = targets.into_iter().map(|Target { name, address, ca }| {
            let (file, (stop, stopped)) = (folder.join(name + ".prom"), mpsc::channel());
            let thread = spawn(move || {
                let mut lag = Lag::new();
                let mut pause = EACH;
                while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                    pause = if ca.is_some() { EACH_WITH_TLS } else { EACH };
                    // It may be the one that is broken just now.
                    if let Ok(page) = scrape(address, ca.as_deref()) {
                        lag.extend(lag_ms(&page).map(|ms| (began.elapsed().as_secs(), ms)));
                        fs::write(&file, page)?;
                    }
                }
                Ok(lag)
            });
            (stop, thread)
        });
        Ok(Self(threads.collect()))
    }

    /// Errors: an answer could not be kept.
    pub(crate) fn end(self) -> io::Result<Lag> {
        let threads: Vec<_> = self.0.into_iter().map(|(_, thread)| thread).collect();
        let mut lag = Lag::new();
        for thread in threads {
            lag.extend(thread.join().expect("scrapers don't panic")?);
        }
        Ok(lag)
    }
}

fn scrape(address: SocketAddr, ca: Option<&Path>) -> io::Result<String> {
    if ca.is_some() {
        let mut request = curl(ca, &format!("{address}/metrics"));
        return fetch(request.args(["--max-time", "5"])).map_err(io::Error::other);
    }
    let mut connection = TcpStream::connect_timeout(&address, EACH)?;
    connection.set_read_timeout(Some(EACH))?;
    connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer)?;
    let (_, page) = answer
        .split_once("\r\n\r\n")
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(page.to_owned())
}

/// The sum of all loss counters of the mount on `host`.
pub(crate) fn losses(host: IpAddr) -> io::Result<f64> {
    let page = scrape(SocketAddr::new(host, METRICS_PORT), None)?;
    page.lines()
        .filter(|line| line.starts_with("heliofs_fuse_") && line.contains("_lost_"))
        .filter_map(|line| line.rsplit(' ').next())
        .map(|value| value.parse::<f64>().map_err(io::Error::other))
        .sum()
}

/// Only a mirror's leader tells it.
fn lag_ms(page: &str) -> Option<u64> {
    let mut lines = page.lines();
    let line = lines.find(|line| line.starts_with("heliofs_meta_mirror_lag_seconds{"))?;
    let seconds: f64 = line.rsplit(' ').next()?.parse().ok()?;
    Some((seconds * 1e3) as u64)
}
