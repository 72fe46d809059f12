//! Carries out a plan: reads the chosen bytes, uploads the new segments and moves the extents.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blockstore::segment::layout::PAGE_BYTES;
use blockstore::segment::object::FrameEntry;
use blockstore::{FrameNumber, FrameRange, Kind, SegmentBuilder, StoreError};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use heliofs_proto::error::FsError;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::{self, command::Op};
use meta_client::ClientError;
use parking_lot::Mutex;

use super::plan::{FrameId, NewFrame, Piece, Policy};
use super::{CompactError, Compacted, Compactor, MOVES};
use crate::file::buffer::pieces::FILE_PAGE_BYTES;

/// A frame of which less is needed is not read whole, unless it is short.
const WHOLE_PERCENT_MIN: u64 = 25;
const WHOLE_BYTES: u64 = 256 << 10;

/// Old segments that are read at once, and ranges of one frame.
const READS: usize = 8;

/// The data for one new segment.
#[derive(Default)]
struct Data {
    /// Frames that are copied as they are stored, which a mirror can repeat from its own copy.
    frames: HashMap<FrameId, (FrameEntry, Bytes)>,
    /// All other pieces, by their start.
    pieces: HashMap<(FrameId, u64), Result<Bytes, StoreError>>,
}

/// What a new segment needs of an old frame.
#[derive(Default)]
struct Needed<'a> {
    pieces: Vec<&'a Piece>,
    is_all: bool,
}

impl Needed<'_> {
    fn bytes(&self) -> u64 {
        self.pieces.iter().map(|it| it.length()).sum()
    }
}

struct Reader<'a> {
    compactor: &'a Compactor<'a>,
    policy: Policy,
    tables: Mutex<HashMap<u64, Arc<[FrameEntry]>>>,
}

/// Only an evacuation saves what it can of damaged segments. Other plans leave out a new segment that
/// would be incomplete, because they would write its sound part again each time that they are made.
pub(super) async fn run(
    compactor: &Compactor<'_>,
    policy: Policy,
    plan: Vec<Vec<NewFrame>>,
    is_evacuation: bool,
) -> Result<Compacted, CompactError> {
    let pieces = plan.iter().flatten().flat_map(|frame| &frame.pieces);
    let sources: BTreeSet<u64> = pieces.map(|piece| piece.frame.0).collect();
    let mut done = Compacted {
        segments: sources.len() as u64,
        ..Compacted::default()
    };
    let reader = Reader {
        compactor,
        policy,
        tables: Mutex::default(),
    };
    let began = Instant::now();
    let mut data = reader.read(plan.first()).await?;
    for (index, frames) in plan.iter().enumerate() {
        // An error of the read must not cancel an upload, whose object would be left for gc.
        let write = write(compactor, frames, data, is_evacuation, &mut done);
        let (written, next) = futures::join!(write, reader.read(plan.get(index + 1)));
        written?;
        data = next?;
        if let Some(due) = (done.written_bytes * 1000).checked_div(compactor.bytes_per_second) {
            tokio::time::sleep_until((began + Duration::from_millis(due)).into()).await;
        }
    }
    Ok(done)
}

impl Reader<'_> {
    async fn read(&self, frames: Option<&Vec<NewFrame>>) -> Result<Data, StoreError> {
        let mut segments: BTreeMap<u64, BTreeMap<u32, Needed<'_>>> = BTreeMap::new();
        for frame in frames.into_iter().flatten() {
            for piece in &frame.pieces {
                let (segment, number) = piece.frame;
                let needed = segments
                    .entry(segment)
                    .or_default()
                    .entry(number)
                    .or_default();
                needed.pieces.push(piece);
                needed.is_all = frame.is_old_frame;
            }
        }
        let mut reads = Vec::new();
        for (segment, needed) in segments {
            reads.push(self.read_segment(segment, needed));
        }
        let (mut reads, mut all) = (stream::iter(reads).buffer_unordered(READS), Data::default());
        while let Some(data) = reads.try_next().await? {
            all.frames.extend(data.frames);
            all.pieces.extend(data.pieces);
        }
        Ok(all)
    }

    async fn table(&self, segment: u64) -> Arc<[FrameEntry]> {
        if let Some(table) = self.tables.lock().get(&segment) {
            return Arc::clone(table);
        }
        let table = self.compactor.store.frame_table(SegmentId(segment)).await;
        let table = table.unwrap_or_else(|error| {
            // Its data may be sound all the same, and is then read by ranges.
            tracing::debug!(segment, %error, "the frame table is missing");
            Vec::new()
        });
        Arc::clone(self.tables.lock().entry(segment).or_insert(table.into()))
    }

    /// Errors: the bucket is unavailable. Any other error is that of single pieces.
    async fn read_segment(
        &self,
        segment: u64,
        frames: BTreeMap<u32, Needed<'_>>,
    ) -> Result<Data, StoreError> {
        let (store, table) = (self.compactor.store, self.table(segment).await);
        let is_worth = |entry: &FrameEntry| {
            frames.get(&entry.frame.0).is_some_and(|needed| {
                u64::from(entry.stored_bytes) <= WHOLE_BYTES
                    || needed.bytes() * 100 > u64::from(entry.decoded_bytes) * WHOLE_PERCENT_MIN
            })
        };
        let wanted: Vec<FrameEntry> = table.iter().copied().filter(is_worth).collect();
        let read = store.encoded_frames(SegmentId(segment), &wanted).await;
        let mut whole = HashMap::new();
        for (entry, encoded) in wanted.into_iter().zip(read) {
            match encoded {
                Ok(encoded) => drop(whole.insert(entry.frame.0, (entry, encoded))),
                // Page by page there may be more to save.
                Err(error) => {
                    let frame = entry.frame.0;
                    tracing::warn!(segment, frame, %error, "cannot read a complete frame");
                }
            }
        }
        let mut data = Data::default();
        for (number, needed) in frames {
            let mut decoded = None;
            if let Some((entry, encoded)) = whole.remove(&number) {
                let size = entry.decoded_bytes.into();
                if needed.is_all && self.policy.copies_whole(needed.bytes(), size) {
                    data.frames.insert((segment, number), (entry, encoded));
                    continue;
                }
                // A block that does not decode is found again by its range.
                decoded = store
                    .frame_data(SegmentId(segment), entry, encoded)
                    .await
                    .ok();
            }
            let mut reads = Vec::new();
            for piece in needed.pieces {
                reads.push(self.read_piece(piece, decoded.as_ref()));
            }
            let mut reads = stream::iter(reads).buffer_unordered(READS);
            while let Some((piece, bytes)) = reads.next().await {
                match bytes {
                    Err(error) if error.kind() == Kind::Unavailable => return Err(error),
                    bytes => data.pieces.insert((piece.frame, piece.range.start), bytes),
                };
            }
        }
        Ok(data)
    }

    async fn read_piece<'p>(
        &self,
        piece: &'p Piece,
        decoded: Option<&Bytes>,
    ) -> (&'p Piece, Result<Bytes, StoreError>) {
        let range = piece.range.start as usize..piece.range.end as usize;
        // A slice would keep the whole frame in memory until the new segment is stored.
        if let Some(bytes) = decoded.and_then(|frame| frame.get(range)) {
            return (piece, Ok(Bytes::copy_from_slice(bytes)));
        }
        let at = FrameRange {
            segment: SegmentId(piece.frame.0),
            frame: FrameNumber(piece.frame.1),
            // Within a frame, as every extent is.
            offset: piece.range.start as u32,
            length: piece.length() as u32,
        };
        let read = self.compactor.store.read(at).await;
        (piece, read.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }
}

/// A new segment that is being filled.
struct Filling {
    builder: SegmentBuilder,
    moves: Vec<v1::Move>,
    /// Zeros in front of frames. Counted as data, they would make the segment look sparse.
    padding: u64,
}

impl Filling {
    /// Notes that `piece` now begins at `start` of a new frame.
    fn moved(&mut self, piece: &Piece, frame: FrameNumber, start: u64) {
        let to_segment = self.builder.id().0;
        let moves = piece.references.iter().map(|(ino, extent)| v1::Move {
            ino: *ino,
            offset: extent.offset,
            length: extent.length,
            from_segment: extent.segment,
            from_frame: extent.frame,
            from_frame_offset: extent.frame_offset,
            to_segment,
            to_frame: frame.0,
            to_frame_offset: (start + u64::from(extent.frame_offset) - piece.range.start) as u32,
        });
        self.moves.extend(moves);
    }

    fn add(
        &mut self,
        frame: &NewFrame,
        data: &mut Data,
        done: &mut Compacted,
    ) -> Result<(), StoreError> {
        if let Some((entry, encoded)) = data.frames.remove(&frame.pieces[0].frame) {
            let number = self.builder.add_relocated(&entry, encoded)?;
            for piece in &frame.pieces {
                self.moved(piece, number, piece.range.start);
            }
            return Ok(());
        }
        let (mut pieces, mut parts) = (Vec::new(), Vec::new());
        for piece in &frame.pieces {
            let read = data.pieces.remove(&(piece.frame, piece.range.start));
            match read.expect("each piece of the segment has been read") {
                Ok(bytes) => {
                    pieces.push(piece);
                    parts.push(bytes);
                }
                Err(error) => {
                    let each = piece.references.iter().cloned();
                    let each = each.map(|(ino, extent)| (ino, extent, error.to_string()));
                    done.unreadable.extend(each);
                }
            }
        }
        let Some(first) = pieces.first() else {
            return Ok(());
        };
        // As in an upload, a page of the file stays within one page of the frame.
        let has_pages = frame.length() > PAGE_BYTES as u64;
        let mut start = if has_pages {
            first.offset % FILE_PAGE_BYTES
        } else {
            0
        };
        if start > 0 {
            parts.insert(0, vec![0; start as usize].into());
            self.padding += start;
        }
        let number = self.builder.add_frame(parts)?;
        for piece in pieces {
            self.moved(piece, number, start);
            start += piece.length();
        }
        Ok(())
    }
}

/// Stores one new segment and lets the extents follow.
async fn write(
    compactor: &Compactor<'_>,
    frames: &[NewFrame],
    mut data: Data,
    is_evacuation: bool,
    done: &mut Compacted,
) -> Result<(), CompactError> {
    let id = compactor.new_segment_id().await?;
    let mut filling = Filling {
        builder: compactor.store.builder(id),
        moves: Vec::new(),
        padding: 0,
    };
    let unreadable = done.unreadable.len();
    for frame in frames {
        filling.add(frame, &mut data, done)?;
    }
    if filling.moves.is_empty() || !is_evacuation && done.unreadable.len() > unreadable {
        return Ok(());
    }
    compactor.renew_lease().await?;
    let segment = filling.builder.finish();
    let mut record = segment.record();
    record.data_bytes -= filling.padding;
    let _upload = compactor
        .ids
        .optional_upload()
        .ok_or(CompactError::LeaseLost)?;
    compactor.store.put(segment).await?;
    done.written_segments += 1;
    done.written_bytes += record.length;
    // All references of a piece follow each other, so an interruption unshares at most one piece.
    for moves in filling.moves.chunks(MOVES) {
        let op = Op::Relocate(v1::Relocate {
            segments: vec![record],
            moves: moves.to_vec(),
            inline: Vec::new(),
        });
        match compactor.session.mutate(v1::Caller::default(), op).await {
            Ok(reply) => done.moved_bytes += reply.value,
            // Everything that it was brought for had changed, so it was freed. The rest is left for
            // another time.
            Err(ClientError::Verdict(FsError::SegmentFenced)) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
