//! Checks the objects in the bucket: that they exist, and that their bytes are intact.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blockstore::Kind;
use blockstore::segment::object::{FrameEntry, check_object};
use futures::StreamExt;
use heliofs_cache::dirty;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::{self, SegmentState};
use heliofs_sdk::{Error, Result};

use super::Run;
use super::findings::{Findings, Found, Frames, StoppedAt};
use crate::progress::Unit;
use crate::volume::segments;

/// Times that an object is read before it counts as damaged.
const READS_MAX: usize = 4;

/// Listings in flight.
const LISTS: usize = 4;

impl Run<'_> {
    /// Every object is listed, with the length that metadata knows.
    pub(super) async fn exists(&self, live: &[v1::Segment], findings: &mut Findings) -> Result<()> {
        let groups: BTreeSet<u8> = live.iter().map(|segment| segment.id as u8).collect();
        let bar = self
            .progress
            .stage("exists", groups.len() as u64, Unit::Items);
        let mut listings = futures::stream::iter(groups)
            .map(|group| async move { (group, self.bucket.list(&format!("{group:02x}")).await) })
            .buffered(LISTS)
            .boxed();
        loop {
            let next = tokio::select! {
                biased;
                () = self.interrupt.wait() => {
                    findings.stopped_at = Some(StoppedAt::Segment(self.resume_after()));
                    break;
                }
                next = listings.next() => next,
            };
            let Some((group, listed)) = next else {
                break;
            };
            let listed: BTreeMap<String, u64> = listed?.into_iter().collect();
            for segment in live.iter().filter(|segment| segment.id as u8 == group) {
                let what = match listed.get(&SegmentId(segment.id).object_name()) {
                    None => "the object is missing".to_owned(),
                    Some(length) if *length != segment.length => {
                        format!(
                            "the object has {length} bytes instead of {}",
                            segment.length
                        )
                    }
                    Some(_) => continue,
                };
                // First: it is in the bucket by the time that it is settled. A listing may be older than the object.
                let said = dirty::ask_for(&self.session.region(), SegmentId(segment.id)).await?;
                if !said.segments.is_empty() {
                    findings.dirty.insert(segment.id);
                } else if !self.is_whole(segment).await? {
                    self.found(segment.id, what, findings).await?;
                }
            }
            bar.advance(1);
        }
        Ok(())
    }

    /// Whether the object is there and ends where it should.
    async fn is_whole(&self, segment: &v1::Segment) -> Result<bool> {
        let name = SegmentId(segment.id).object_name();
        let end = segment.length.saturating_sub(1)..segment.length + 1;
        match self.bucket.get_range(&name, end).await {
            Ok(end) => Ok(end.len() == 1),
            Err(error) if error.kind() == Kind::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Something is wrong, unless the segment was freed meanwhile.
    async fn found(&self, id: u64, what: String, findings: &mut Findings) -> Result<()> {
        if segments::states(self.session, &[id]).await? == [SegmentState::Live] {
            findings.damages.push(Found {
                id,
                what,
                healed: false,
            });
        }
        Ok(())
    }

    /// Every byte of every object. `live` is in order of id.
    pub(super) async fn data(&self, live: &[v1::Segment], findings: &mut Findings) -> Result<()> {
        let bytes = live.iter().map(|segment| segment.length).sum();
        let bar = self.progress.stage("data", bytes, Unit::Bytes);
        let mut checks = futures::stream::iter(live)
            .map(|segment| async move { (segment, self.object(segment).await) })
            .buffered(self.options.threads.max(1))
            // Without the box, the compiler cannot prove that the operation is `Send`.
            .boxed();
        let mut last = self.resume_after();
        loop {
            let next = tokio::select! {
                biased;
                () = self.interrupt.wait() => {
                    findings.stopped_at = Some(StoppedAt::Segment(last));
                    break;
                }
                next = checks.next() => next,
            };
            let Some((segment, outcome)) = next else {
                break;
            };
            let outcome = outcome.map_err(|error: Error| {
                error.hint(format!(
                    "to skip what was already checked, resume with --from {last:016x}"
                ))
            });
            match outcome? {
                Ok(frames) => {
                    findings.frames.insert(segment.id, frames);
                }
                Err(what) => self.found(segment.id, what, findings).await?,
            }
            last = segment.id;
            bar.advance(segment.length);
            if let Some(wait) = (segment.length * 1000).checked_div(self.options.bytes_per_second) {
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(wait)) => {}
                    () = self.interrupt.wait() => {
                        findings.stopped_at = Some(StoppedAt::Segment(last));
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// The frames of an object, or what is wrong with it, every time that it is read.
    async fn object(&self, segment: &v1::Segment) -> Result<Result<Frames, String>> {
        let mut found = Err("it was not read".to_owned());
        // What a connection damaged is no damage of the object.
        for _ in 0..READS_MAX {
            found = self.object_once(segment).await?;
            if found.is_ok() {
                break;
            }
        }
        Ok(found)
    }

    async fn object_once(&self, segment: &v1::Segment) -> Result<Result<Frames, String>> {
        let id = SegmentId(segment.id);
        let object = match self.bucket.get(&id.object_name()).await {
            Ok(object) => object,
            Err(error) if error.kind() == Kind::NotFound => {
                return Ok(Err("the object is missing".to_owned()));
            }
            Err(error) => return Err(error.into()),
        };
        let (volume, checksum) = (self.session.volume_id(), segment.checksum);
        let checked = tokio::task::spawn_blocking(move || {
            let frames = check_object(&object, volume, id).map_err(|fault| fault.to_string())?;
            let found = crc32fast::hash(&object);
            if found != checksum {
                return Err(format!("checksum is {found:08x}, should be {checksum:08x}"));
            }
            let frame = |entry: &FrameEntry| (entry.frame.0, entry.decoded_bytes);
            Ok(frames.iter().map(frame).collect())
        });
        checked.await.map_err(Error::new)
    }
}
