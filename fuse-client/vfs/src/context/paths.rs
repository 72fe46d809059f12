//! Paths of inodes, and log lines that name files by them: nobody knows files by their numbers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use heliofs_proto::v1::change::Op;
use tokio::sync::mpsc::Receiver;

use super::Context;

/// How long the cluster may take to tell where directories are: it may be what is away.
const NAMING: Duration = Duration::from_secs(5);

/// Directories asked for at once.
const ASKED: usize = 16;

/// Lines that wait for paths; more come without.
pub(super) const LINES_MAX: usize = 1000;

/// Logs a line about a file, whose path it is told.
pub(super) type Line = Box<dyn FnOnce(&str) + Send>;

impl Context {
    /// Logs `line` as soon as it is known which path the file has: the cluster may have to be asked.
    pub(crate) fn log_of(&self, ino: u64, line: impl FnOnce(&str) + Send + 'static) {
        if let Err(refused) = self.lines.try_send((ino, Box::new(line))) {
            let (ino, line) = refused.into_inner();
            line(&unnamed(ino));
        }
    }

    pub(super) async fn run_lines(self: Arc<Self>, mut lines: Receiver<(u64, Line)>) {
        loop {
            let mut waiting = Vec::new();
            tokio::select! {
                biased;
                _ = lines.recv_many(&mut waiting, LINES_MAX) => {}
                () = self.stop.cancelled() => return,
            }
            let inos: Vec<u64> = waiting.iter().map(|(ino, _)| *ino).collect();
            let paths = tokio::select! {
                paths = self.paths(&inos) => paths,
                () = self.stop.cancelled() => HashMap::new(),
            };
            for (ino, line) in waiting {
                match paths.get(&ino) {
                    Some(path) => line(path),
                    None => line(&unnamed(ino)),
                }
            }
        }
    }

    /// Where these inodes are, from the volume's root; without those of which nobody can tell now.
    pub(crate) async fn paths(&self, inos: &[u64]) -> HashMap<u64, String> {
        let mut names = self.coherence.cache.names();
        names.extend(match self.coherence.delegated() {
            Some(delegated) => delegated.lock().names(),
            None => self.coherence.ledger.uncreated(),
        });
        // Up to the root, or to where the cluster has to be asked.
        let climbed = inos.iter().map(|ino| (*ino, climb(&names, *ino)));
        let climbed: Vec<(u64, (u64, String))> = climbed.collect();
        let mut unknown: Vec<u64> = climbed.iter().map(|(_, (top, _))| *top).collect();
        unknown.sort_unstable();
        unknown.dedup();
        let asked = futures::stream::iter(unknown).map(|ino| async move {
            // Many losses are found after a session has ended and before the next has taken over.
            let path = self.ask(|session| async move { session.path_of(Ino(ino)).await });
            (ino, path.await.ok().flatten())
        });
        let mut asked = asked.buffer_unordered(ASKED);
        let mut tops: HashMap<u64, String> = HashMap::new();
        let answers = async {
            while let Some((ino, path)) = asked.next().await {
                tops.extend(path.map(|path| (ino, path)));
            }
        };
        if tokio::time::timeout(NAMING, answers).await.is_err() {
            tracing::debug!("timed out while resolving the paths of inodes");
        }
        let found = climbed.into_iter().filter_map(|(ino, (top, below))| {
            let path = format!("{}{below}", tops.get(&top)?);
            Some((ino, if path.is_empty() { "/".into() } else { path }))
        });
        found.collect()
    }
}

pub(crate) fn unnamed(ino: u64) -> String {
    format!("inode {ino}, see `find MOUNTPOINT -inum {ino}`")
}

/// A change for the log: the inode whose path belongs to it, and what was to happen there.
pub(crate) fn describe(change: &v1::Change) -> (u64, String) {
    let text = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
    match &change.op {
        Some(Op::Create(op)) => (op.parent, format!("make `{}`", text(&op.name))),
        Some(Op::Link(op)) => (op.parent, format!("link `{}`", text(&op.name))),
        Some(Op::Unlink(op)) => (op.parent, format!("remove `{}`", text(&op.name))),
        Some(Op::Rename(op)) => {
            let (old, new) = (text(&op.name), text(&op.new_name));
            (op.parent, format!("rename `{old}` to `{new}`"))
        }
        Some(Op::SetAttr(op)) => (op.ino, "change attributes".to_owned()),
        Some(Op::Commit(op)) => (op.ino, "commit data".to_owned()),
        None => (Ino::ROOT.0, "nothing".to_owned()),
    }
}

/// The highest directory above `ino` that names lead to, and the path from there.
fn climb(names: &HashMap<u64, (u64, Bytes)>, ino: u64) -> (u64, String) {
    let (mut at, mut path) = (ino, String::new());
    // Names of different moments may lead in a circle.
    for _ in 0..names.len() {
        let Some((parent, name)) = names.get(&at) else {
            break;
        };
        path = format!("/{}{path}", String::from_utf8_lossy(name));
        at = *parent;
    }
    (at, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lead_to_the_highest_directory_that_is_known() {
        let name = |parent, name: &'static str| (parent, Bytes::from_static(name.as_bytes()));
        let names = HashMap::from([
            (9, name(5, "file")),
            (5, name(1, "dir")),
            (8, name(7, "other")),
            (3, name(4, "a")),
            (4, name(3, "b")),
        ]);
        assert_eq!(climb(&names, 9), (1, "/dir/file".to_owned()));
        assert_eq!(climb(&names, 8), (7, "/other".to_owned()));
        assert_eq!(climb(&names, 6), (6, String::new()));
        // It ends.
        climb(&names, 3);
    }
}
