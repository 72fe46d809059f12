//! Connects read-ahead, within a file and across small files, to their extents and to the segment store.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use blockstore::FrameRange;
use futures::future::poll_immediate;
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1;

use super::gather::Reader;
use crate::file::buffer::extents::Part;
use crate::file::handle::FileHandle;

/// A larger file is not fetched before it is opened, because the program may want little of it.
const SMALL_FILE_BYTES: u64 = 128 << 10;

/// The frames that share their segment with no other. Reads of packed files need fewer requests
/// than prefetching would, because each read brings its neighbours along.
fn unpacked(frames: &[FrameRange]) -> Vec<FrameRange> {
    let count = |segment| frames.iter().filter(|it| it.segment == segment).count();
    let alone = frames.iter().filter(|it| count(it.segment) == 1);
    alone.copied().collect()
}

impl Reader {
    /// Whether any file was read since the last call.
    pub(crate) fn take_has_read(&self) -> bool {
        self.has_read.swap(false, Ordering::Relaxed)
    }

    /// Prefetches the small ones among files that are about to be opened, unless they are packed.
    pub(crate) fn prefetch_small_files<'a>(&self, files: impl Iterator<Item = &'a v1::ExtentPage>) {
        let bytes_max = SMALL_FILE_BYTES.min(self.cx.options.read_ahead_bytes_max);
        let frames: Vec<_> = files
            .filter(|it| it.elsewhere.is_empty() && it.attr.is_some_and(|it| it.size <= bytes_max))
            .filter_map(|it| it.extents.iter().find(|extent| !extent.is_inline()))
            .filter_map(|extent| FrameRange::of_extent(extent, 0..bytes_max))
            .collect();
        self.storage.store().prefetch(unpacked(&frames));
    }

    /// Prefetches ahead of a read of `range`, in a file of `size` bytes.
    pub(super) fn read_ahead(self: &Arc<Self>, file: &FileHandle, range: &Range<u64>, size: u64) {
        self.has_read.store(true, Ordering::Relaxed);
        let locate = |ahead: Range<u64>| {
            let state = file.inode.state();
            let Some(content) = &state.content else {
                return Ok(Vec::new());
            };
            let committed = ahead.start.min(content.size)..ahead.end.min(content.size);
            let parts = content.extents.plan(committed)?;
            Ok(parts.iter().filter_map(|it| it.source.frame()).collect())
        };
        let unknown_from = self.storage.store().read_ahead(
            &mut file.read_ahead.lock(),
            (range.clone(), size),
            self.cx.options.read_ahead_bytes_max,
            locate,
        );
        let Some(from) = unknown_from else { return };
        // If the reader had to ask for them itself, the window would run empty first.
        let (reader, inode) = (Arc::clone(self), Arc::clone(&file.inode));
        self.cx.runtime.spawn_boxed(async move {
            if let Err(error) = reader.fetch_extents(&inode, from).await {
                tracing::debug!(ino = inode.ino, %error, "cannot fetch extents for read-ahead");
            }
        });
    }

    /// Runs the `read` of `parts`, and tells the window if it cannot finish at once.
    pub(super) async fn noting_waits<T>(
        &self,
        file: &FileHandle,
        parts: &[Part],
        read: impl Future<Output = T>,
    ) -> T {
        let mut read = pin!(read);
        if let Some(done) = poll_immediate(&mut read).await {
            return done;
        }
        let mut frames = parts
            .iter()
            .filter_map(|it| Some((it.offset, it.source.frame()?)));
        if let Some((offset, frame)) = frames.next() {
            self.storage
                .store()
                .note_wait(&mut file.read_ahead.lock(), offset, &frame);
        }
        read.await
    }
}

#[cfg(test)]
mod tests {
    use blockstore::FrameNumber;
    use heliofs_proto::ids::SegmentId;

    use super::*;

    #[test]
    fn only_files_that_are_alone_in_their_segments_are_prefetched() {
        let frame = |segment| FrameRange {
            segment: SegmentId(segment),
            frame: FrameNumber(0),
            offset: 0,
            length: 1,
        };
        let batch = [1, 1, 2, 1, 1, 3, 4, 3].map(frame);
        assert_eq!(unpacked(&batch), [2, 4].map(frame));
    }
}
