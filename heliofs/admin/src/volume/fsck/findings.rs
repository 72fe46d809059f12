//! What a check collects while it runs, and the report that it becomes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1;
use heliofs_sdk::Result;
use meta_client::Session;
use serde::Serialize;

use crate::volume::serialize;

/// Files named per damaged segment.
const FILES_SHOWN: usize = 20;

/// What a check of one volume found.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FsckReport {
    /// The volume's prefix in the bucket, which is the name that it was created with.
    pub volume: String,
    /// Inconsistencies in the metadata, in words.
    pub problems: Vec<String>,
    /// The number of segments to check.
    pub segments: u64,
    /// The size of those segments.
    pub bytes: u64,
    /// The segments that were missing or damaged, including repaired ones.
    pub damages: Vec<Damage>,
    /// The number of segments that were skipped because proxies have not uploaded them yet.
    pub dirty_segments: u64,
    /// The bytes that a repair stored again.
    pub repaired_bytes: u64,
    /// Whether the check was interrupted before its end.
    pub interrupted: bool,
    /// The value for [`from`](super::FsckOptions::from) that resumes an interrupted check. `None`
    /// means that it has to start again.
    #[serde(serialize_with = "serialize::optional_segment")]
    pub stopped_at: Option<SegmentId>,
}

impl FsckReport {
    /// Whether the metadata is inconsistent, or files still refer to a damaged segment.
    pub fn is_damaged(&self) -> bool {
        !self.problems.is_empty() || self.damages.iter().any(|damage| !damage.repaired)
    }
}

/// A missing or damaged segment.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Damage {
    /// Its id.
    #[serde(serialize_with = "serialize::segment")]
    pub segment: SegmentId,
    /// Its key in the bucket.
    pub object: String,
    /// What is wrong with it.
    pub what: String,
    /// The paths of the first 20 affected files.
    pub files: Vec<String>,
    /// The number of affected files.
    pub files_total: u64,
    /// Whether no file is affected any more.
    pub repaired: bool,
}

/// What is wrong with one segment.
pub(super) struct Found {
    pub(super) id: u64,
    pub(super) what: String,
    /// The object is whole again.
    pub(super) healed: bool,
}

/// What is wrong with an object that a lifecycle rule has moved to an archive.
pub(super) const ARCHIVED: &str =
    "the object is archived, and must be restored in the object store";

impl Found {
    /// Its data is not lost, so no repair may discard it.
    pub(super) fn is_archived(&self) -> bool {
        self.what == ARCHIVED
    }
}

/// An object's frames: number and bytes of data, by number.
pub(super) type Frames = Vec<(u32, u32)>;

/// How far an interrupted check came.
#[derive(Clone, Copy)]
pub(super) enum StoppedAt {
    /// The metadata's records were not all compared.
    Records,
    /// Everything up to this segment is checked.
    Segment(u64),
}

/// What a check came to.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) problems: Vec<String>,
    pub(super) segments: u64,
    pub(super) bytes: u64,
    pub(super) damages: Vec<Found>,
    /// Per damaged segment: (inode, extent).
    pub(super) users: BTreeMap<u64, Vec<(u64, v1::Extent)>>,
    /// The frames of the sound objects whose extents have yet to be checked.
    pub(super) frames: HashMap<u64, Frames>,
    /// Where to go on, when it was interrupted.
    pub(super) stopped_at: Option<StoppedAt>,
    pub(super) repaired_bytes: u64,
    /// Segments that proxies have yet to upload.
    pub(super) dirty: BTreeSet<u64>,
}

impl Findings {
    /// Looks up the paths of the affected files. `volume` is the volume's prefix in the bucket.
    pub(super) async fn into_report(self, session: &Session, volume: &str) -> Result<FsckReport> {
        let inos_of = |segment: u64| -> BTreeSet<u64> {
            let users = self.users.get(&segment).into_iter().flatten();
            users.map(|(ino, _)| *ino).collect()
        };
        let shown = self
            .damages
            .iter()
            .flat_map(|it| inos_of(it.id).into_iter().take(FILES_SHOWN));
        let paths = crate::volume::shared::names::paths(session, shown.collect()).await?;
        let mut damages = Vec::new();
        for damage in self.damages {
            let (inos, mut files) = (inos_of(damage.id), Vec::new());
            for ino in inos.iter().take(FILES_SHOWN) {
                let unnamed = || vec![format!("inode {ino}, which has no name")];
                files.extend(paths.get(ino).cloned().unwrap_or_else(unnamed));
            }
            let files_total = (files.len() + inos.len().saturating_sub(FILES_SHOWN)) as u64;
            files.truncate(FILES_SHOWN);
            let segment = SegmentId(damage.id);
            damages.push(Damage {
                segment,
                object: format!("{volume}/{}", segment.object_name()),
                what: damage.what,
                files,
                files_total,
                repaired: inos.is_empty(),
            });
        }
        Ok(FsckReport {
            volume: volume.to_owned(),
            problems: self.problems,
            segments: self.segments,
            bytes: self.bytes,
            damages,
            dirty_segments: self.dirty.len() as u64,
            repaired_bytes: self.repaired_bytes,
            interrupted: self.stopped_at.is_some(),
            stopped_at: match self.stopped_at {
                Some(StoppedAt::Segment(id)) => Some(SegmentId(id)),
                Some(StoppedAt::Records) | None => None,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{json, to_value};

    use super::*;

    #[test]
    fn a_report_serializes_with_the_released_fields() {
        let mut report = FsckReport {
            volume: "photos".to_owned(),
            problems: Vec::new(),
            segments: 2,
            bytes: 9,
            damages: vec![Damage {
                segment: SegmentId(0x1ab),
                object: "photos/ab/00000000000001ab".to_owned(),
                what: "the object is missing".to_owned(),
                files: vec!["/a".to_owned()],
                files_total: 1,
                repaired: false,
            }],
            dirty_segments: 0,
            repaired_bytes: 0,
            interrupted: true,
            stopped_at: Some(SegmentId(0x1ac)),
        };
        assert_eq!(
            to_value(&report).unwrap(),
            json!({
                "volume": "photos", "problems": [], "segments": 2, "bytes": 9,
                "damages": [{
                    "segment": "00000000000001ab", "object": "photos/ab/00000000000001ab",
                    "what": "the object is missing", "files": ["/a"], "files_total": 1,
                    "repaired": false,
                }],
                "dirty_segments": 0, "repaired_bytes": 0, "interrupted": true,
                "stopped_at": "00000000000001ac",
            })
        );
        report.stopped_at = None;
        assert_eq!(
            to_value(&report).unwrap().get("stopped_at"),
            Some(&json!(null))
        );
        assert!(report.is_damaged());
        report.damages[0].repaired = true;
        assert!(!report.is_damaged());
    }
}
