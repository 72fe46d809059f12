//! What the tests of several modules use.

use bytes::Bytes;
use heliofs_proto::ids::{Epoch, Position};

pub(crate) fn at(seq: u64) -> Position {
    Position {
        epoch: Epoch(0),
        seq,
    }
}

pub(crate) fn name(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
