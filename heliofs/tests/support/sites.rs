//! A source and its mirror with directory buckets, either plain or with TLS and encryption.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::cluster::HELIOFS;
use super::health::tls_flags;
use super::mirror::{VOLUME, catch_up, mirror_of};
use super::token::keep;
use super::{Cluster, Mount, Process, Ran, scratch};

pub struct Sites {
    pub source: Cluster,
    pub mirror: Cluster,
    pub files: tempfile::TempDir,
    /// The flags of a client for the certificate authority, and for the passphrase.
    pub tls: Vec<String>,
    pub unlock: Vec<String>,
}

fn words(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

impl Sites {
    /// The source deletes freed objects at once, and has a backup.
    pub fn start(mirror_nodes: usize, is_secured: bool) -> Self {
        let files = scratch();
        let path = |name: &str| files.path().join(name).display().to_string();
        let (mut node, mut unlock) = (Vec::new(), Vec::new());
        if is_secured {
            node.extend(tls_flags(files.path(), "127.0.0.1"));
            node.push("--tls-required".to_owned());
            keep(Path::new(&path("passphrase")), "a long passphrase");
            unlock = vec!["--passphrase-file".to_owned(), path("passphrase")];
        }
        let source = Cluster::with_dirs(1, |_, _| None, &words(&node));
        let (url, bucket) = (source.volume_url(VOLUME), path("source"));
        let mut format = vec![
            "format",
            &url,
            "--bucket",
            &bucket,
            "--deletion-grace",
            "0s",
        ];
        format.extend(words(&unlock));
        format.extend(is_secured.then_some("--encrypt"));
        source.run(&format).success();
        let mirror = mirror_of(&source, &source.url(), mirror_nodes, &words(&node));
        let sites = Self {
            source,
            mirror,
            tls: node.into_iter().take(2).collect(),
            unlock,
            files,
        };
        sites.catch_up();
        sites
    }

    pub fn catch_up(&self) {
        catch_up(&self.source, &self.mirror, VOLUME);
    }

    pub fn path(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    /// The volume's prefix in the bucket `source` or `replica`.
    pub fn prefix(&self, bucket: &str) -> PathBuf {
        self.files.path().join(bucket).join(VOLUME)
    }

    pub fn give_bucket(&self, flags: &[&str]) -> Ran {
        let replica = self.path("replica");
        on(
            &self.mirror,
            "mirror bucket",
            &[&["--bucket", &replica], flags].concat(),
        )
    }

    /// The flags that a mount needs, and `more`.
    pub fn flags<'a>(&'a self, more: &[&'a str]) -> Vec<&'a str> {
        [&words(&self.tls), &words(&self.unlock), more].concat()
    }

    /// `more` and the flags for the passphrase.
    pub fn unlocked<'a>(&'a self, more: &[&'a str]) -> Vec<&'a str> {
        [&words(&self.unlock), more].concat()
    }

    pub fn mount(&self, cluster: &Cluster, more: &[&str]) -> Mount {
        Mount::of(cluster, VOLUME, &self.flags(more))
    }

    pub fn worker(&self, more: &[&str]) -> Process {
        let log = self
            .files
            .path()
            .join(format!("worker-{}.log", rand::random::<u32>()));
        let prepare = |command: &mut Command| {
            command
                .args(["mirror", "worker", &self.mirror.volume_url(VOLUME)])
                .args(&self.tls)
                .args(more)
                .arg("--token-file")
                .arg(&self.mirror.token_file);
        };
        Process::start("worker", &log, Path::new(HELIOFS), prepare)
    }

    /// Kills the mirror's leader, and starts it again.
    pub fn kill_leader(&mut self) {
        let leader = self.mirror.leader();
        self.mirror.kill_node(leader);
        self.mirror.start_node(leader);
    }
}

/// `heliofs COMMAND META-URL/VOLUME MORE…`
pub fn on(cluster: &Cluster, command: &str, more: &[&str]) -> Ran {
    let url = cluster.volume_url(VOLUME);
    let command: Vec<_> = command.split(' ').collect();
    cluster.run(&[&command[..], &[&url], more].concat())
}

/// The sizes of the data objects below a volume's prefix.
pub fn object_sizes(prefix: &Path) -> Vec<u64> {
    let groups = std::fs::read_dir(prefix).unwrap().flatten();
    let groups = groups.filter(|it| it.file_name().len() == 2);
    let objects =
        groups.flat_map(|it| std::fs::read_dir(it.path()).into_iter().flatten().flatten());
    objects
        .filter_map(|it| Some(it.metadata().ok()?.len()))
        .collect()
}
