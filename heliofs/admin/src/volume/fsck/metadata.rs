//! Checks the metadata: its records against each other, and extents against their objects' frames.

use std::collections::BTreeSet;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, maintain::Ask, maintained::Answer};
use heliofs_sdk::{Error, Result};
use meta_client::ClientError;

use super::Run;
use super::findings::{Findings, Frames, StoppedAt};
use crate::progress::Unit;
use crate::volume::paths::{self, Place};
use crate::volume::{extents, segments};

/// What is wrong with where an extent says that its bytes lie.
fn misplaced(frames: &Frames, extent: &v1::Extent) -> Option<String> {
    let end = u64::from(extent.frame_offset) + extent.length;
    let at = frames.binary_search_by_key(&extent.frame, |(number, _)| *number);
    let what = match at.map(|at| u64::from(frames[at].1)) {
        Ok(bytes) if end <= bytes => return None,
        Ok(bytes) => format!("which has {bytes} bytes"),
        Err(_) => "which does not exist".to_owned(),
    };
    Some(format!(
        "its bytes {}..{} refer to offset {} in frame {} of segment {:016x}, {what}",
        extent.offset,
        extent.offset + extent.length,
        extent.frame_offset,
        extent.frame,
        extent.segment
    ))
}

impl Run<'_> {
    /// Segments of the files at and below some places.
    pub(super) async fn segments_below(&self, places: &[Place]) -> Result<BTreeSet<u64>> {
        let mut found = BTreeSet::new();
        let mut open: Vec<(u64, FileKind)> = Vec::new();
        for place in places {
            let attr = paths::walk(self.session, &place.inside).await?;
            let attr = attr.ok_or_else(|| Error::no_file(&place.shown))?;
            open.push((attr.ino, attr.kind()));
        }
        while let Some((ino, kind)) = open.pop() {
            match kind {
                FileKind::Directory => {
                    let mut after = 0;
                    loop {
                        let (page, _) = self.session.read_dir(Ino(ino), after, 4096, false).await?;
                        open.extend(page.entries.iter().map(|entry| (entry.ino, entry.kind())));
                        match page.entries.last() {
                            Some(last) if !page.end => after = last.cookie,
                            _ => break,
                        }
                    }
                }
                FileKind::File => {
                    // A file that was removed meanwhile is no damage.
                    if let Ok(extents) = extents::all_extents(self.session, Ino(ino)).await {
                        let stored = extents.iter().filter(|extent| !extent.is_inline());
                        found.extend(stored.map(|extent| extent.segment));
                    }
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// The records of the node that is asked, against each other.
    pub(super) async fn records(&self, findings: &mut Findings) -> Result<()> {
        let bar = self.progress.stage("records", 100, Unit::Items);
        let (mut part, mut parts, mut shown) = (0, 0, 0);
        let mut known = BTreeSet::new();
        let mut is_in_background = false;
        loop {
            let ask = Ask::CheckRecords(v1::CheckRecords { part, parts });
            let answer = tokio::select! {
                biased;
                () = self.interrupt.wait() => {
                    findings.stopped_at = Some(StoppedAt::Records);
                    break;
                }
                answer = self.session.maintain(ask) => answer,
            };
            if is_in_background && matches!(answer, Err(ClientError::Verdict(v1::FsError::Invalid)))
            {
                // A node of an earlier release has become the leader, and checks in parts.
                (part, parts, is_in_background) = (0, 0, false);
                continue;
            }
            let Answer::Records(mut checked) = answer? else {
                return Err(segments::other_answer());
            };
            if checked.parts == 0 && checked.problems.is_empty() {
                // A server of a release before there were parts knows none of the question.
                return Err(Error::new(
                    "the metadata records were not checked: the metadata server runs an earlier release that cannot check them",
                )
                .hint("upgrade the metadata nodes first"));
            }
            // A new leader begins again.
            checked.problems.retain(|it| known.insert(it.clone()));
            findings.problems.extend(checked.problems);
            is_in_background = checked.percent.is_some();
            parts = checked.parts;
            part += 1;
            let by_parts = u64::from(part) * 100 / u64::from(parts).max(1);
            let percent = checked.percent.map_or(by_parts, u64::from).max(shown);
            bar.advance(percent - shown);
            shown = percent;
            if part >= parts {
                break;
            }
        }
        Ok(())
    }

    /// Every extent names bytes that its frame has. Segments never change: that extents come and go meanwhile is no matter.
    /// It covers the objects that were read since the last call, which follow the segment `after`.
    pub(super) async fn places(&self, after: u64, findings: &mut Findings) -> Result<()> {
        let (frames, problems) = (std::mem::take(&mut findings.frames), &mut findings.problems);
        let read: BTreeSet<u64> = frames.keys().copied().collect();
        if read.is_empty() {
            return Ok(());
        }
        let looking = segments::each_extent(self.session, &read, |ino, extent| {
            let wrong = frames
                .get(&extent.segment)
                .and_then(|frames| misplaced(frames, &extent));
            if let Some(wrong) = wrong {
                problems.push(format!("inode {ino}: {wrong}"));
            }
        });
        tokio::select! {
            biased;
            () = self.interrupt.wait() => {
                findings.stopped_at = Some(StoppedAt::Segment(after));
                Ok(())
            }
            looked = looking => looked,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_lie_in_frames_that_are_there() {
        let frames = vec![(4, 100), (20, 70_000)];
        let extent = |frame, frame_offset, length| v1::Extent {
            frame,
            frame_offset,
            length,
            segment: 1,
            ..v1::Extent::default()
        };
        for sound in [
            extent(4, 0, 100),
            extent(4, 99, 1),
            extent(20, 4095, 65_905),
        ] {
            assert_eq!(misplaced(&frames, &sound), None);
        }
        for (wrong, what) in [
            (extent(4, 1, 100), "which has 100 bytes"),
            (extent(5, 0, 1), "which does not exist"),
            (extent(20, u32::MAX, 1), "which has 70000 bytes"),
        ] {
            let said = misplaced(&frames, &wrong).unwrap();
            assert!(said.ends_with(what), "{said}");
        }
    }
}
