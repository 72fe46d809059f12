//! [`Replica`]: a volume's records in a temporary database, as a backup has them at one moment.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use heliofs_proto::ids::{Position, SegmentId, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, BackupLog};
use meta_core::keys::{self, Tag};
use meta_core::records::{HeadRecord, Record, RetentionRecord, SegmentRecord};
use meta_core::{Applied, Corruption, Overlay, Stamp, Sums, View, query};
use meta_server::store::Scratch;
use tempfile::TempDir;

use crate::error::{Error, Result, show_time};
use crate::index::Point;

/// Records that are read at once.
const PAGE: usize = 4096;

/// Bytes of one frame of a load, which becomes one entry of the log.
const FRAME_BYTES: usize = 512 << 10;

/// Sees the commands of a replay. Its methods run on a thread that may block.
pub trait Observer: Send + 'static {
    /// Called with the records of the checkpoint, before any command.
    fn begin(&mut self, _records: &dyn View) -> Result<(), Corruption> {
        Ok(())
    }

    /// Called for a command while `before` does not have its changes yet.
    fn applying(
        &mut self,
        _before: &dyn View,
        _entry: &v1::ChangelogEntry,
        _applied: &Applied,
    ) -> Result<(), Corruption> {
        Ok(())
    }

    /// Called for the same command once `after` has its changes.
    fn applied(
        &mut self,
        _after: &dyn View,
        _entry: &v1::ChangelogEntry,
    ) -> Result<(), Corruption> {
        Ok(())
    }

    /// Tells where sessions were, as far as the leader knew when it wrote the log.
    fn clients(&mut self, _sessions: &[v1::SessionEnd]) {}
}

impl Observer for () {}

/// A volume's records at one moment. Dropping it removes its directory. Its methods block.
pub struct Replica {
    // The database must be closed before its directory is removed.
    records: Scratch,
    directory: TempDir,
    /// The bytes that must stay free on its disk.
    spare: u64,
    volume: VolumeId,
    sums: Sums,
    at: Point,
    /// The last moment at which the digest was the logged one.
    pub(crate) verified: Point,
    /// Digests that are known from elsewhere, by their positions.
    pub(crate) expected: BTreeMap<Position, Bytes>,
    /// Whether objects that lose their last reference are noted for [`Replica::objects`].
    pub(crate) notes_objects: bool,
}

/// An object that some moment of a replay refers to.
pub(crate) struct Needed {
    pub(crate) segment: SegmentId,
    pub(crate) length: u64,
    /// The seq of the first position that no longer refers to it.
    pub(crate) until: u64,
}

/// No volume has the id 0. Objects sort by their directory in the bucket, which is listed at once.
fn object_key(group: u8, rest: &[u8]) -> Bytes {
    [&[0, 0, 0, 0, group], rest].concat().into()
}

fn object_note(key: &[u8], record: &Bytes, until: u64) -> Result<(Bytes, Bytes), Corruption> {
    let id = keys::number(key, 0).unwrap_or_default();
    let length = SegmentRecord::decode(key, record)?.length;
    let value = [length.to_be_bytes(), until.to_be_bytes()].concat();
    Ok((object_key(id as u8, &id.to_be_bytes()), value.into()))
}

/// Fails unless the disk of a node's `directory` has this many free bytes.
pub(crate) fn expect_free(directory: &Path, bytes: u64) -> Result {
    let disk = nix::sys::statvfs::statvfs(directory).map_err(Error::local)?;
    if disk.blocks_available().saturating_mul(disk.fragment_size()) < bytes {
        return Err(Error::local(
            "the node's disk has too little free space for a replay: run `heliofs backup verify` \
             on another machine",
        ));
    }
    Ok(())
}

impl Replica {
    /// An empty replica in a new directory below `parent`, which only this user can read.
    pub(crate) fn create(parent: &Path, volume: VolumeId, spare: u64) -> Result<Self> {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::Builder::new()
            .prefix("heliofs-replay-")
            .permissions(std::fs::Permissions::from_mode(0o700))
            .tempdir_in(parent)
            .map_err(|error| Error::Local(format!("cannot create a directory: {error}")))?;
        Ok(Self {
            records: Scratch::create(directory.path())?,
            directory,
            spare,
            volume,
            sums: Sums::default(),
            at: Point::default(),
            verified: Point::default(),
            expected: BTreeMap::new(),
            notes_objects: false,
        })
    }

    /// No estimate can replace this check, because the node and other replays use the disk too.
    fn write(&self, records: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) -> Result {
        if self.spare > 0 {
            expect_free(self.directory.path(), self.spare)?;
        }
        Ok(self.records.write(records)?)
    }

    /// Whether it shares its machine with a node, which is what space is spared for.
    pub(crate) fn is_beside_node(&self) -> bool {
        self.spare > 0
    }

    /// The moment that the records are of.
    pub fn at(&self) -> Point {
        self.at
    }

    /// The records.
    pub fn view(&self) -> &impl View {
        &self.records
    }

    /// Adds records of a checkpoint.
    pub(crate) fn load(&mut self, records: Vec<v1::StoredRecord>) -> Result {
        for record in &records {
            self.sums.add(&record.key, &record.value);
        }
        let records = records.into_iter().map(|it| (it.key, Some(it.value)));
        self.write(records)
    }

    /// Completes the checkpoint of the moment `at`.
    pub(crate) fn loaded(&mut self, at: Point, end: &v1::CopyEnd) -> Result {
        let key = keys::head(self.volume);
        let head = HeadRecord::decode(&key, &end.head)?;
        if end.digest != self.digest() || head.position != at.position {
            return Err(Error::damage(format!(
                "the checkpoint at position {} does not match its digest",
                at.position
            )));
        }
        (self.at, self.verified) = (at, at);
        Ok(self.records.write([(key, Some(end.head.clone()))])?)
    }

    fn digest(&self) -> Bytes {
        Bytes::copy_from_slice(&self.sums.total().to_le_bytes())
    }

    /// Applies the entries of `log` that follow, for as long as `wanted` accepts them. Returns
    /// whether it accepted all.
    pub(crate) fn apply(
        &mut self,
        log: &BackupLog,
        mut wanted: impl FnMut(Point) -> bool,
        observer: &mut impl Observer,
    ) -> Result<bool> {
        let logged = log.digest.iter();
        let logged = logged.filter_map(|it| Some((it.position?.into(), it.digest.clone())));
        self.expected.extend(logged);
        observer.clients(&log.sessions);
        let (mut overlay, mut is_whole) = (Overlay::new(&self.records), true);
        for entry in &log.entries {
            let next = Point {
                position: entry.position.map(Position::from).unwrap_or_default(),
                time: entry.time,
            };
            // Files overlap after a leader change, and a checkpoint can be in the middle of one.
            if next.position <= self.at.position {
                continue;
            }
            if !wanted(next) {
                is_whole = false;
                break;
            }
            let command = entry.command.as_ref();
            let command = command.filter(|_| next.position == self.at.position.next());
            let command =
                command.ok_or_else(|| Error::damage(crate::catalog::lost_after(self.at)))?;
            let time = UnixNanos(entry.time);
            let applied = meta_core::apply(&overlay, Stamp { time }, command)?;
            observer.applying(&overlay, entry, &applied)?;
            overlay.absorb(&applied.changes);
            observer.applied(&overlay, entry)?;
            for change in &applied.changes {
                self.sums.absorb(change);
                if let (true, Some(old), None) = (self.notes_objects, &change.old, &change.new)
                    && Tag::of(&change.key) == Some(Tag::Segment)
                {
                    let (key, note) = object_note(&change.key, old, next.position.seq)?;
                    overlay.insert_fresh(key, note);
                }
            }
            // The stamp of a batch from a mount with a fast clock can lie before earlier ones.
            self.at.time = command.time_after(self.at.time, next.time);
            self.at.position = next.position;
            match self.expected.remove(&next.position) {
                Some(digest) if digest != self.sums.total().to_le_bytes()[..] => {
                    return Err(Error::Damaged {
                        problems: vec![format!(
                            "the replay does not match the digest of {} (position {})",
                            show_time(next.time),
                            next.position
                        )],
                        latest: Some(self.verified),
                    });
                }
                Some(_) => self.verified = self.at,
                None => {}
            }
        }
        let changes = overlay.into_changes().into_iter();
        self.write(changes.map(|it| (it.key, it.new)))?;
        Ok(is_whole)
    }

    /// Calls `see` with each page of the records in a range, until it returns false.
    fn each_page(
        &self,
        (mut from, to): (Bytes, Bytes),
        mut see: impl FnMut(Vec<(Bytes, Bytes)>) -> Result<bool>,
    ) -> Result {
        loop {
            let page = self.records.scan(&from, &to, PAGE)?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            from = keys::after(last);
            if !see(page)? {
                return Ok(());
            }
        }
    }

    /// Notes the objects that the records refer to now, beside those that the replay has freed.
    pub(crate) fn note_live_objects(&self) -> Result {
        let until = self.at.position.seq + 1;
        self.each_page(keys::tag_range(self.volume, Tag::Segment), |page| {
            let notes = page.iter().map(|(key, it)| object_note(key, it, until));
            let notes: Vec<_> = notes.collect::<Result<_, _>>()?;
            let notes = notes.into_iter().map(|(key, note)| (key, Some(note)));
            self.write(notes)?;
            Ok(true)
        })
    }

    /// The noted objects of one of the bucket's 256 directories.
    pub(crate) fn objects(&self, group: u8) -> Result<Vec<Needed>> {
        let number = |bytes: Option<&[u8; 8]>| bytes.map_or(0, |it| u64::from_be_bytes(*it));
        let mut needed = Vec::new();
        self.each_page(keys::prefix_range(&object_key(group, &[])), |page| {
            needed.extend(page.iter().map(|(key, note)| Needed {
                segment: SegmentId(number(key.last_chunk())),
                length: number(note.first_chunk()),
                until: number(note.last_chunk()),
            }));
            Ok(true)
        })?;
        Ok(needed)
    }

    /// The number of files and directories.
    pub fn inodes(&self) -> Result<u64> {
        Ok(query::counters(&self.records, self.volume)?.used_inodes)
    }

    /// What the volume retained at this moment.
    pub fn retention(&self) -> Result<v1::Retention> {
        Ok(query::retention(&self.records, self.volume)?)
    }

    /// Replaces the retention record. No further entry can be verified afterwards.
    pub fn set_retention(&mut self, retention: v1::Retention) -> Result {
        let record = (
            keys::retention(self.volume),
            RetentionRecord(retention).encode(),
        );
        Ok(self.records.write([(record.0, Some(record.1))])?)
    }

    /// Hands the frames that load these records into a cluster to `send`, until it returns false.
    pub fn frames(&self, mut send: impl FnMut(v1::LoadFrame) -> bool) -> Result {
        let head_key = keys::head(self.volume);
        let (mut end, mut sums) = (v1::CopyEnd::default(), Sums::default());
        let (mut frame, mut bytes, mut is_wanted) = (v1::LoadFrame::default(), 0, true);
        self.each_page(keys::volume_range(self.volume), |page| {
            for (key, value) in page {
                if key == head_key {
                    end.head = value;
                    continue;
                }
                sums.add(&key, &value);
                end.records += 1;
                bytes += key.len() + value.len();
                frame.records.push(v1::StoredRecord { key, value });
                if bytes >= FRAME_BYTES {
                    bytes = 0;
                    is_wanted = is_wanted && send(std::mem::take(&mut frame));
                }
            }
            Ok(is_wanted)
        })?;
        end.digest = Bytes::copy_from_slice(&sums.total().to_le_bytes());
        let last = v1::LoadFrame {
            end: Some(end),
            ..v1::LoadFrame::default()
        };
        if is_wanted && send(frame) {
            send(last);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_that_runs_short_of_space_stops_without_reporting_damage_and_frees_its_files() {
        let parent = TempDir::new().unwrap();
        let mut replica = Replica::create(parent.path(), VolumeId(1), 1).unwrap();
        let records = || {
            vec![v1::StoredRecord {
                key: keys::counters(VolumeId(1)),
                value: Bytes::new(),
            }]
        };
        replica.load(records()).unwrap();
        replica.spare = u64::MAX;
        assert!(matches!(replica.load(records()), Err(Error::Local(_))));
        let applied = replica.apply(&BackupLog::default(), |_| true, &mut ());
        assert!(matches!(applied, Err(Error::Local(_))));
        drop(replica);
        assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 0);
    }
}
