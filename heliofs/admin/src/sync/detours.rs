//! Keeps symbolic links in the destination from making two keys one file, or changing the source.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::files::{Files, Identity, Stat};
use super::tree::is_absent;

#[derive(Debug, Default)]
pub(super) struct Detours {
    /// The links to directories that a run has written through, each with its [`lineage`].
    known: Mutex<HashMap<PathBuf, Vec<Identity>>>,
    /// The root of the source, if that is a tree.
    source: OnceLock<(Files, PathBuf)>,
}

impl Detours {
    pub(super) fn spare(&self, files: Files, root: PathBuf) {
        self.source.get_or_init(|| (files, root));
    }

    fn is_in_source(&self, files: &Files, directory: &Path) -> io::Result<bool> {
        let Some((source, root)) = self.source.get() else {
            return Ok(false);
        };
        let before = source.stat(root)?;
        let (above, after) = (lineage(files, directory)?, source.stat(root)?);
        Ok(above.iter().any(|it| it.is_file_of(&before, &after)))
    }

    /// Fails if a link between `root` and the file at `path` leads to a tree that overlaps `root` or
    /// that of another link, or if it puts the file into the source.
    pub(super) fn check(&self, files: &Files, root: &Path, path: &Path) -> io::Result<()> {
        let is_below = |it: &&Path| it.starts_with(root) && *it != root;
        let mut deepest = None;
        for directory in path.ancestors().skip(1).take_while(is_below) {
            let is_link = match files.is_link(directory) {
                Err(error) if is_absent(&error) => continue,
                found => found?,
            };
            let deepest = *deepest.get_or_insert(directory);
            if !is_link {
                continue;
            }
            if self.is_in_source(files, deepest)? {
                return Err(rejection(directory, "into SRC"));
            }
            self.admit(files, root, directory)?;
        }
        Ok(())
    }

    fn admit(&self, files: &Files, root: &Path, link: &Path) -> io::Result<()> {
        if self.known.lock().contains_key(link) {
            return Ok(());
        }
        let identities = |path: &Path| -> io::Result<Vec<Identity>> {
            Ok(lineage(files, path)?.iter().map(Stat::identity).collect())
        };
        let (ours, of_root) = (identities(link)?, identities(root)?);
        let overlaps =
            |theirs: &Vec<Identity>| ours.contains(&theirs[0]) || theirs.contains(&ours[0]);
        let mut known = self.known.lock();
        if overlaps(&of_root) || known.iter().any(|it| it.0 != link && overlaps(it.1)) {
            return Err(rejection(link, "to files that have another name in DST"));
        }
        known.insert(link.to_owned(), ours);
        Ok(())
    }
}

fn rejection(link: &Path, target: &str) -> io::Error {
    let link = link.display();
    io::Error::other(format!(
        "the symbolic link {link} leads {target}; remove it"
    ))
}

/// The directory that `path` leads to, and those above it.
fn lineage(files: &Files, path: &Path) -> io::Result<Vec<Stat>> {
    let (mut path, mut all) = (path.to_owned(), Vec::new());
    loop {
        let stat = files.stat(&path)?;
        if all.last().map(Stat::identity) == Some(stat.identity()) {
            return Ok(all);
        }
        all.push(stat);
        path.push("..");
    }
}
