//! Memory that is used again for what is read from disk: its pages are there, and still in the processor's cache.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::{ReadWriteFlags, preadv2};

/// Bytes of a buffer: the most that is read at once.
pub(super) const BUFFER_BYTES: usize = 256 << 10;

/// Buffers that wait for their next use; more are let go.
const WAITING_MAX: usize = 64;

/// See the module.
#[derive(Default)]
pub(super) struct Buffers(Mutex<Vec<Vec<u8>>>);

/// What was read. Its buffer comes back when it has been sent.
struct Piece {
    buffer: Vec<u8>,
    length: usize,
    buffers: Arc<Buffers>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let mut waiting = self.buffers.0.lock();
        if waiting.len() < WAITING_MAX {
            waiting.push(std::mem::take(&mut self.buffer));
        }
    }
}

impl Buffers {
    fn piece(self: &Arc<Self>, length: usize) -> Piece {
        let waiting = self.0.lock().pop();
        Piece {
            buffer: waiting.unwrap_or_else(|| vec![0; BUFFER_BYTES]),
            length,
            buffers: Arc::clone(self),
        }
    }

    /// Reads `length` bytes, at most [`BUFFER_BYTES`]. Blocks on the disk.
    pub(super) fn read(self: &Arc<Self>, file: &File, at: u64, length: usize) -> io::Result<Bytes> {
        let mut piece = self.piece(length);
        file.read_exact_at(&mut piece.buffer[..length], at)?;
        Ok(Bytes::from_owner(piece))
    }

    /// The front of the same bytes, as far as the kernel has them in memory: that saves the way to another thread and back.
    pub(super) fn read_cached(
        self: &Arc<Self>,
        file: &File,
        at: u64,
        length: usize,
    ) -> Option<Bytes> {
        let mut piece = self.piece(length);
        let into = &mut [IoSliceMut::new(&mut piece.buffer[..length])];
        // Whatever is wrong, the read that blocks meets it again.
        piece.length = preadv2(file, into, at, ReadWriteFlags::NOWAIT).ok()?;
        (piece.length > 0).then(|| Bytes::from_owner(piece))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_once_nobody_has_its_bytes() {
        let path = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&path, "one two").unwrap();
        let (file, buffers) = (path.as_file(), Arc::new(Buffers::default()));
        let one = buffers.read(file, 0, 3).unwrap();
        let two = buffers.read(file, 4, 3).unwrap();
        assert_eq!((&one[..], &two[..]), (&b"one"[..], &b"two"[..]));
        assert!(buffers.read(file, 5, 3).is_err(), "the file ends before");
        drop((one, two));
        assert_eq!(buffers.0.lock().len(), 3);
    }
}
