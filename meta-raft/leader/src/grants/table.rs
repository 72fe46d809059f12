//! The table of grants: for each inode, who may cache what of it and who has its read lease. Pure.
//!
//! Each holder has a slot, and a row has one bit for each slot and kind of grant. A file that a
//! thousand clients cache thus takes about a kilobyte. Ending a holder visits no row: the slot gets
//! a stamp, and bits in rows that were last cleaned before that stamp are void.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroUsize;

use lru::LruCache;

use crate::interest::What;
use crate::opens::Opens;

/// The bits of [`What`].
const KINDS: usize = 5;

const SLOTS_PER_BLOCK: usize = u64::BITS as usize;

/// Bounds the bitmaps at 480 MB, however many clients share the rows.
const BLOCKS_MAX: usize = 10_000_000;

/// Rows that only one client has used. They are evicted separately, so that one client's scan does
/// not displace what a fleet shares.
const PRIVATE_MAX: usize = 500_000;

/// Holders and what each has.
pub(crate) type Holders = Vec<(u64, What)>;

#[derive(Default)]
struct Slot {
    holder: u64,
    /// The stamps at which all its grants, and its leases, last became void.
    freed: u64,
    leases_ended: u64,
}

#[derive(Default)]
struct Slots {
    all: Vec<Slot>,
    by_holder: HashMap<u64, usize>,
    /// The lowest is used first, which keeps rows short.
    free: BTreeSet<usize>,
    stamp: u64,
}

impl Slots {
    /// Which bits of `slot` mean nothing in a row that was last cleaned at `cleaned`.
    fn void(&self, slot: usize, cleaned: u64) -> What {
        let slot = &self.all[slot];
        What::NONE
            .and_if(slot.freed > cleaned, What::ANY)
            .and_if(slot.leases_ended > cleaned, What::LEASE)
    }
}

/// The grants of 64 consecutive slots.
#[derive(Clone, Copy)]
struct Block {
    number: usize,
    bits: [u64; KINDS],
}

fn kinds(what: What) -> impl Iterator<Item = usize> {
    (0..KINDS).filter(move |kind| what.has(What::kind(*kind)))
}

fn bit(slot: usize) -> u64 {
    1 << (slot % SLOTS_PER_BLOCK)
}

impl Block {
    fn get(&self, slot: usize) -> What {
        (0..KINDS).fold(What::NONE, |what, kind| {
            what.and_if(self.bits[kind] & bit(slot) != 0, What::kind(kind))
        })
    }

    fn set(&mut self, slot: usize, what: What) {
        kinds(what).for_each(|kind| self.bits[kind] |= bit(slot));
    }

    fn clear(&mut self, slot: usize, what: What) {
        kinds(what).for_each(|kind| self.bits[kind] &= !bit(slot));
    }

    /// The slots that have any of `what`.
    fn slots(self, what: What) -> impl Iterator<Item = usize> {
        let mut left = kinds(what).fold(0_u64, |all, kind| all | self.bits[kind]);
        std::iter::from_fn(move || {
            let lowest = left.trailing_zeros() as usize;
            left &= left.checked_sub(1)?;
            Some(self.number * SLOTS_PER_BLOCK + lowest)
        })
    }
}

#[derive(Default)]
struct Row<U> {
    /// Ascending by number.
    blocks: Vec<Block>,
    cleaned: u64,
    usage: U,
}

impl<U> Row<U> {
    fn find(&self, slot: usize) -> Result<usize, usize> {
        let number = slot / SLOTS_PER_BLOCK;
        self.blocks.binary_search_by_key(&number, |it| it.number)
    }

    fn holders(&self, slots: &Slots, of: What) -> Holders {
        let mut holders = Vec::new();
        for block in &self.blocks {
            for slot in block.slots(of) {
                let what = block.get(slot).without(slots.void(slot, self.cleaned));
                if what.has(of) {
                    holders.push((slots.all[slot].holder, what));
                }
            }
        }
        holders
    }

    /// Drops void bits and empty blocks. Returns the number of blocks that it has dropped.
    fn clean(&mut self, slots: &Slots) -> usize {
        let cleaned = std::mem::replace(&mut self.cleaned, slots.stamp);
        if cleaned != slots.stamp {
            for block in &mut self.blocks {
                for slot in block.slots(What::ANY) {
                    let void = slots.void(slot, cleaned);
                    if void != What::NONE {
                        block.clear(slot, void);
                    }
                }
            }
        }
        let before = self.blocks.len();
        self.blocks.retain(|block| block.bits != [0; KINDS]);
        self.blocks.shrink_to_fit();
        before - self.blocks.len()
    }
}

/// See the module. `U` is what the caller notes about the use of an inode.
pub(crate) struct Table<U> {
    slots: Slots,
    private: LruCache<u64, Row<U>>,
    shared: LruCache<u64, Row<U>>,
    rows_max: usize,
    blocks: usize,
}

impl<U: Default> Table<U> {
    pub(crate) fn new(rows_max: NonZeroUsize) -> Self {
        Self {
            slots: Slots::default(),
            private: LruCache::unbounded(),
            shared: LruCache::unbounded(),
            rows_max: rows_max.get(),
            blocks: 0,
        }
    }

    /// Gives `holder` a slot, unless it has one.
    pub(crate) fn begin(&mut self, holder: u64) {
        if self.knows(holder) {
            return;
        }
        let slots = &mut self.slots;
        let slot = slots.free.pop_first().unwrap_or(slots.all.len());
        if slot == slots.all.len() {
            slots.all.push(Slot::default());
        }
        slots.all[slot].holder = holder;
        slots.by_holder.insert(holder, slot);
    }

    pub(crate) fn knows(&self, holder: u64) -> bool {
        self.slots.by_holder.contains_key(&holder)
    }

    /// Ends all grants of `holder`.
    pub(crate) fn end(&mut self, holder: u64) {
        if let Some(slot) = self.slots.by_holder.remove(&holder) {
            self.slots.stamp += 1;
            self.slots.all[slot].freed = self.slots.stamp;
            self.slots.free.insert(slot);
        }
    }

    pub(crate) fn end_leases(&mut self, holder: u64) {
        if let Some(&slot) = self.slots.by_holder.get(&holder) {
            self.slots.stamp += 1;
            self.slots.all[slot].leases_ended = self.slots.stamp;
        }
    }

    fn row(&self, ino: u64) -> Option<&Row<U>> {
        self.private.peek(&ino).or_else(|| self.shared.peek(&ino))
    }

    pub(crate) fn usage(&self, ino: u64) -> Option<&U> {
        Some(&self.row(ino)?.usage)
    }

    pub(crate) fn usage_mut(&mut self, ino: u64) -> Option<&mut U> {
        let row = self.private.peek_mut(&ino).or(self.shared.peek_mut(&ino))?;
        Some(&mut row.usage)
    }

    pub(crate) fn get(&self, holder: u64, ino: u64) -> What {
        let (Some(row), Some(&slot)) = (self.row(ino), self.slots.by_holder.get(&holder)) else {
            return What::NONE;
        };
        let what = row
            .find(slot)
            .map_or(What::NONE, |at| row.blocks[at].get(slot));
        what.without(self.slots.void(slot, row.cleaned))
    }

    /// Those who have any of `what`.
    pub(crate) fn holders(&self, ino: u64, what: What) -> Holders {
        let row = self.row(ino);
        row.map_or_else(Vec::new, |row| row.holders(&self.slots, what))
    }

    /// Adds a grant. Returns the row that was evicted for it, whose holders must be told.
    pub(crate) fn grant(&mut self, holder: u64, ino: u64, what: What) -> Option<(u64, Holders)> {
        let slot = *self.slots.by_holder.get(&holder)?;
        let evicted = self.make_room(ino);
        if self.private.contains(&ino)
            && self.holders(ino, What::ANY).iter().any(|it| it.0 != holder)
            && let Some(row) = self.private.pop(&ino)
        {
            self.shared.put(ino, row);
        }
        let row = match self.shared.get_mut(&ino) {
            Some(row) => row,
            None => self.private.get_or_insert_mut(ino, Row::default),
        };
        self.blocks -= row.clean(&self.slots);
        let at = row.find(slot).unwrap_or_else(|at| {
            let (number, bits) = (slot / SLOTS_PER_BLOCK, [0; KINDS]);
            row.blocks.reserve_exact(1);
            row.blocks.insert(at, Block { number, bits });
            self.blocks += 1;
            at
        });
        row.blocks[at].set(slot, what);
        evicted
    }

    /// Keeps the next grant of `ino` from evicting an open file, whose clients would ask again at
    /// once. At most a quarter of the rows are spared, so evictions stay cheap and new rows last.
    pub(crate) fn spare_open(&mut self, ino: u64, opens: &Opens) {
        let Some(rows) = self.full_rows(ino) else {
            return;
        };
        while opens.held() <= rows.len() / 4
            && let Some((&oldest, _)) = rows.peek_lru()
            && opens.is_held(oldest)
        {
            rows.promote(&oldest);
        }
    }

    /// The rows of which one has to go for a grant of `ino`.
    fn full_rows(&mut self, ino: u64) -> Option<&mut LruCache<u64, Row<U>>> {
        let is_new = self.shared.get(&ino).is_none() && !self.private.contains(&ino);
        let (private, is_full) = (self.private.len(), self.len() >= self.rows_max);
        if is_new && (private >= PRIVATE_MAX || is_full && private > self.rows_max / 2) {
            Some(&mut self.private)
        } else if is_new && is_full || self.blocks >= BLOCKS_MAX {
            Some(&mut self.shared)
        } else {
            None
        }
    }

    /// A grant adds at most one row and one block, so one eviction is enough.
    fn make_room(&mut self, ino: u64) -> Option<(u64, Holders)> {
        let (evicted, row) = self.full_rows(ino)?.pop_lru()?;
        self.blocks -= row.blocks.len();
        Some((evicted, row.holders(&self.slots, What::ANY)))
    }

    /// Takes these grants of `ino` away.
    pub(crate) fn revoke(&mut self, ino: u64, grants: impl IntoIterator<Item = (u64, What)>) {
        let rows = if self.private.contains(&ino) {
            &mut self.private
        } else {
            &mut self.shared
        };
        let Some(row) = rows.peek_mut(&ino) else {
            return;
        };
        for (holder, what) in grants {
            if let Some(&slot) = self.slots.by_holder.get(&holder)
                && let Ok(at) = row.find(slot)
            {
                row.blocks[at].clear(slot, what);
            }
        }
        self.blocks -= row.clean(&self.slots);
        if row.blocks.is_empty() {
            rows.pop(&ino);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.private.len() + self.shared.len()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn table(rows_max: usize, holders: u64) -> Table<()> {
        let mut table = Table::new(NonZeroUsize::new(rows_max).unwrap());
        (0..holders).for_each(|holder| table.begin(holder));
        table
    }

    #[test]
    fn a_file_that_a_thousand_clients_cache_takes_less_than_a_byte_for_each() {
        let mut table = table(10, 1000);
        for holder in 0..1000 {
            assert!(table.grant(holder, 7, What::ANY).is_none());
        }
        assert_eq!(table.holders(7, What::LEASE).len(), 1000);
        assert!(table.row(7).unwrap().blocks.capacity() * size_of::<Block>() < 1000);
        assert!(500_000 * table.blocks < BLOCKS_MAX);
    }

    #[test]
    fn a_scan_does_not_evict_what_several_clients_share() {
        let mut table = table(10, 3);
        table.grant(0, 7, What::ATTR);
        table.grant(1, 7, What::ATTR);
        for ino in 100..200 {
            table.grant(2, ino, What::ATTR);
        }
        assert_eq!((table.holders(7, What::ATTR).len(), table.len()), (2, 10));
    }

    proptest! {
        #[test]
        fn the_table_equals_a_plain_map_although_slots_are_reused(
            steps in prop::collection::vec((0..8_u8, 61..67_u64, 0..4_u64, 0..KINDS), 0..200),
        ) {
            let (mut table, mut map) = (table(3, 67), BTreeMap::<(u64, u64), What>::new());
            for (step, holder, ino, kind) in steps {
                let what = What::kind(kind);
                let own = map.iter_mut().filter(|(key, _)| key.0 == holder);
                match step {
                    0 => {
                        table.end(holder);
                        own.for_each(|(_, it)| *it = What::NONE);
                    }
                    1 => {
                        table.end_leases(holder);
                        own.for_each(|(_, it)| *it = it.without(What::LEASE));
                    }
                    2 => {
                        table.revoke(ino, [(holder, what)]);
                        map.entry((holder, ino)).and_modify(|it| *it = it.without(what));
                    }
                    _ => {
                        table.begin(holder);
                        let (evicted, holders) = table.grant(holder, ino, what).unwrap_or_default();
                        for (holder, had) in holders {
                            prop_assert_eq!(map.remove(&(holder, evicted)), Some(had));
                        }
                        let known = map.entry((holder, ino)).or_default();
                        *known = known.and(what);
                    }
                }
                for key in (61..67_u64).flat_map(|holder| (0..4_u64).map(move |ino| (holder, ino))) {
                    let expected = map.get(&key).copied().unwrap_or_default();
                    prop_assert_eq!(table.get(key.0, key.1), expected);
                }
            }
        }
    }
}
