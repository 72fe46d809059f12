//! Copies inline appends from the metadata into segments.
//!
//! This needs no lease or lock. The cluster moves only the extents that nobody has rewritten since
//! they were read, and frees a segment to which it moves none.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::{INLINE_BYTES_MAX, INLINE_EXTENTS_PER_RELOCATE};
use heliofs_proto::v1::{self, command::Op, maintain::Ask, maintained::Answer};
use meta_client::ClientError;

use super::{CompactError, Compacted, Compactor, MOVES};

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

/// The inline appends that go into one segment.
#[derive(Default)]
struct Load {
    runs: Vec<Run>,
    bytes: u64,
}

impl Load {
    fn push(&mut self, page: u64, ino: u64, extent: v1::Extent) {
        let end = extent.offset + extent.length;
        self.bytes += extent.length;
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
    /// Moves all inline appends of the volume, which must have feature version 14, into segments.
    ///
    /// Cancelling it loses nothing: at worst a new segment that nothing refers to is left for gc.
    /// Errors: see [`CompactError`]; what was moved before stays moved.
    pub async fn move_all_inline(&self) -> Result<Compacted, CompactError> {
        let all = v1::FindInline {
            all_files: true,
            ..v1::FindInline::default()
        };
        self.move_found(vec![all]).await
    }

    /// Like [`Self::move_all_inline`], for some files only.
    pub(crate) async fn move_inline(&self, inos: &[u64]) -> Result<Compacted, CompactError> {
        let one = |ino: &u64| v1::FindInline {
            ino: *ino,
            ..v1::FindInline::default()
        };
        self.move_found(inos.iter().map(one).collect()).await
    }

    async fn move_found(&self, searches: Vec<v1::FindInline>) -> Result<Compacted, CompactError> {
        // If the cluster is still in this epoch at the move, everything was read in it. The
        // session may not have seen a position yet, so this asks for one.
        let epoch = self.session.get_attr(Ino::ROOT).await?.1.epoch.0;
        let (mut load, mut done) = (Load::default(), Compacted::default());
        let mut pages = 0;
        for mut search in searches {
            loop {
                pages += 1;
                let ask = Ask::FindInline(search);
                let Answer::Inline(page) = self.session.maintain(ask).await? else {
                    return Err(CompactError::Answer);
                };
                for placed in page.extents {
                    let extent = placed.extent.filter(is_complete);
                    load.push(pages, placed.ino, extent.ok_or(CompactError::Answer)?);
                    if load.bytes >= self.segment_bytes {
                        let full = std::mem::take(&mut load);
                        self.store_inline(full, epoch, &mut done).await?;
                    }
                }
                if page.end {
                    break;
                }
                (search.ino, search.offset) = (page.next_ino, page.next_offset);
            }
        }
        if load.bytes > 0 {
            self.store_inline(load, epoch, &mut done).await?;
        }
        Ok(done)
    }

    /// Uploads one segment, and then lets the extents refer to it.
    async fn store_inline(
        &self,
        load: Load,
        epoch: u32,
        done: &mut Compacted,
    ) -> Result<(), CompactError> {
        let id = self.ids.next(self.session).await?;
        // An ID of a later epoch must not name an object in the former region's bucket.
        if self.leased.is_some_and(|is_home| !is_home()) {
            return Err(CompactError::LeaseLost);
        }
        let frame = |run: &Run| -> Vec<Bytes> {
            let extents = run.extents.iter();
            extents.map(|it| it.inline_bytes.clone()).collect()
        };
        let frames = load.runs.iter().map(frame).collect();
        let (segment, numbers) = self.store.build(id, frames).await?;
        let record = segment.record();
        self.store.put(segment).await?;
        done.written_segments += 1;
        done.written_bytes += record.length;
        let moves = load.runs.iter().zip(numbers).flat_map(|(run, frame)| {
            let start = run.extents[0].offset;
            run.extents.iter().map(move |extent| v1::InlineMove {
                ino: run.ino,
                offset: extent.offset,
                length: extent.length,
                epoch,
                seq: extent.seq,
                to_segment: id.0,
                to_frame: frame.0,
                // A run is at most a segment long.
                to_frame_offset: (extent.offset - start) as u32,
            })
        });
        for inline in commands(moves) {
            let op = Op::Relocate(v1::Relocate {
                segments: vec![record],
                moves: Vec::new(),
                inline,
            });
            let reply = self.session.mutate(v1::Caller::default(), op).await;
            if let Err(ClientError::Verdict(FsError::SegmentFenced)) = reply {
                // The IDs may be those of an earlier session.
                self.ids.retire();
            }
            done.moved_bytes += reply?.value;
        }
        Ok(())
    }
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
            Some(last) if last.to_frame == next.to_frame => {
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
