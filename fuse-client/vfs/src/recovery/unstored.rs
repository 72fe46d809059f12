//! Files that this process alone has the data of, by the names that people know them by.

use std::sync::Arc;

use crate::errno::Errno;
use crate::fs::Fs;

/// Files named in a text; the log names all.
const SHOWN: usize = 20;

/// A file that is not stored as its programs left it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unstored {
    /// Its inode.
    pub ino: u64,
    /// From the volume's root; `None`: nobody can tell now.
    pub path: Option<String>,
    /// Bytes that are not stored. 0: its name, or its attributes.
    pub bytes: u64,
    /// Why the last attempt failed; `None`: it has not ended.
    pub why: Option<Errno>,
}

impl std::fmt::Display for Unstored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.path {
            Some(path) => f.write_str(path),
            None => write!(f, "inode {}", self.ino),
        }
    }
}

/// Names the first of them, and counts the others.
pub fn listed(files: &[impl std::fmt::Display]) -> String {
    let shown: Vec<String> = files.iter().take(SHOWN).map(ToString::to_string).collect();
    let more = match files.len() - shown.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{}{more}", shown.join(", "))
}

/// Says of each inode what is known of it, in the order of their paths.
pub(crate) async fn describe(fs: &Arc<Fs>, inos: &[u64]) -> Vec<Unstored> {
    let mut paths = fs.cx.paths(inos).await;
    let dirty = fs.data.dirty.lock();
    let described = inos.iter().map(|ino| {
        let state = dirty.get(ino).map(|inode| inode.state());
        Unstored {
            ino: *ino,
            path: paths.remove(ino),
            bytes: state
                .as_ref()
                .map_or(0, |state| state.data.pieces().bytes()),
            why: state.and_then(|state| state.data.health.failure().or(state.data.health.lost())),
        }
    });
    let mut described: Vec<Unstored> = described.collect();
    described.sort_by(|a, b| a.path.cmp(&b.path).then(a.ino.cmp(&b.ino)));
    described
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_cut_and_says_so() {
        let files: Vec<u32> = (0..23).collect();
        assert!(listed(&files).ends_with("19 and 3 more"));
        assert_eq!(listed(&files[..2]), "0, 1");
    }
}
