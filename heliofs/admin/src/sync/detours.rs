//! Keeps symbolic links in the destination from making two keys one file.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::files::{Files, Identity};
use super::tree::is_absent;

/// The links to directories that a run has written through, each with its [`lineage`].
#[derive(Debug, Default)]
pub(super) struct Detours(Mutex<HashMap<PathBuf, Vec<Identity>>>);

impl Detours {
    /// Fails if a link between `root` and `directory` leads to a tree that overlaps `root`, or that
    /// of another link.
    pub(super) fn check(&self, files: &Files, root: &Path, directory: &Path) -> io::Result<()> {
        let is_below = |it: &&Path| it.starts_with(root) && *it != root;
        for link in directory.ancestors().take_while(is_below) {
            let is_link = match files.is_link(link) {
                Err(error) if is_absent(&error) => false,
                found => found?,
            };
            if !is_link || self.0.lock().contains_key(link) {
                continue;
            }
            let (ours, of_root) = (lineage(files, link)?, lineage(files, root)?);
            let overlaps =
                |theirs: &Vec<Identity>| ours.contains(&theirs[0]) || theirs.contains(&ours[0]);
            let mut known = self.0.lock();
            if overlaps(&of_root) || known.iter().any(|it| it.0 != link && overlaps(it.1)) {
                return Err(io::Error::other(format!(
                    "the symbolic link {} leads to files that have another name in DST; remove it",
                    link.display()
                )));
            }
            known.insert(link.to_owned(), ours);
        }
        Ok(())
    }
}

/// The directory that `path` leads to, and those above it.
fn lineage(files: &Files, path: &Path) -> io::Result<Vec<Identity>> {
    let (mut path, mut all) = (path.to_owned(), Vec::new());
    loop {
        let identity = files.stat(&path)?.identity();
        if all.last() == Some(&identity) {
            return Ok(all);
        }
        all.push(identity);
        path.push("..");
    }
}
