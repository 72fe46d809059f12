//! Files in leased directories that programs here have open for reading, and that the server was not told of. It needs to know only
//! before a file may lose its name, so that it lives until the last close; until then nobody but this mount can do that.

use std::time::Instant;

use heliofs_proto::v1::{self, FileKind, change::Op};

use super::{Queued, State};

/// How often a file is open here without the server's knowledge.
#[derive(Clone, Copy, Debug)]
pub(super) struct Untold {
    count: u32,
    /// When the first was opened.
    since: Instant,
    /// The server was told, and does not have the file any more.
    refused: bool,
}

impl State {
    /// Whether only this mount can know the file, and the server has it; with its attributes, unless they are asked for in the usual
    /// way.
    pub fn unseen(&self, ino: u64) -> Option<Option<v1::Attr>> {
        let node = self.nodes.get(&ino)?;
        let unseen = self.frozen == 0
            && self.is_leased(node.parent)
            && node
                .attr
                .is_none_or(|attr| attr.kind() == FileKind::File && attr.data_seq != 0);
        unseen.then_some(node.attr)
    }

    /// An unseen file was opened, and the server not told.
    pub fn opened(&mut self, ino: u64, now: Instant) {
        let untold = self.untold.entry(ino).or_insert(Untold {
            count: 0,
            since: now,
            refused: false,
        });
        untold.count += 1;
    }

    /// A file was closed, or the server told of one open of it. `false`: it knows of all of them.
    pub fn closed(&mut self, ino: u64) -> bool {
        let Some(untold) = self.untold.get_mut(&ino) else {
            return false;
        };
        untold.count -= 1;
        if untold.count == 0 {
            self.untold.remove(&ino);
        }
        true
    }

    /// The server says that there is no such file.
    pub fn refused(&mut self, ino: u64) {
        if let Some(untold) = self.untold.get_mut(&ino) {
            untold.refused = true;
        }
    }

    /// The server was told of all that is open.
    pub fn all_told(&mut self) {
        self.untold.clear();
    }

    /// What the server does not know to be open, each as often as it is.
    pub fn untold(&self) -> Vec<u64> {
        self.untold_if(|_, _| true)
    }

    /// As [`State::untold`], of what was opened before.
    pub fn untold_before(&self, time: Instant) -> Vec<u64> {
        self.untold_if(|_, untold| untold.since < time)
    }

    /// As [`State::untold`], of what loses its name by these changes.
    pub fn untold_of(&self, changes: &[Queued]) -> Vec<u64> {
        if self.untold.is_empty() {
            return Vec::new();
        }
        let unnamed: Vec<u64> = changes.iter().filter_map(Queued::unnamed).collect();
        self.untold_if(|ino, _| unnamed.contains(&ino))
    }

    fn untold_if(&self, which: impl Fn(u64, &Untold) -> bool) -> Vec<u64> {
        let which = self
            .untold
            .iter()
            .filter(|(ino, untold)| !untold.refused && which(**ino, untold));
        which
            .flat_map(|(ino, untold)| std::iter::repeat_n(*ino, untold.count as usize))
            .collect()
    }
}

impl Queued {
    /// What loses its name.
    fn unnamed(&self) -> Option<u64> {
        match &self.change.op {
            Some(Op::Unlink(_)) => self.inos.first().copied(),
            Some(Op::Rename(_)) => self.inos.get(1).copied(),
            _ => None,
        }
    }
}
