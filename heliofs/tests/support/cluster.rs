//! Metadata nodes as processes, each with a directory of its own.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{Lan, Mount, Process, S3, free_ports, scratch, wait_for};

/// The command under test: the program that these files are part of knows it.
pub use crate::HELIOFS;

/// A node writes backups. For a volume without credentials, it must not ask the cloud that this
/// machine may run in.
const NO_HOST_IDENTITY: [(&str, &str); 4] = [
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("IDENTITY_ENDPOINT", "http://127.0.0.1:1/"),
    ("GCE_METADATA_HOST", "127.0.0.1:1"),
    ("GCE_METADATA_IP", "127.0.0.1:1"),
];

/// The node flag with which clients upload all data, except plaintext files of at most 4 KiB.
pub const ALWAYS_UPLOAD: &str = "--inline-rate=0";

thread_local! {
    static ALWAYS_UPLOADS: Cell<bool> = const { Cell::new(false) };
}

/// Gives [`ALWAYS_UPLOAD`] to every cluster that this test's thread starts from now on.
///
/// A small flush normally commits through the log and reaches the bucket later. Call this first in
/// a test that needs such data in the bucket at once, or needs its flush to depend on the bucket.
pub fn always_upload() {
    ALWAYS_UPLOADS.set(true);
}

/// What a command left behind.
#[derive(Debug)]
pub struct Ran {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Ran {
    pub fn success(self) -> Self {
        assert_eq!(self.code, 0, "stdout: {}\nstderr: {}", self.out, self.err);
        self
    }

    /// An error as users are promised: `error: …` that contains `message`, and a hint.
    pub fn failure(self, code: i32, message: &str) -> Self {
        assert_eq!(
            self.code, code,
            "stdout: {}\nstderr: {}",
            self.out, self.err
        );
        assert!(self.err.contains("error: "), "no error line: {}", self.err);
        assert!(self.err.contains("hint: "), "no hint: {}", self.err);
        assert!(
            self.err.contains(message),
            "`{message}` is not in: {}",
            self.err
        );
        self
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {}", self.out))
    }
}

pub struct Node {
    pub id: u64,
    pub host: String,
    pub port: u16,
    /// Flags of `nsenter` for the network that its process runs in; `None`: the host's.
    pub network: Option<String>,
    pub data_dir: PathBuf,
    pub process: Option<Process>,
}

impl Node {
    /// `host:port`
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// The META-URL of this node alone.
    pub fn url(&self) -> String {
        format!("helio://{}", self.address())
    }
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub directory: PathBuf,
    pub token_file: PathBuf,
    /// For commands; that of the nodes' first flags, if they have one.
    pub tls_ca: Option<PathBuf>,
    /// More flags for every node.
    pub flags: Vec<String>,
    /// More environment variables, by the index of the node.
    pub variables: Vec<(usize, &'static str, PathBuf)>,
    /// Apart from `flags`, which tests replace before a restart.
    always_uploads: bool,
    _scratch: tempfile::TempDir,
}

impl Cluster {
    /// Three nodes in directories.
    pub fn start() -> Self {
        Self::with_dirs(3, |_, _| None, &[])
    }

    /// `count` nodes; `place` may put the data directory of node `id` elsewhere.
    pub fn with_dirs(
        count: usize,
        place: impl Fn(u64, &Path) -> Option<PathBuf>,
        flags: &[&str],
    ) -> Self {
        Self::build(count, place, None, flags)
    }

    /// A node on each host of a network whose links can be cut. The network must outlive the cluster.
    pub fn in_lan(lan: &Lan, flags: &[&str]) -> Self {
        Self::placed_in_lan(lan, |_, _| None, flags)
    }

    /// As [`Cluster::in_lan`]; `place` may put the data directory of node `id` elsewhere.
    pub fn placed_in_lan(
        lan: &Lan,
        place: impl Fn(u64, &Path) -> Option<PathBuf>,
        flags: &[&str],
    ) -> Self {
        Self::build(lan.len(), place, Some(lan), flags)
    }

    fn build(
        count: usize,
        place: impl Fn(u64, &Path) -> Option<PathBuf>,
        lan: Option<&Lan>,
        flags: &[&str],
    ) -> Self {
        super::spawner::ready();
        let scratch = scratch();
        let directory = scratch.path().to_owned();
        let token_file = directory.join("token");
        fs::write(&token_file, "0123456789abcdef0123456789abcdef\n").unwrap();
        fs::set_permissions(&token_file, fs::Permissions::from_mode(0o600)).unwrap();
        let nodes = free_ports(count)
            .into_iter()
            .zip(1..)
            .map(|(port, id)| {
                let own = directory.join(format!("node-{id}"));
                let data_dir = place(id, &own).unwrap_or(own);
                let index = id as usize - 1;
                Node {
                    id,
                    host: lan.map_or_else(|| "127.0.0.1".to_owned(), |lan| lan.address(index)),
                    port,
                    network: lan.map(|lan| lan.inside(index)),
                    data_dir,
                    process: None,
                }
            })
            .collect();
        let mut cluster = Self {
            nodes,
            directory,
            token_file,
            tls_ca: flags
                .windows(2)
                .find(|pair| pair[0] == "--tls-ca")
                .map(|pair| pair[1].into()),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            variables: Vec::new(),
            always_uploads: ALWAYS_UPLOADS.get(),
            _scratch: scratch,
        };
        cluster.form();
        cluster
    }

    /// Starts empty nodes and makes a cluster of them.
    fn form(&mut self) {
        for index in 0..self.nodes.len() {
            self.spawn_node(index);
        }
        for index in 0..self.nodes.len() {
            self.wait_for_node(index);
        }
        let first = self.nodes[0].url();
        self.run(&["raft", "init", &first]).success();
        for node in &self.nodes[1..] {
            let (id, address) = (node.id.to_string(), node.address());
            self.run(&["raft", "add", &first, &id, &address]).success();
        }
        self.leader();
    }

    /// Kills every node, deletes its data, and forms an empty cluster at the same addresses.
    pub fn wipe(&mut self) {
        for index in 0..self.nodes.len() {
            self.kill_node(index);
            fs::remove_dir_all(&self.nodes[index].data_dir).unwrap();
        }
        self.form();
    }

    /// Starts node `index` (from 0) and waits until it answers.
    pub fn start_node(&mut self, index: usize) {
        self.spawn_node(index);
        self.wait_for_node(index);
    }

    fn wait_for_node(&mut self, index: usize) {
        let url = self.nodes[index].url();
        let id = self.nodes[index].id;
        let address = self.nodes[index].address();
        let what = format!("a response of node {id}");
        wait_for(&what, Duration::from_secs(60), || {
            if !super::is_closed(&address) && self.run(&["raft", "status", &url]).code == 0 {
                return Some(());
            }
            let process = self.nodes[index].process.as_mut().unwrap();
            if let Some(status) = process.ended() {
                panic!(
                    "node {id} ended ({status}) instead of starting:\n{}",
                    process.log_tail()
                );
            }
            None
        });
    }

    /// Starts node `index` without waiting for anything.
    pub fn spawn_node(&mut self, index: usize) {
        let node = &self.nodes[index];
        let log = self.directory.join(format!("node-{}.log", node.id));
        let program = match &node.network {
            Some(_) => "nsenter",
            None => HELIOFS,
        };
        let process = Process::start(
            &format!("node {}", node.id),
            &log,
            Path::new(program),
            |command| {
                if let Some(network) = &node.network {
                    // It becomes the program: same process id.
                    command.args([network, HELIOFS]);
                }
                command
                    .args(["meta", "--id", &node.id.to_string()])
                    .arg("--data-dir")
                    .arg(&node.data_dir)
                    .args(["--listen", &node.address()])
                    .arg("--token-file")
                    .arg(&self.token_file)
                    .args(&self.flags)
                    .args(self.always_uploads.then_some(ALWAYS_UPLOAD))
                    .envs(NO_HOST_IDENTITY);
                for (_, name, value) in self.variables.iter().filter(|it| it.0 == index) {
                    command.env(name, value);
                }
            },
        );
        self.nodes[index].process = Some(process);
    }

    /// SIGKILL.
    pub fn kill_node(&mut self, index: usize) {
        if let Some(mut process) = self.nodes[index].process.take() {
            process.kill();
        }
    }

    /// SIGTERM, and waits for a clean end.
    pub fn stop_node(&mut self, index: usize) {
        if let Some(mut process) = self.nodes[index].process.take() {
            process.signal(nix::sys::signal::Signal::SIGTERM);
            let status = process.wait(Duration::from_secs(30));
            assert!(
                status.success(),
                "a stopped node ended with {status}:\n{}",
                process.log_tail()
            );
        }
    }

    /// The META-URL of all nodes.
    pub fn url(&self) -> String {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.url_of(&all)
    }

    /// The META-URL of some nodes, by index.
    pub fn url_of(&self, nodes: &[usize]) -> String {
        let peers: Vec<_> = nodes
            .iter()
            .map(|index| self.nodes[*index].address())
            .collect();
        format!("helio://{}", peers.join(","))
    }

    /// The META-URL of a volume.
    pub fn volume_url(&self, volume: &str) -> String {
        format!("{}/{volume}", self.url())
    }

    /// Runs `heliofs` with the cluster's token.
    pub fn run(&self, arguments: &[&str]) -> Ran {
        self.run_with(arguments, |_| {})
    }

    pub fn run_with(&self, arguments: &[&str], prepare: impl FnOnce(&mut Command)) -> Ran {
        let mut command = Command::new(HELIOFS);
        command
            .args(arguments)
            .env("HELIOFS_TOKEN_FILE", &self.token_file);
        if let Some(ca) = &self.tls_ca {
            command.env("HELIOFS_TLS_CA", ca);
        }
        prepare(&mut command);
        run(&mut command)
    }

    /// `heliofs admin` with these words, and the cluster's URL behind the first two.
    pub fn admin(&self, words: &str) -> Ran {
        let (url, words): (_, Vec<_>) = (self.url(), words.split_whitespace().collect());
        self.run(&[&["admin"], &words[..2], &[&url], &words[2..]].concat())
    }

    /// Waits until all running nodes have dropped their logs up to here, so that a node which lacks that is sent a snapshot.
    pub fn wait_for_trimmed(&self, index: u64) {
        let running = self.nodes.iter().filter(|it| it.process.is_some()).count();
        wait_for("trimmed logs", Duration::from_secs(60), || {
            let status = self.run(&["raft", "status", &self.url(), "--json"]);
            let status = status.success().json();
            let nodes = status["nodes"].as_array().unwrap().iter();
            let trimmed = nodes.filter(|node| node["purged_index"].as_u64() > Some(index));
            (trimmed.count() == running).then_some(())
        });
    }

    pub fn status(&self) -> Value {
        self.run(&["status", &self.url(), "--json"])
            .success()
            .json()
    }

    /// The volume as `heliofs status` shows it.
    pub fn volume(&self, name: &str) -> Value {
        let status = self.status();
        let volumes = status["volumes"].as_array().unwrap();
        volumes
            .iter()
            .find(|volume| volume["name"] == name)
            .unwrap()
            .clone()
    }

    /// Waits for a leader; its index, from 0.
    pub fn leader(&self) -> usize {
        wait_for("an election", Duration::from_secs(30), || {
            let ran = self.run(&["raft", "status", &self.url(), "--json"]);
            let id = (ran.code == 0)
                .then(|| ran.json()["leader"].as_u64())
                .flatten()?;
            self.nodes.iter().position(|node| node.id == id)
        })
    }

    /// Another node than the leader.
    pub fn follower(&self) -> usize {
        (self.leader() + 1) % self.nodes.len()
    }

    /// A volume whose bucket is a directory.
    pub fn format_file(&self, name: &str, more: &[&str]) {
        let bucket = self.directory.join("bucket");
        let url = self.url();
        let mut arguments = vec![
            "format",
            &url,
            name,
            "--storage",
            "file",
            "--bucket",
            bucket.to_str().unwrap(),
        ];
        arguments.extend(more.iter().chain(backup_flag(more)));
        self.run(&arguments).success();
    }

    /// A volume in a bucket of a real S3 server.
    pub fn format_s3(&self, name: &str, s3: &S3, more: &[&str]) {
        let url = self.url();
        let bucket = s3.bucket_url(name);
        let mut arguments = vec!["format", &url, name, "--storage", "s3", "--bucket", &bucket];
        arguments.extend(more.iter().chain(backup_flag(more)));
        self.run_with(&arguments, |command| s3.keys(command))
            .success();
    }

    pub fn mount(&self, volume: &str) -> Mount {
        Mount::of(self, volume, &[])
    }

    /// Mounts with `--deferred`, to test deferral or to create many files quickly.
    pub fn mount_deferred(&self, volume: &str) -> Mount {
        Mount::deferred(self, volume, &[])
    }

    /// Waits until all nodes have applied the same position of `volume` with the same digest.
    pub fn assert_replicas_equal(&self, volume: &str) {
        let compared = self.compare_replicas(volume, Duration::from_secs(60));
        compared.unwrap_or_else(|difference| panic!("{difference}"));
    }

    /// As [`Cluster::assert_replicas_equal`]; how they differ.
    pub fn compare_replicas(&self, volume: &str, within: Duration) -> Result<(), String> {
        let url = self.volume_url(volume);
        let deadline = Instant::now() + within;
        loop {
            let ran = self.run(&["raft", "digest", &url, "--json"]);
            if ran.code == 0 {
                let nodes = ran.json();
                let nodes = nodes.as_array().unwrap();
                if nodes.iter().any(|node| !node["diverged"].is_null()) {
                    return Err(format!("replicas diverged: {nodes:?}"));
                }
                let all_answer = nodes.len() == self.nodes.len()
                    && nodes.iter().all(|node| node["digest"].is_string());
                let same = |key: &str| nodes.iter().all(|node| node[key] == nodes[0][key]);
                if all_answer && same("position") && same("digest") {
                    return Ok(());
                }
            }
            if Instant::now() > deadline {
                return Err(format!(
                    "the replicas are not equal: {} {}",
                    ran.out, ran.err
                ));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Many tests count objects and requests, or wait for a deletion. They get a backup only with this.
pub const BACKUP: &str = "--backup-retention=1d";

fn backup_flag(flags: &[&str]) -> Option<&'static &'static str> {
    (!flags.iter().any(|flag| flag.contains("backup"))).then_some(&"--no-backup")
}

/// Runs a command to its end.
pub fn run(command: &mut Command) -> Ran {
    let (code, out, err) = super::spawner::run(command);
    Ran {
        code,
        out: String::from_utf8_lossy(&out).into_owned(),
        err: String::from_utf8_lossy(&err).into_owned(),
    }
}
