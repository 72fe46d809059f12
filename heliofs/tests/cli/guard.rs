//! Destructive commands change a bucket only with proof of authority and ownership.

mod markers;
mod promotion;
mod regions;
mod restore;
mod table;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use crate::support::{Cluster, Ran, noise};

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

/// Runs a command line whose arguments contain no spaces.
fn run(cluster: &Cluster, line: impl AsRef<str>) -> Ran {
    let words: Vec<_> = line.as_ref().split_whitespace().collect();
    cluster.run_with(&words, |command| {
        command
            .env("ACCESS_KEY", "writer")
            .env("SECRET_KEY", "secret");
    })
}

/// Writes a file that is large enough to have an object.
fn store(path: &Path) {
    let mut file = File::create(path).unwrap();
    file.write_all(&noise(100_000, 1)).unwrap();
    file.sync_all().unwrap();
}

/// Every directory and every byte below `root`.
fn contents(root: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(root).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(contents(&path));
        }
        let bytes = path.is_file().then(|| fs::read(&path).unwrap());
        found.insert(path, bytes);
    }
    found
}

/// A cluster with the volume `vol`, which holds `/kept`, and a dump of it.
struct Production {
    cluster: Cluster,
    url: String,
    bucket: String,
    dump: String,
}

impl Production {
    fn start() -> Self {
        crate::support::always_upload();
        let cluster = one_node();
        cluster.format_file("vol", &["--deletion-grace", "0s"]);
        let mount = cluster.mount("vol");
        store(&mount.join("kept"));
        mount.unmount();
        let directory = cluster.directory.display();
        let (bucket, dump) = (
            format!("{directory}/bucket"),
            format!("{directory}/dump.json"),
        );
        let url = cluster.volume_url("vol");
        run(&cluster, format!("dump {url} {dump}")).success();
        Self {
            cluster,
            url,
            bucket,
            dump,
        }
    }

    fn objects(&self) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        contents(Path::new(&self.bucket))
    }
}
