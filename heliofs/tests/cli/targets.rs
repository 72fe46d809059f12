//! How commands turn URLs, saved names and paths in mounts into volumes, paths and tokens.

mod every_command;
mod names;
mod namespaces;
mod paths;
mod spellings;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::token::token;
use crate::support::{BACKUP, Cluster, Mount, Ran};

const VOLUME: &str = "shared";

/// A volume with /data/company, which no command on another directory may touch.
struct Site {
    whole: Mount,
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
        cluster.format_file(VOLUME, &[BACKUP, "--trash-days", "1"]);
        let whole = cluster.mount(VOLUME);
        fs::create_dir_all(whole.join("data/company")).unwrap();
        Self { whole, cluster }
    }

    /// A mount with a token for /NAME, and that token.
    fn tenant(&self, name: &str) -> (Mount, PathBuf) {
        let token = token(
            &self.cluster,
            name,
            &[VOLUME, "--directory", &format!("/{name}")],
        );
        (Mount::with_token(&self.cluster, VOLUME, &token, &[]), token)
    }

    fn subdir(&self, name: &str) -> Mount {
        fs::create_dir(self.whole.join(name)).unwrap();
        Mount::of(&self.cluster, VOLUME, &["--subdir", name])
    }

    /// As [`heliofs`], with the admin token.
    fn admin(&self, words: &str, path: &Path) -> Ran {
        heliofs(words, path, Some(&self.cluster.token_file))
    }

    /// Asserts that `path` means this path of the volume.
    fn assert_means(&self, path: &Path, inside: &str) {
        let found = self.admin("info @", path).success().json();
        assert_eq!(
            found[0]["inode"],
            inode(&self.whole.join(inside)),
            "{path:?}"
        );
    }
}

/// A command with `--json` and without a token. `@` in its words stands for `path`.
fn command(words: &str, path: &Path) -> Command {
    let mut command = Command::new(HELIOFS);
    let words = words
        .split(' ')
        .map(|it| it.replace('@', path.to_str().unwrap()));
    command
        .arg("--json")
        .args(words)
        .env_remove("HELIOFS_TOKEN_FILE");
    command
}

fn heliofs(words: &str, path: &Path, token: Option<&Path>) -> Ran {
    run(command(words, path).envs(token.map(|it| ("HELIOFS_TOKEN_FILE", it))))
}

#[track_caller]
fn assert_fails(ran: Ran, code: i32, message: &str) {
    assert!(ran.code == code && ran.err.contains(message), "{ran:?}");
}

fn inode(path: &Path) -> u64 {
    fs::symlink_metadata(path).unwrap().ino()
}
