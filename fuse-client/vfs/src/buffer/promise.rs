//! What programs have been told about a file's dirty data, and who is left to flush it. Pure.

use std::time::Instant;

use heliofs_proto::ids::SessionId;

/// What has been promised about the data.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Promise {
    /// The session and the scope whose reservation covers all of the data.
    pub(crate) reservation: Option<(SessionId, u64)>,
    /// No `close` or `fsync` has acknowledged any of it. This is false for staged data that an
    /// earlier mount has left.
    pub(crate) is_unacknowledged: bool,
    /// Nothing has been written since a `close` returned early.
    pub(crate) is_closed: bool,
    /// A write without a reservation holds `changing`, and has the buffer to itself.
    pub(crate) is_writing_through: bool,
}

/// What is known of mappings that outlive their descriptors.
#[derive(Debug, Default)]
pub(crate) struct Mapping {
    /// The last `close` that may have left a mapping behind, or the last page that came after one.
    pub(crate) closed_at: Option<Instant>,
    /// The dirty data includes such a page.
    pub(super) has_data: bool,
}

impl Mapping {
    /// Notes a write. `is_first`: the file had no dirty data.
    pub(crate) fn written(&mut self, is_first: bool, is_mapped: bool) {
        self.has_data &= !is_first;
        if is_mapped && self.closed_at.is_some() {
            (self.closed_at, self.has_data) = (Some(Instant::now()), true);
        }
    }
}
