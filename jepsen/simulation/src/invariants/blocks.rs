//! In a file with one writer nothing comes back that was overwritten, or cut off, before an fsync: not after a crash with `--writeback`
//! either.

use std::ops::Range;
use std::rc::Rc;

use crate::mount::Mount;

/// A file has so many blocks at most. One lies in the metadata, all in two segments.
pub(crate) const BLOCKS: usize = 8;
pub(crate) const BLOCK_BYTES: usize = 2_500;

/// For each block, the earliest of its values that may be found.
pub(crate) type Least = [usize; BLOCKS];

/// What became of one file, as its program knows it.
pub(crate) struct Rewritten {
    mount: Rc<Mount>,
    /// What each block was filled with, in turn; 0: nothing.
    values: [Vec<u8>; BLOCKS],
    /// By anybody.
    shown: Least,
    /// In the end.
    synced: Least,
    /// In the end, unless the mount has died.
    closed: Least,
}

impl Rewritten {
    pub(crate) fn new(mount: Rc<Mount>) -> Self {
        Self {
            mount,
            values: std::array::from_fn(|_| vec![0]),
            shown: Least::default(),
            synced: Least::default(),
            closed: Least::default(),
        }
    }

    /// A change of these blocks begins.
    pub(crate) fn begins(&mut self, blocks: Range<usize>, value: u8) {
        self.values[blocks].iter_mut().for_each(|it| it.push(value));
    }

    /// Their last changes are closed, or `synced`; others find them from now on if they are `shown`.
    pub(crate) fn confirm(&mut self, blocks: Range<usize>, synced: bool, shown: bool) {
        for block in blocks {
            let last = self.values[block].len() - 1;
            self.closed[block] = last;
            if synced {
                self.synced[block] = last;
            }
            if shown {
                self.shown[block] = last;
            }
        }
    }

    /// For a read that begins now.
    pub(crate) fn least(&self, is_last: bool) -> Least {
        match (is_last, self.mount.is_dead.get()) {
            (false, _) => self.shown,
            (true, true) => self.synced,
            (true, false) => self.closed,
        }
    }

    /// That read has found `bytes`.
    pub(crate) fn check(&self, number: usize, least: Least, mut bytes: Vec<u8>) {
        bytes.resize(BLOCKS * BLOCK_BYTES, 0);
        for (block, found) in bytes.chunks(BLOCK_BYTES).enumerate() {
            let promised = &self.values[block][least[block]..];
            // Quick for a block that is all of one value.
            let is_even = found[1..] == found[..BLOCK_BYTES - 1];
            let found = if is_even { &found[..1] } else { found };
            if let Some(value) = found.iter().find(|it| !promised.contains(it)) {
                let how =
                    format!("block {block} of file {number} has {value}, not one of {promised:?}");
                return super::broken("blocks", how);
            }
        }
    }
}
