//! The Health service: has the buckets that each volume needs checked.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::lineage;
use heliofs_proto::v1::health_server::Health;
use heliofs_proto::v1::{self, bucket_check::Role};
use tonic::{Request, Response, Status};

use super::admin::AdminService;
use super::checks::Answer;
use crate::auth::Grant;
use crate::backup::Board;
use crate::buckets::{Installed, Wanted};

/// A mount flushes after a second, so data that is this many seconds old suggests failing uploads.
const UNFLUSHED_SUSPECT: u64 = 10;

pub(super) struct HealthService {
    pub(super) admin: AdminService,
    pub(super) backups: Board,
    pub(super) checker: Installed,
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check_buckets(
        &self,
        request: Request<v1::CheckBucketsRequest>,
    ) -> Answer<v1::CheckBucketsResponse> {
        let (grant, ask) = (Grant::of(&request)?, request.into_inner());
        let ctx = &self.admin.ctx;
        ctx.check_lead()?;
        ctx.catch_up().await?;
        let mut volumes = match ask.volume.as_str() {
            "" => ctx.state.volumes(),
            name => vec![ctx.seen(name, &grant)?],
        };
        volumes.retain(|volume| grant.sees(VolumeId(volume.id)));
        let Some(checker) = self.checker.get() else {
            return Err(Status::unimplemented("this node does not check buckets"));
        };
        let mut sessions = ctx.hub.status();
        sessions
            .retain(|it| it.activity.unwrap_or_default().unflushed_seconds >= UNFLUSHED_SUSPECT);
        let stuck: BTreeSet<u32> = sessions.iter().map(|it| it.volume).collect();
        let (age_max, mut each) = (Duration::from_millis(ask.age_max_ms.into()), Vec::new());
        for volume in &volumes {
            for wanted in self.needed(volume, stuck.contains(&volume.id))? {
                each.push(checker.check(wanted, age_max));
            }
        }
        let checks = join_all(each).await;
        Ok(Response::new(v1::CheckBucketsResponse { checks }))
    }
}

impl HealthService {
    fn needed(&self, volume: &v1::Volume, has_stuck_client: bool) -> Result<Vec<Wanted>, Status> {
        let (state, id) = (&self.admin.ctx.state, VolumeId(volume.id));
        let is_needed = |copies| !lineage::is_retired(volume.mirror.as_ref(), &copies);
        let second = state.copy_state(id).is_some_and(is_needed);
        let second = volume.second.clone().filter(|_| second);
        let has_backup = volume.mirror.is_none() && self.admin.retention(id)?.backup.is_some();
        let backup = state.backup(id).store.filter(|_| has_backup);
        let backup_fails = self
            .backups
            .progress(state, id)
            .is_some_and(|it| !it.problem.is_empty());
        let uploads_fail = has_stuck_client || backup_fails && backup.is_none();
        let all = [
            (Role::Own, volume.storage.clone()),
            (Role::Second, second),
            (Role::Backup, backup),
        ];
        let each = all.into_iter().filter_map(|(role, storage)| {
            Some(Wanted {
                storage: storage?,
                volume: volume.clone(),
                role,
                doubts_writes: role == Role::Own && uploads_fail,
            })
        });
        Ok(each.collect())
    }
}
