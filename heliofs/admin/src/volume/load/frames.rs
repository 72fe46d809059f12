//! Turns the lines of a dump into the frames that a cluster loads.

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Epoch, Position, UnixNanos, VolumeId};
use heliofs_proto::v1;
use meta_core::inline::Rebuild;
use meta_core::records::{HeadRecord, Record, RetentionRecord};
use meta_core::{Sums, keys};

use crate::volume::dump_file::{Line, Reader};

/// Bytes of one frame, which is an entry of the log: some milliseconds of work for the nodes.
const FRAME_BYTES: usize = 256 << 10;

/// Reads the whole file into frames; how many inodes there are. The end is sent only if the file is sound. Blocks.
pub(super) fn send(
    mut reader: Reader,
    volume: VolumeId,
    position: Position,
    retention: v1::Retention,
    send: &dyn Fn(v1::LoadFrame) -> bool,
) -> Result<u64, String> {
    let mut sums = Sums::default();
    let (mut inodes, mut count, mut bytes) = (0, 0, 0);
    let mut records = Vec::new();
    let mut retention = Some(retention).filter(|it| *it != v1::Retention::default());
    let mut index = Rebuild::new(volume);
    let end = loop {
        let (mut next, end) = match reader.next().map_err(|error| error.to_string())? {
            Ok(line) => {
                inodes += u64::from(matches!(line, Line::Inode(_)));
                let can_retain = matches!(line, Line::Settings { core_level, .. } if core_level >= Feature::Backups.version());
                let mut records = line.records(volume)?;
                if can_retain {
                    records.extend(retention.take().map(|it| v1::StoredRecord {
                        key: keys::retention(volume),
                        value: RetentionRecord(it).encode(),
                    }));
                }
                (records, None)
            }
            Err(end) => (index.sums(), Some(end)),
        };
        if let Some(first) = next.first() {
            next.extend(index.entry(first).map_err(|error| error.to_string())?);
        }
        for record in next {
            sums.add(&record.key, &record.value);
            count += 1;
            bytes += record.key.len() + record.value.len();
            records.push(record);
            if bytes >= FRAME_BYTES {
                bytes = 0;
                let records = std::mem::take(&mut records);
                if !send(v1::LoadFrame {
                    records,
                    ..v1::LoadFrame::default()
                }) {
                    return Ok(inodes);
                }
            }
        }
        if let Some(end) = end {
            break end;
        }
    };
    let head = HeadRecord {
        position,
        time: UnixNanos(end.time),
        epochs: end
            .epochs
            .iter()
            .map(|(epoch, seq)| (Epoch(*epoch), *seq))
            .collect(),
    };
    let end = v1::CopyEnd {
        digest: sums.total().to_le_bytes().to_vec().into(),
        head: head.encode(),
        records: count,
    };
    let rest = v1::LoadFrame {
        records,
        ..v1::LoadFrame::default()
    };
    let last = v1::LoadFrame {
        end: Some(end),
        ..v1::LoadFrame::default()
    };
    let _ = send(rest) && send(last);
    Ok(inodes)
}
