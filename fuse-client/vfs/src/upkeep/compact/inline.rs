//! Copies inline data from the metadata into segments.
//!
//! This needs no lease or lock. The cluster moves only the extents that nobody has rewritten since
//! they were read, and frees a segment to which it moves none.

mod fetch;

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use heliofs_proto::error::FsError;
use heliofs_proto::inline::FILES_PER_QUERY;
use heliofs_proto::limits::{INLINE_BYTES_MAX, INLINE_EXTENTS_PER_RELOCATE};
use heliofs_proto::v1::{self, command::Op};
use meta_client::ClientError;

pub(crate) use self::fetch::Listing;
use super::{CompactError, Compacted, Compactor, MOVES};

/// The segments that are read, uploaded and committed at once, and the size of each. Together they
/// bound the memory of a move.
const LOADS: usize = 4;
const LOAD_BYTES: u64 = 4 << 20;
const LOAD_FILES: usize = 4 * FILES_PER_QUERY;

/// What one read asks for. It leaves space in a response for the file that exceeds it.
const READ_BYTES: u64 = 768 << 10;

/// The reads or commands that one load has in flight. The session's other requests queue behind them.
const REQUESTS: usize = 3;

/// How often a load is uploaded before the error is returned.
const ATTEMPTS: usize = 3;

/// Adjacent inline extents of one file. They become one frame and one extent.
///
/// A run is moved under its highest `seq`, so all of it must have been read at one position.
/// Otherwise that `seq` could cover a rewrite of the part that was read earlier.
struct Run {
    /// The number of the response that contained it.
    page: u64,
    ino: u64,
    end: u64,
    extents: Vec<v1::Extent>,
}

/// The inline data that goes into one segment.
#[derive(Default)]
struct Load {
    runs: Vec<Run>,
}

impl Load {
    /// The frames, and the index of each run's. A snapshot or a clone has its own copy of inline
    /// data, so equal runs share a frame.
    fn frames(&self) -> (Vec<Vec<Bytes>>, Vec<usize>) {
        let (mut frames, mut known) = (Vec::new(), HashMap::new());
        let index_of = |run: &Run| {
            let frame: Vec<Bytes> = run
                .extents
                .iter()
                .map(|it| it.inline_bytes.clone())
                .collect();
            *known.entry(frame).or_insert_with_key(|frame| {
                frames.push(frame.clone());
                frames.len() - 1
            })
        };
        let indexes = self.runs.iter().map(index_of).collect();
        (frames, indexes)
    }

    fn push(&mut self, page: u64, ino: u64, extent: v1::Extent) {
        let end = extent.offset + extent.length;
        match self.runs.last_mut() {
            Some(run) if (run.page, run.ino, run.end) == (page, ino, extent.offset) => {
                run.end = end;
                run.extents.push(extent);
            }
            _ => {
                let extents = vec![extent];
                self.runs.push(Run {
                    page,
                    ino,
                    end,
                    extents,
                });
            }
        }
    }
}

impl Compactor<'_> {
    /// Moves the inline data of the volume, which must have feature version 14, into segments.
    ///
    /// Cancelling it loses nothing: at worst a new segment that nothing refers to is left for gc.
    /// Errors: see [`CompactError`]; what was moved before stays moved.
    pub async fn move_all_inline(&self) -> Result<Compacted, CompactError> {
        let (mut done, mut from_ino) = (Compacted::default(), 0);
        loop {
            let listing = Listing::of_volume(self.session, from_ino).await?;
            from_ino = listing.next_ino;
            done.absorb(self.move_inline(listing).await?);
            if from_ino == 0 {
                return Ok(done);
            }
        }
    }

    /// Like [`Self::move_all_inline`], for some files only.
    pub(crate) fn move_inline(
        &self,
        mut listing: Listing,
    ) -> BoxFuture<'_, Result<Compacted, CompactError>> {
        // A reader of a directory then finds its files side by side.
        listing.files.sort_unstable_by_key(|it| (it.parent, it.ino));
        Box::pin(async move {
            let bytes = self.segment_bytes.clamp(1, LOAD_BYTES);
            let mut loads = Vec::new();
            for files in divide(&listing.files, bytes, LOAD_FILES) {
                loads.push(self.move_load(&listing, files));
            }
            // An error cancels no other load, whose object would be left for gc.
            let results: Vec<_> = stream::iter(loads).buffer_unordered(LOADS).collect().await;
            let mut done = Compacted::default();
            for result in results {
                done.absorb(result?);
            }
            if let Some((ino, _, error)) = done.unreadable.first() {
                let extents = done.unreadable.len();
                tracing::error!(ino, extents, %error, "damaged inline data cannot move to the bucket; run `heliofs fsck --level data`");
            }
            Ok(done)
        })
    }

    /// Moves the data of `files` into one segment.
    async fn move_load(
        &self,
        listing: &Listing,
        files: &[v1::InlineFile],
    ) -> Result<Compacted, CompactError> {
        let mut done = Compacted::default();
        for _ in 0..ATTEMPTS {
            done.unreadable.clear();
            let load = self.read_load(listing, files, &mut done).await?;
            if load.runs.is_empty() {
                return Ok(done);
            }
            match self.store_inline(load, listing.epoch, &mut done).await {
                // Either the IDs are those of an earlier session, or the files of the first command
                // have vanished, which has freed the segment.
                Err(CompactError::Meta(ClientError::Verdict(FsError::SegmentFenced))) => {
                    self.ids.retire();
                }
                stored => return stored.map(|()| done),
            }
        }
        Err(ClientError::Verdict(FsError::SegmentFenced).into())
    }

    /// Reads and decrypts the data of `files`. A damaged extent is reported, and stays inline.
    async fn read_load(
        &self,
        listing: &Listing,
        files: &[v1::InlineFile],
        done: &mut Compacted,
    ) -> Result<Load, CompactError> {
        let mut reads = Vec::new();
        for files in divide(files, READ_BYTES, FILES_PER_QUERY) {
            reads.push(listing.read(self.session, files));
        }
        let pages = stream::iter(reads).buffered(REQUESTS).try_concat().await?;
        let mut load = Load::default();
        for (number, page) in (0..).zip(pages) {
            for v1::PlacedExtent { ino, extent } in page {
                let extent = extent.ok_or(CompactError::Answer)?;
                let why = match self.store.decrypt_inline(extent.clone()) {
                    Ok(plain) if is_complete(&plain) => {
                        load.push(number, ino, plain);
                        continue;
                    }
                    Ok(_) => "the inline data has the wrong length".to_owned(),
                    Err(error) => error.to_string(),
                };
                let place = v1::Extent {
                    inline_bytes: Bytes::new(),
                    ..extent
                };
                done.unreadable.push((ino, place, why));
            }
        }
        Ok(load)
    }

    /// Uploads one segment, and then lets the extents refer to it.
    async fn store_inline(
        &self,
        load: Load,
        epoch: u32,
        done: &mut Compacted,
    ) -> Result<(), CompactError> {
        let id = self.new_segment_id().await?;
        let (frames, indexes) = load.frames();
        let (segment, numbers) = self.store.build(id, frames).await?;
        let record = segment.record();
        let _upload = self.ids.optional_upload().ok_or(CompactError::LeaseLost)?;
        self.store.put(segment).await?;
        done.written_segments += 1;
        done.written_bytes += record.length;
        let moves = load.runs.iter().zip(indexes).flat_map(|(run, index)| {
            let (start, frame) = (run.extents[0].offset, numbers[index]);
            run.extents.iter().map(move |extent| v1::InlineMove {
                ino: run.ino,
                offset: extent.offset,
                length: extent.length,
                epoch,
                seq: extent.seq,
                to_segment: id.0,
                to_frame: frame.0,
                // A run is at most a response long.
                to_frame_offset: (extent.offset - start) as u32,
            })
        });
        let mut proposals = Vec::new();
        for inline in commands(moves) {
            let op = Op::Relocate(v1::Relocate {
                segments: vec![record],
                moves: Vec::new(),
                inline,
            });
            proposals.push(self.session.mutate(v1::Caller::default(), op));
        }
        let mut replies = stream::iter(proposals).buffered(REQUESTS);
        while let Some(reply) = replies.next().await {
            done.moved_bytes += reply?.value;
        }
        Ok(())
    }
}

/// Divides `files` into groups of similar size, each of which exceeds `bytes_max` by less than its
/// last file. Filling each group in turn would leave a tiny last one.
fn divide(files: &[v1::InlineFile], bytes_max: u64, files_max: usize) -> Vec<&[v1::InlineFile]> {
    let total: u64 = files.iter().map(|file| file.bytes).sum();
    let share = total.div_ceil(total.div_ceil(bytes_max).max(1));
    let (mut groups, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (index, file) in files.iter().enumerate() {
        let end = index + 1;
        bytes += file.bytes;
        if bytes >= share || end - start == files_max || end == files.len() {
            groups.push(&files[start..end]);
            (start, bytes) = (end, 0);
        }
    }
    groups
}

fn is_complete(extent: &v1::Extent) -> bool {
    let bytes = extent.inline_bytes.len();
    (1..=INLINE_BYTES_MAX).contains(&bytes) && bytes as u64 == extent.length
}

/// Merges the moves of single extents, and divides them among commands of the permitted size.
fn commands(moves: impl Iterator<Item = v1::InlineMove>) -> Vec<Vec<v1::InlineMove>> {
    let (mut commands, mut command) = (Vec::new(), Vec::<v1::InlineMove>::new());
    let mut extents = 0;
    for next in moves {
        if extents == INLINE_EXTENTS_PER_RELOCATE || command.len() == MOVES {
            commands.push(std::mem::take(&mut command));
            extents = 0;
        }
        extents += 1;
        match command.last_mut() {
            // Only the first extent of a run begins its frame.
            Some(last) if next.to_frame_offset > 0 => {
                last.length += next.length;
                last.seq = last.seq.max(next.seq);
            }
            _ => command.push(next),
        }
    }
    commands.extend((!command.is_empty()).then_some(command));
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(frame: u32, index: u32) -> v1::InlineMove {
        v1::InlineMove {
            offset: u64::from(index) * 10,
            length: 10,
            seq: u64::from(1000 - index),
            to_frame: frame,
            to_frame_offset: index * 10,
            ..v1::InlineMove::default()
        }
    }

    #[test]
    fn files_are_divided_evenly_and_within_both_limits() {
        let file = v1::InlineFile {
            bytes: 10,
            ..v1::InlineFile::default()
        };
        let lengths = |count, files_max| -> Vec<usize> {
            let files = vec![file; count];
            let groups = divide(&files, 100, files_max);
            groups.iter().map(|group| group.len()).collect()
        };
        assert_eq!(lengths(21, 100), [7, 7, 7]);
        assert_eq!(lengths(10, 4), [4, 4, 2]);
        assert!(lengths(0, 4).is_empty());
    }

    #[test]
    fn a_run_ends_with_its_page() {
        let mut load = Load::default();
        for (page, offset) in [(1, 0), (1, 10), (2, 20), (2, 30), (2, 50)] {
            let extent = v1::Extent {
                offset,
                length: 10,
                ..v1::Extent::default()
            };
            load.push(page, 7, extent);
        }
        let ends: Vec<u64> = load.runs.iter().map(|run| run.end).collect();
        assert_eq!(ends, [20, 40, 60]);
    }

    #[test]
    fn copies_share_a_frame_and_keep_their_own_moves() {
        let mut load = Load::default();
        for (ino, bytes) in [(1, "same"), (2, "else"), (3, "same")] {
            let extent = v1::Extent {
                length: 4,
                inline_bytes: bytes.into(),
                ..v1::Extent::default()
            };
            load.push(0, ino, extent);
        }
        let (frames, indexes) = load.frames();
        assert_eq!((frames.len(), indexes), (2, vec![0, 1, 0]));
        let twice = (0..4).map(|index| extent(0, index % 2));
        assert_eq!(commands(twice)[0].len(), 2);
    }

    #[test]
    fn a_long_run_takes_one_move_in_each_command() {
        let found = commands((0..300).map(|index| extent(0, index)));
        let run = |first, length| {
            vec![v1::InlineMove {
                length,
                ..extent(0, first)
            }]
        };
        assert_eq!(found, [run(0, 2560), run(256, 440)]);
    }

    #[test]
    fn a_command_has_no_more_moves_than_the_cluster_accepts() {
        let found = commands((0..300).map(|frame| extent(frame, 0)));
        let lengths: Vec<usize> = found.iter().map(Vec::len).collect();
        assert_eq!(lengths, [128, 128, 44]);
    }
}
