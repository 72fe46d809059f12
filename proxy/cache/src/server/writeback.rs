//! A member's side of writeback: when it takes a segment instead of the bucket, and what it says of those that it holds.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;

use super::spool::{Backlog, Partner};
use super::{Server, Volume};

/// Segments in the spool: bounds the lists that partners ask for, and what metadata nodes keep in memory.
const SEGMENTS_MAX: usize = 8192;

/// How a volume's uploader is doing.
#[derive(Clone, Copy, Default)]
pub(super) struct Uploads {
    /// Until then it takes more segments.
    pub(super) welcome_until: Option<Instant>,
    /// … unless one has been waiting for longer than this.
    pub(super) deadline: Duration,
    /// The last upload failed: partners must not count on it.
    pub(super) is_failing: bool,
    /// … and waiting won't help: its keys are revoked, or the volume has left the bucket.
    pub(super) is_refused: bool,
}

/// Why a member does not take a segment. The mount turns to others, or to the bucket.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotTaken {
    #[error("writeback is off here, or a mount of an earlier release uses the volume")]
    Off,
    #[error("the proxy is stopping")]
    Stopping,
    #[error("the proxy's uploads are overdue")]
    Overdue,
    #[error("the proxy has no free space")]
    Full,
    #[error("these are not the segment's bytes")]
    Unsound,
    #[error("the proxy's disk failed: {0}")]
    Disk(#[from] io::Error),
}

impl Server {
    /// What is on this disk and perhaps not in its bucket.
    pub fn backlog(&self) -> Backlog {
        self.spool.backlog(|_| true)
    }

    /// The part of that whose volumes are not served, so that nobody here uploads it.
    pub fn stranded(&self) -> Backlog {
        let volumes = self.volumes.load();
        let served: Vec<u128> = volumes
            .values()
            .flatten()
            .map(|it| it.bucket_number())
            .collect();
        self.spool.backlog(|bucket| !served.contains(&bucket))
    }

    /// From now on nothing more is taken, and uploaders end when they are done.
    pub fn drain(&self) {
        self.draining.cancel();
    }

    fn uploads_of(&self, volume: &Volume) -> Uploads {
        let uploads = self.uploads.lock();
        uploads
            .get(&volume.bucket_number())
            .copied()
            .unwrap_or_default()
    }

    /// The segments that partners can leave to this member, one a line, in hex.
    pub(super) fn promised(&self, volume: &Volume) -> String {
        if self.uploads_of(volume).is_failing {
            return String::new();
        }
        let held = self.spool.of_bucket(volume.bucket_number()).into_iter();
        held.map(|(segment, _)| format!("{:x}\n", segment.0))
            .collect()
    }

    /// Keeps a whole object until the bucket has it. Blocks on the disk.
    pub(super) fn take_dirty(
        &self,
        volume: &Volume,
        segment: SegmentId,
        object: &Bytes,
        partner: Partner,
    ) -> Result<(), NotTaken> {
        let (uploads, bucket) = (self.uploads_of(volume), volume.bucket_number());
        let (all, bytes) = (self.backlog(), object.len() as u64);
        if uploads
            .welcome_until
            .is_none_or(|until| until < Instant::now())
        {
            return Err(NotTaken::Off);
        }
        if self.spool.backlog(|of| of == bucket).age > uploads.deadline {
            return Err(NotTaken::Overdue);
        }
        if !volume.is_sound(segment, 0, object, bytes) {
            return Err(NotTaken::Unsound);
        }
        if all.segments >= SEGMENTS_MAX || !self.cache.lend(all.bytes, bytes) {
            return Err(NotTaken::Full);
        }
        let is_running = || {
            (!self.draining.is_cancelled())
                .then_some(())
                .ok_or(NotTaken::Stopping)
        };
        is_running()?;
        self.spool.add((bucket, segment), object, partner)?;
        // The uploader may have ended meanwhile.
        is_running()
    }

    /// A dirty segment from this disk, verified; `None`: there is no sound one.
    pub(super) async fn read_dirty(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        segment: SegmentId,
    ) -> io::Result<Option<Bytes>> {
        let name = (volume.bucket_number(), segment);
        if !self.spool.contains(name) {
            return Ok(None);
        }
        let (server, volume) = (Arc::clone(self), Arc::clone(volume));
        let read =
            tokio::task::spawn_blocking(move || match server.spool.read(name)?.map(Bytes::from) {
                Some(object) if !volume.is_sound(segment, 0, &object, object.len() as u64) => {
                    server
                        .spool
                        .set_aside(name, "it fails verification")
                        .map(|()| None)
                }
                sound => Ok(sound),
            });
        read.await?
    }
}
