//! A region that is far from its bucket: whatever crosses the link is counted. Proxies and mounts there.

use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use nix::sys::signal::Signal;

use super::cluster::{HELIOFS, run};
use super::odd_s3::OddS3;
use super::{Cluster, Mount, Process, Relay, find_metric, free_ports, noise, wait_for};

/// The volume's name.
pub const VOLUME: &str = "far";

pub struct Edge {
    pub cluster: Cluster,
    pub link: Relay,
    pub s3: OddS3,
}

/// A proxy; killed when dropped.
pub struct Proxy {
    pub address: String,
    pub process: Process,
}

impl Edge {
    /// A volume in a bucket that is `delay` away.
    pub fn start(delay: Duration) -> Self {
        let s3 = OddS3::start(&[]);
        let (host, bucket) = (s3.url(""), "bucket");
        let to = host.trim_start_matches("http://").trim_end_matches('/');
        let link = Relay::start(to, delay);
        let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
        let (url, bucket) = (cluster.url(), format!("http://{}/{bucket}", link.address()));
        let format = [
            "format",
            &url,
            VOLUME,
            "--storage",
            "s3",
            "--bucket",
            &bucket,
        ];
        let keys = |command: &mut Command| {
            command.env("ACCESS_KEY", "key").env("SECRET_KEY", "secret");
        };
        cluster.run_with(&format, keys).success();
        Self { cluster, link, s3 }
    }

    /// Files of `mib` MiB each, written by a mount that has ended.
    pub fn write(&self, names: &[&str], mib: usize) -> Vec<Bytes> {
        let mount = self.cluster.mount(VOLUME);
        let seeds = names.iter().zip(1..);
        let files = seeds.map(|(name, seed)| {
            let data = noise(mib << 20, seed);
            std::fs::write(mount.join(name), &data).unwrap();
            data
        });
        let files = files.collect();
        mount.unmount();
        files
    }

    /// A proxy that keeps what it fetched in `folder`.
    pub fn proxy(&self, folder: &Path) -> Proxy {
        self.proxy_with(folder, &[])
    }

    /// As [`Edge::proxy`], with more flags.
    pub fn proxy_with(&self, folder: &Path, flags: &[&str]) -> Proxy {
        Proxy::of(&self.cluster, VOLUME, folder, flags)
    }

    /// An object of the volume: its path at proxies, and its bytes.
    pub fn object(&self) -> (String, Bytes) {
        let keys = self.s3.keys(&format!("bucket/{VOLUME}/"));
        let key = keys.iter().find(|key| !key.contains("/.")).unwrap();
        let path = format!("/{VOLUME}/{}", key.rsplit('/').next().unwrap());
        (path, self.s3.get(key).unwrap().into())
    }

    /// A mount whose own caches hold nothing but what it is reading.
    pub fn mount(&self, group: &[String], flags: &[&str]) -> Mount {
        let group = group.join(",");
        let mut all = vec!["--proxy-group", &group, "--cache-size", "0", "--no-bgjob"];
        all.extend(flags);
        Mount::of(&self.cluster, VOLUME, &all)
    }
}

fn free_address() -> String {
    format!("127.0.0.1:{}", free_ports(1)[0])
}

impl Proxy {
    /// A proxy of one of the cluster's volumes that answers.
    pub fn of(cluster: &Cluster, volume: &str, folder: &Path, flags: &[&str]) -> Self {
        Self::start(cluster, volume, free_address(), folder, flags)
    }

    /// As [`Proxy::of`], at this address.
    pub fn start(
        cluster: &Cluster,
        volume: &str,
        address: String,
        folder: &Path,
        flags: &[&str],
    ) -> Self {
        let log = folder.with_extension("log");
        let name = format!("proxy at {address}");
        let mut process = Process::start(&name, &log, Path::new(HELIOFS), |command| {
            let url = cluster.volume_url(volume);
            command
                .args(["proxy", &url, "--bind-addr", &address, "--disk-folder"])
                .arg(folder)
                .arg("--token-file")
                .arg(&cluster.token_file)
                .args(flags);
            // How full this machine's disk is must not matter.
            if !flags.contains(&"--disk-quota") {
                command.args(["--disk-quota", "1G"]);
            }
        });
        let health = format!("http://{address}/healthz");
        wait_for("the proxy", Duration::from_secs(60), || {
            if let Some(ended) = process.ended() {
                panic!("the proxy ended ({ended}):\n{}", process.log_tail());
            }
            if super::is_closed(&address) {
                return None;
            }
            let answer = run(Command::new("curl").args(["-sf", &health]));
            (answer.code == 0).then_some(())
        });
        Self { address, process }
    }

    /// Ends it in order and starts it at the same address.
    pub fn restart(mut self, edge: &Edge, folder: &Path) -> Self {
        self.process.signal(Signal::SIGTERM);
        let ended = self.process.wait(Duration::from_secs(30));
        assert!(ended.success(), "{ended}:\n{}", self.process.log_tail());
        Self::start(&edge.cluster, VOLUME, self.address.clone(), folder, &[])
    }

    /// What it counts as `name`.
    pub fn metric(&self, name: &str) -> u64 {
        find_metric(&self.ask("/metrics", &[]).1, name)
    }

    /// What it answers to a path, with the cluster's token and more flags of `curl`: status and body.
    pub fn ask(&self, path: &str, more: &[&str]) -> (String, String) {
        let token = "authorization: Bearer 0123456789abcdef0123456789abcdef";
        ask(&self.address, path, &[&["-H", token], more].concat())
    }
}

/// As [`Proxy::ask`], without the token.
pub fn ask(address: &str, path: &str, more: &[&str]) -> (String, String) {
    // Tests poll these two, and each start of curl costs more than the request.
    if matches!(path, "/metrics" | "/ready")
        && let Some(response) = ask_directly(address, path, more)
    {
        return response;
    }
    let url = format!("http://{address}{path}");
    let ran = run(Command::new("curl")
        .args(["-s", "-w", r"\n%{http_code}", &url])
        .args(more));
    let (body, status) = ran.out.rsplit_once('\n').unwrap();
    (status.to_owned(), body.to_owned())
}

/// As [`ask`], without a process. Returns `None` if the request needs `curl` or gets no response.
fn ask_directly(address: &str, path: &str, more: &[&str]) -> Option<(String, String)> {
    if !super::spawner::shares_loopback(address) {
        return None;
    }
    let header = match more {
        [] => String::new(),
        ["-H", header] => format!("{header}\r\n"),
        _ => return None,
    };
    let request = format!("GET {path} HTTP/1.0\r\nhost: {address}\r\n{header}\r\n");
    let mut stream = TcpStream::connect(address).ok()?;
    stream.write_all(request.as_bytes()).ok()?;
    let response = std::io::read_to_string(stream).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.to_owned(), body.to_owned()))
}
