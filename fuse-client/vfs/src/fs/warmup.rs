//! Applies an action of `heliofs warmup` to the segments of a file. It is not a stable API.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use blockstore::FrameRange;
use blockstore::store::warmup::{Action, Tier};
use futures::future::BoxFuture;
use heliofs_proto::ids::Ino;
use heliofs_proto::inline::ENCRYPTED_SEGMENT;
use heliofs_proto::v1::FsError;
use meta_client::ClientError;

use super::Fs;
use crate::errno::FsResult;

/// Extents per request.
const PAGE_EXTENTS: u32 = 1024;

/// The state of a part of a file after an action.
#[derive(Clone, Copy, Debug)]
pub struct Warmed {
    /// Bytes in segments that the cache lacks. Holes and inline data need no cache.
    pub missing_bytes: u64,
    /// A hash of where the data is stored, which changes when the data is written or moved.
    pub placement: u64,
}

/// Applies `action` to `bytes` of a file. The error is a message for the user.
pub fn apply(
    fs: &Fs,
    ino: u64,
    bytes: Range<u64>,
    action: Action,
    tier: Tier,
) -> BoxFuture<'_, Result<Warmed, String>> {
    Box::pin(async move {
        // Unflushed data has no segment yet, and may bypass the cache when it gets one.
        let written = fs.cx.coherence.inodes.get(ino);
        if let (Action::Fill, Some(inode)) = (action, written) {
            let flushed = fs.flush(&inode).await;
            flushed.map_err(|errno| format!("cannot flush it: {errno}"))?;
        }
        let mut failed: Option<(u64, String)> = None;
        loop {
            let ranges = locate(fs, ino, bytes.clone()).await;
            let ranges = ranges.map_err(|errno| format!("cannot get its extents: {errno}"))?;
            let mut hasher = DefaultHasher::new();
            ranges.hash(&mut hasher);
            let placement = hasher.finish();
            // Another attempt helps only if compaction has moved the data meanwhile.
            let is_retry = match failed {
                Some((before, why)) if before == placement => return Err(why),
                Some(_) => true,
                None => false,
            };
            match fs.store().warm(ranges, action, tier).await {
                Ok(missing_bytes) => {
                    return Ok(Warmed {
                        missing_bytes,
                        placement,
                    });
                }
                Err(error) if is_retry => return Err(error.to_string()),
                Err(error) => failed = Some((placement, error.to_string())),
            }
        }
    })
}

/// What the replica bucket has of a part of a file.
#[derive(Clone, Copy, Debug)]
pub struct Replicated {
    /// Bytes in segments that it lacks.
    pub missing_bytes: u64,
    /// Whether some client copies those.
    pub has_copier: bool,
}

/// Has the segments with `bytes` of a file copied into the replica bucket, unless `only_check` is
/// set. It does not wait for them. The error is a message for the user.
pub fn replicate(
    fs: &Fs,
    ino: u64,
    bytes: Range<u64>,
    only_check: bool,
) -> BoxFuture<'_, Result<Replicated, String>> {
    const NO_REPLICA: &str = "the mounted cluster has no replica bucket; mount a mirror that \
                              `heliofs mirror bucket` has given one";
    Box::pin(async move {
        let session = fs.session();
        if session.welcome().second.is_none() {
            return Err(NO_REPLICA.to_owned());
        }
        let ranges = locate(fs, ino, bytes).await;
        let ranges = ranges.map_err(|errno| format!("cannot get its extents: {errno}"))?;
        let mut segments: Vec<_> = ranges.iter().map(|it| it.segment.0).collect();
        segments.sort_unstable();
        segments.dedup();
        let found = session.demand(&segments, only_check).await;
        let found = found.map_err(|error| match error {
            ClientError::Verdict(FsError::NotSupported) => NO_REPLICA.to_owned(),
            ClientError::Verdict(_) => "upgrade the mirror's metadata nodes first".to_owned(),
            error => error.to_string(),
        })?;
        if !found.quarantined.is_empty() && !only_check {
            return Err(
                "it cannot be copied; `heliofs mirror status --missing` says why".to_owned(),
            );
        }
        let is_missing = |it: &&FrameRange| found.lacking.binary_search(&it.segment.0).is_ok();
        let missing = ranges.iter().filter(is_missing);
        Ok(Replicated {
            missing_bytes: missing.map(|it| u64::from(it.length)).sum(),
            has_copier: found.has_copier,
        })
    })
}

/// The ranges of segments that store `bytes` of a file.
async fn locate(fs: &Fs, ino: u64, mut bytes: Range<u64>) -> FsResult<Vec<FrameRange>> {
    fs.outbox.settled(&[ino]).await?;
    let (session, mut ranges) = (fs.session(), Vec::new());
    while !bytes.is_empty() {
        let length = bytes.end - bytes.start;
        let (page, _) = session
            .get_extents(Ino(ino), bytes.start, length, PAGE_EXTENTS)
            .await?;
        fs.store().note_elsewhere(&page.elsewhere);
        let stored = page
            .extents
            .iter()
            .filter(|it| it.segment != ENCRYPTED_SEGMENT);
        ranges.extend(stored.filter_map(|it| FrameRange::of_extent(it, bytes.clone())));
        bytes.start = page.complete_to;
    }
    Ok(ranges)
}
