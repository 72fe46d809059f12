//! What proxies and mounts ask and say of dirty segments.

use std::time::Instant;

use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::v1::{self, local_command::Op};
use tonic::{Response, Status};

use super::admin::AdminService;
use super::checks::Answer;
use crate::auth::Grant;

/// Bounds the entry that settles them.
const SETTLED_MAX: usize = 4096;

/// Bounds an answer, which each proxy gets several times a second.
const LISTED_MAX: usize = 1024;

impl AdminService {
    pub(super) async fn dirty_settled(
        &self,
        ask: v1::SettleDirtyRequest,
        grant: &Grant,
    ) -> Answer<v1::DirtySegments> {
        self.ctx.check_lead()?;
        // A reader may be waiting for the response about one segment.
        if ask.segment == 0 && ask.settled.is_empty() {
            self.ctx.catch_up_for_poll().await?;
        } else {
            self.ctx.catch_up().await?;
        }
        let record = self.ctx.seen(&ask.volume, grant)?;
        let (state, volume) = (&self.ctx.state, VolumeId(record.id));
        let mut segments = ask.settled;
        if segments.len() > SETTLED_MAX {
            return Err(Status::invalid_argument("too many segments in one request"));
        }
        // It concerns the whole volume.
        let may_settle = !grant.is_read_only() && grant.directory().is_none();
        if !segments.is_empty() && !may_settle {
            return Err(Status::invalid_argument(
                "this operation requires a token with write access to the whole volume",
            ));
        }
        segments.retain(|segment| state.is_dirty(volume, SegmentId(*segment)));
        if !segments.is_empty() {
            let settled = v1::DirtySettled {
                volume: volume.0,
                segments,
            };
            self.propose_local(Op::DirtySettled(settled)).await?;
        }
        let segments = match ask.segment {
            0 if may_settle => state.dirty_segments(volume, LISTED_MAX),
            one if state.is_dirty(volume, SegmentId(one)) => vec![one],
            _ => Vec::new(),
        };
        let groups = state.objects().borrow().groups_of(volume);
        let welcome = may_settle
            && record.mirror.is_none()
            && groups.iter().any(|group| group.writeback)
            && self.all_mounts_find_dirty(volume);
        Ok(Response::new(v1::DirtySegments {
            segments,
            welcome,
            groups,
        }))
    }

    /// Mounts of earlier releases say nothing of proxies, and read from the bucket alone.
    fn all_mounts_find_dirty(&self, volume: VolumeId) -> bool {
        // Records that can't be read are told by whoever needs them.
        let Ok(Some(sessions)) = self.ctx.hub.volume(volume) else {
            return false;
        };
        let all = sessions.soft().status(volume.0, Instant::now());
        // A new leader knows no host of those that have yet to come back.
        all.iter()
            .all(|it| !it.host.is_empty() && (it.mount_point.is_empty() || it.proxies.is_some()))
    }
}
