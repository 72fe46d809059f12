//! The two forms of an extent whose bytes are stored in the metadata: plain and encrypted.

use crate::limits::{INLINE_BYTES_MAX, inline_charge};
use crate::v1;

/// The `segment` of an encrypted inline extent. No object has this ID.
pub const ENCRYPTED_SEGMENT: u64 = u64::MAX;

/// An encrypted block is this much longer than its plaintext: a version, a nonce and a tag.
pub const ENCRYPTION_OVERHEAD: usize = 1 + 24 + 16;

/// The most file data that one commit or one batch carries inline, in bytes. Other clients' commands
/// wait behind it in the log.
pub const COMMAND_BYTES_MAX: usize = 256 << 10;

/// The size in bytes of the largest flush that a client commits inline by default.
pub const FLUSH_BYTES_DEFAULT: u64 = 128 << 10;

/// The most files in one `ListInline` or `ReadInline`, and in one page of a listing.
pub const FILES_PER_QUERY: usize = 1024;

/// What an encrypted block of this many bytes counts towards the limits on inline data. It counts
/// at any offset, because all encrypted data moves to the bucket.
pub const fn encrypted_charge(block_bytes: u64) -> u64 {
    inline_charge(INLINE_BYTES_MAX as u64, block_bytes)
}

impl v1::Extent {
    /// Whether the bytes are in `inline_bytes`, in either form.
    pub fn is_inline(&self) -> bool {
        self.segment == 0 || self.is_encrypted_inline()
    }

    /// Whether `inline_bytes` is an encrypted block.
    pub fn is_encrypted_inline(&self) -> bool {
        self.segment == ENCRYPTED_SEGMENT
    }

    /// What the extent counts towards the limits on inline data, in bytes.
    pub fn inline_charge(&self) -> u64 {
        match self.segment {
            0 => inline_charge(self.offset, self.length),
            ENCRYPTED_SEGMENT => encrypted_charge(self.inline_bytes.len() as u64),
            _ => 0,
        }
    }
}
