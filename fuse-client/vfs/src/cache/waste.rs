//! The rule that limits every kind of metadata prefetching by its measured hit rate. Pure.

/// Counts prefetched items that no hit has made up for. Prefetching may begin with a burst of
/// `max` items, and goes on for as long as one in `per_hit` items is used.
#[derive(Debug)]
pub(crate) struct Waste {
    items: usize,
    max: usize,
    per_hit: usize,
}

impl Waste {
    pub(crate) fn new(max: usize, per_hit: usize) -> Self {
        Self {
            items: 0,
            max,
            per_hit,
        }
    }

    pub(crate) fn allows(&self, items: usize) -> bool {
        self.items + items <= self.max
    }

    pub(crate) fn add(&mut self, items: usize) {
        self.items += items;
    }

    pub(crate) fn forgive(&mut self, items: usize) {
        self.items = self.items.saturating_sub(items);
    }

    /// A program has used a prefetched item for the first time.
    pub(crate) fn hit(&mut self) {
        self.forgive(self.per_hit);
    }
}
