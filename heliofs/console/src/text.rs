//! Numbers, times, names and addresses as the pages show them.

pub(crate) use heliofs_admin::health::text::*;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// A segment of a path, or a value in a query.
pub(crate) fn encode(part: impl AsRef<[u8]>) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    percent_encode(part.as_ref(), RESERVED).to_string()
}
