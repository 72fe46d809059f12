//! Tokens in files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::Cluster;

/// Puts a token into a file, as an operator should: whoever reads it finds the one from before or this one.
pub fn keep(path: &Path, text: &str) {
    let part = path.with_extension("part");
    fs::write(&part, text).unwrap();
    fs::set_permissions(&part, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(part, path).unwrap();
}

/// Makes a token; the file that holds it.
pub fn token(cluster: &Cluster, name: &str, more: &[&str]) -> PathBuf {
    let url = cluster.url();
    let arguments = [
        &["admin", "create", "token", &url, "--name", name][..],
        more,
    ]
    .concat();
    let path = cluster.directory.join(format!("{name}.token"));
    keep(&path, &cluster.run(&arguments).success().out);
    path
}
