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

use super::findings::{ARCHIVED, Findings, Found, Frames, StoppedAt};
use super::{Level, Run};
use crate::progress::{Stage, Unit};
use crate::volume::segments;

/// Times that an object is read before it counts as damaged.
const READS_MAX: usize = 4;

/// Listings in flight.
const LISTS: usize = 4;

/// Requests in flight that ask for one object each.
const LOOKS: usize = 16;

/// Segments that are in memory at once, which take about 50 MB.
const BATCH: usize = 1 << 20;

/// The most listings of one directory for one batch.
const PREFIXES_MAX: usize = 16;

/// The longest prefixes of hexadecimal IDs with which a few listings cover these ascending segments.
/// A range of keys would be more exact, but not every store lists in order.
fn id_prefixes(live: &[v1::Segment]) -> Vec<String> {
    for digits in (1..16_usize).rev() {
        let shift = 64 - 4 * digits;
        let runs = live.chunk_by(|a, b| a.id >> shift == b.id >> shift);
        let prefixes = runs.map(|run| format!("{:0digits$x}", run[0].id >> shift));
        let prefixes: Vec<String> = prefixes.take(PREFIXES_MAX + 1).collect();
        if prefixes.len() <= PREFIXES_MAX {
            return prefixes;
        }
    }
    vec![String::new()]
}

/// Those of `ids` that `bucket` has, in the same order.
async fn among(bucket: &blockstore::Bucket, ids: Vec<u64>) -> Vec<u64> {
    let each = futures::stream::iter(ids).map(|id| async move {
        let found = bucket.get_tail(&SegmentId(id).object_name(), 1).await;
        found.is_ok().then_some(id)
    });
    let found = each.buffered(LOOKS).filter_map(std::future::ready);
    found.collect().await
}

/// The next batch of segments, or of those among them that are in `only`.
async fn next_batch(
    pages: &mut segments::Live<'_>,
    only: Option<&BTreeSet<u64>>,
) -> Result<Vec<v1::Segment>> {
    let mut batch = Vec::new();
    while batch.len() < BATCH
        && let Some(mut page) = pages.next_page().await?
    {
        page.retain(|segment| only.is_none_or(|only| only.contains(&segment.id)));
        batch.append(&mut page);
    }
    Ok(batch)
}

impl Run<'_> {
    /// Checks the objects of all segments, or of those in `only`, one batch after the other.
    pub(super) async fn objects(
        &self,
        only: Option<&BTreeSet<u64>>,
        findings: &mut Findings,
    ) -> Result<()> {
        let mut after = self.resume_after();
        let mut pages = segments::Live::after(self.session, after);
        while findings.stopped_at.is_none() && !pages.has_ended() {
            let mut live = tokio::select! {
                biased;
                () = self.interrupt.wait() => {
                    findings.stopped_at = Some(StoppedAt::Segment(after));
                    break;
                }
                batch = next_batch(&mut pages, only) => batch?,
            };
            let is_only_batch = findings.segments == 0 && pages.has_ended();
            let prefixes = if is_only_batch {
                vec![String::new()]
            } else {
                id_prefixes(&live)
            };
            let last = live.last().map_or(after, |segment| segment.id);
            findings.segments += live.len() as u64;
            findings.bytes += live.iter().map(|segment| segment.length).sum::<u64>();
            self.leave_out_uncopied(&mut live).await?;
            self.exists(&live, &prefixes, after, findings).await?;
            if self.options.level == Level::Data && findings.stopped_at.is_none() {
                let missing: BTreeSet<u64> = findings.damages.iter().map(|it| it.id).collect();
                live.retain(|it| !missing.contains(&it.id) && !findings.dirty.contains(&it.id));
                self.data(&live, after, findings).await?;
            }
            after = last;
        }
        Ok(())
    }

    /// A bucket is not damaged by what has yet to be copied into it, or was never wanted.
    async fn leave_out_uncopied(&self, live: &mut Vec<v1::Segment>) -> Result<()> {
        let Some(source) = self.session.welcome().second.clone() else {
            return Ok(());
        };
        let ids: Vec<_> = live.iter().map(|segment| segment.id).collect();
        let found = match self.session.demand(&ids, true).await {
            // Earlier releases do not tell.
            Err(meta_client::ClientError::Verdict(_)) => return Ok(()),
            found => found?,
        };
        let mut uncopied = found.lacking;
        uncopied.retain(|id| found.quarantined.binary_search(id).is_err());
        if !found.on_demand {
            // After a load, everything counts as lacking until a copier has looked.
            let present = among(self.bucket, uncopied.clone()).await;
            uncopied.retain(|id| present.binary_search(id).is_err());
            uncopied = self.at_source(&source, uncopied).await;
        }
        live.retain(|it| uncopied.binary_search(&it.id).is_err());
        if live.len() < ids.len() {
            let why = match found.on_demand {
                true => "the mirror copies on demand",
                false => "copying has not finished",
            };
            self.progress.note(&format!(
                "note: {why}; objects that only the source has were not checked: {}",
                ids.len() - live.len()
            ));
        }
        Ok(())
    }

    /// Those of `ids` that reads still get from the source bucket. After a failover it may be lost.
    async fn at_source(&self, source: &v1::StorageConfig, ids: Vec<u64>) -> Vec<u64> {
        // A repair from another bucket fetches them.
        if ids.is_empty() || self.second.is_some() {
            return Vec::new();
        }
        let bucket = match segments::bucket(source, self.prefix).await {
            Ok(bucket) => bucket,
            Err(error) => {
                let note = format!("note: cannot read the source bucket: {error}");
                self.progress.note(&note);
                return Vec::new();
            }
        };
        among(&bucket, ids).await
    }

    /// The lengths of those objects of one directory that are among the ascending `live`.
    async fn lengths(
        &self,
        group: u8,
        prefixes: &[String],
        live: &[v1::Segment],
    ) -> Result<BTreeMap<u64, u64>> {
        let mut lengths = BTreeMap::new();
        for prefix in prefixes {
            let mut listing = self.bucket.list_pages(&format!("{group:02x}/{prefix}"));
            while let Some(page) = listing.next().await {
                for (name, length) in page? {
                    if let Some(SegmentId(id)) = segments::parse_name(&name)
                        && live.binary_search_by_key(&id, |it| it.id).is_ok()
                    {
                        lengths.insert(id, length);
                    }
                }
            }
        }
        Ok(lengths)
    }

    /// Every object is listed, with the length that metadata knows. The batch begins after `after`.
    async fn exists(
        &self,
        live: &[v1::Segment],
        prefixes: &[String],
        after: u64,
        findings: &mut Findings,
    ) -> Result<()> {
        let groups: BTreeSet<u8> = live.iter().map(|segment| segment.id as u8).collect();
        let bar = self
            .progress
            .stage("exists", groups.len() as u64, Unit::Items);
        let mut listings = futures::stream::iter(groups)
            .map(|group| async move { (group, self.lengths(group, prefixes, live).await) })
            .buffered(LISTS)
            .boxed();
        loop {
            let next = tokio::select! {
                biased;
                () = self.interrupt.wait() => {
                    findings.stopped_at = Some(StoppedAt::Segment(after));
                    break;
                }
                next = listings.next() => next,
            };
            let Some((group, listed)) = next else {
                break;
            };
            let listed = listed?;
            for segment in live.iter().filter(|segment| segment.id as u8 == group) {
                let what = match listed.get(&segment.id) {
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

    /// Every byte of every object, and the extents that refer to it. `live` is in order of id.
    async fn data(
        &self,
        live: &[v1::Segment],
        mut after: u64,
        findings: &mut Findings,
    ) -> Result<()> {
        let bytes = live.iter().map(|segment| segment.length).sum();
        let bar = self.progress.stage("data", bytes, Unit::Bytes);
        for page in live.chunks(segments::PAGE as usize) {
            self.read_objects(page, after, &*bar, findings).await?;
            if findings.stopped_at.is_none() {
                self.places(after, findings).await?;
            }
            if findings.stopped_at.is_some() {
                break;
            }
            after = page.last().map_or(after, |segment| segment.id);
        }
        Ok(())
    }

    async fn read_objects(
        &self,
        live: &[v1::Segment],
        after: u64,
        bar: &dyn Stage,
        findings: &mut Findings,
    ) -> Result<()> {
        let mut checks = futures::stream::iter(live)
            .map(|segment| async move { (segment, self.object(segment).await) })
            .buffered(self.options.threads.max(1))
            // Without the box, the compiler cannot prove that the operation is `Send`.
            .boxed();
        let mut last = after;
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
            if found.as_ref().err().is_none_or(|what| what == ARCHIVED) {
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
            Err(error) if error.is_archived() => return Ok(Err(ARCHIVED.to_owned())),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listings_of_all_batches_cover_each_object_and_repeat_few() {
        for stride in [1, 37, 1024] {
            // The IDs of a later epoch are far from the others.
            let ids = (0..20_000_u64).map(|it| ((it / 10_500) << 48) + it * stride);
            let all: Vec<_> = ids
                .map(|id| v1::Segment {
                    id,
                    ..Default::default()
                })
                .collect();
            let names: Vec<_> = all
                .iter()
                .map(|it| SegmentId(it.id).object_name())
                .collect();
            let mut listed = 0;
            for (batch, own) in all.chunks(1000).zip(names.chunks(1000)) {
                let prefixes = id_prefixes(batch);
                let is_listed =
                    |name: &&String| prefixes.iter().any(|it| name[3..].starts_with(it.as_str()));
                assert_eq!(own.iter().filter(is_listed).count(), own.len());
                listed += names.iter().filter(is_listed).count();
            }
            assert!(listed < 3 * all.len(), "{stride}: {listed}");
        }
    }
}
