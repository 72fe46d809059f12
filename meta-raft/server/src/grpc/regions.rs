//! The Regions service, through which the clusters of a volume find each other after a promotion.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::regions_server::Regions;
use heliofs_proto::v1::{self, local_command::Op, slot_change::Change};
use tonic::{Request, Response, Status};

use super::admin::{AdminService, done};
use super::checks::{Answer, internal};
use crate::auth::Grant;
use crate::levels::PRODUCTION_SAFETY;
use crate::mirrors::Announced;
use crate::regions;

/// The limit for a URL or token that is stored. It fits fifteen host names of maximum length.
const TEXT_BYTES_MAX: usize = 4096;

/// Mirrors need ids below 2^31. The ids from here up to that are given out one by one.
const SKIPS_END: u32 = (1 << 31) - (1 << 24);

/// A skip takes at most this fraction of the remaining ids, so skips never use them up. The longest
/// one is about 500,000 at first, and 4,000 after 40,000 volumes.
const SKIP_DIVISOR: u32 = 4096;

/// The id of a new volume, if `next` is the lowest that it may have.
fn skip_ids(next: u32, random: u32) -> u32 {
    let longest = SKIPS_END.saturating_sub(next) / SKIP_DIVISOR;
    next + random % (longest + 1)
}

pub(super) fn check_url(url: &str) -> Result<(), Status> {
    let is_printable = url.bytes().all(|byte| byte.is_ascii_graphic());
    if url.is_empty() || url.len() > TEXT_BYTES_MAX || !is_printable {
        return Err(Status::invalid_argument(format!(
            "a region needs a cluster id and a META-URL of at most {TEXT_BYTES_MAX} printable characters"
        )));
    }
    Ok(())
}

fn check_address(address: &v1::RegionAddress) -> Result<(), Status> {
    check_url(if address.cluster_id == 0 {
        ""
    } else {
        &address.url
    })
}

impl AdminService {
    /// Skips a random number of ids before the volume `name` is created, because it keeps its id in
    /// every cluster that mirrors it. A range for each cluster would not do: loading a mirror moves
    /// the counter into the source's range. Ids still only rise, so the token of a destroyed volume
    /// never opens a later one.
    ///
    /// `may_raise`: all nodes have just responded, and no rollback has to stay possible.
    pub(super) async fn separate_volume_ids(
        &self,
        name: &str,
        may_raise: bool,
    ) -> Result<(), Status> {
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        if self.ctx.state.volume_named(name).is_some() {
            return Ok(());
        }
        if self.ctx.state.level() < PRODUCTION_SAFETY
            && (!may_raise
                || self
                    .all_know(PRODUCTION_SAFETY, "random ids")
                    .await
                    .is_err())
        {
            tracing::warn!(
                volume = name,
                "the volume gets a consecutive id, which other clusters may use too, because a node \
                 is down, runs an earlier release or has --keep-core-level"
            );
            return Ok(());
        }
        let floor = skip_ids(self.ctx.state.next_volume_id(), rand::random());
        done(self.propose_local(Op::VolumeIdFloor(floor)).await?)
    }

    async fn seen_by_leader(&self, name: &str, grant: &Grant) -> Result<v1::Volume, Status> {
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        self.ctx.seen(name, grant)
    }

    /// Whether objects of earlier epochs are still to be copied into this region's bucket.
    fn bucket_is_filling(&self, volume: VolumeId) -> Result<bool, Status> {
        let Some(copies) = self.ctx.state.copy_state(volume) else {
            return Ok(false);
        };
        let is_source = !self.ctx.state.is_mirror(volume);
        let oldest = self.ctx.state.pending(volume, 1).map_err(internal)?;
        let epoch = self.ctx.position_of(volume).epoch;
        // A mirror always has recent objects to copy.
        let lacks = oldest
            .first()
            .is_some_and(|(since, _)| is_source || since.epoch < epoch);
        Ok(lacks || copies.walk != 0 && copies.first_walk)
    }

    async fn name_successor(&self, volume: &v1::Volume, successor: &str) -> Result<(), Status> {
        let mirror = volume.mirror.as_ref();
        if successor.is_empty() || !mirror.is_some_and(|it| it.superseded && it.source.is_empty()) {
            return Ok(());
        }
        self.all_know(PRODUCTION_SAFETY, "changes of source")
            .await?;
        let named = Op::VolumeSuccessor(v1::VolumeSuccessor {
            volume: volume.id,
            successor: successor.to_owned(),
        });
        done(self.change(&volume.name, named).await?)
    }

    /// A region that has mirrored this volume, at any depth, accepts writes in `epoch`. `successor`
    /// is its address, if an administrator vouches for it.
    async fn note_promotion(
        &self,
        volume: &v1::Volume,
        epoch: u32,
        successor: Option<&str>,
    ) -> Result<(), Status> {
        let id = VolumeId(volume.id);
        let mut regions = self.ctx.state.regions(id);
        if epoch <= self.ctx.position_of(id).epoch.0 {
            return Ok(());
        }
        if volume
            .mirror
            .as_ref()
            .is_some_and(|it| !it.was_handed_over())
        {
            // Without a record, nodes of earlier releases may be members.
            if regions.revision > 0 && regions.downstream_epoch < epoch {
                regions.downstream_epoch = epoch;
                let put = Op::RegionsPut(v1::RegionsPut {
                    volume: volume.id,
                    record: Some(regions),
                });
                done(self.change(&volume.name, put).await?)?;
                tracing::warn!(
                    volume = volume.name,
                    epoch,
                    "a mirror of this mirror was promoted"
                );
            }
            return Ok(());
        }
        match successor {
            Some(successor) => self.yield_to(volume, successor).await,
            None if volume.fence.is_none() => self.yield_to(volume, "").await,
            // The marker in the fence store decides.
            None => Ok(()),
        }
    }

    /// Makes the volume read-only, because one of its mirrors accepts writes in a later epoch.
    async fn yield_to(&self, volume: &v1::Volume, successor: &str) -> Result<(), Status> {
        if volume.mirror.is_none() {
            let demote = Op::VolumeDemote(v1::VolumeDemote {
                volume: volume.id,
                successor: successor.to_owned(),
                ..Default::default()
            });
            self.change(&volume.name, demote).await?;
            tracing::error!(
                volume = volume.name,
                successor,
                "a mirror was promoted, so the volume is now read-only here; run `heliofs mirror rejoin`"
            );
        }
        // The bucket's marker may have demoted it first.
        self.name_successor(&self.named(&volume.name)?, successor)
            .await
    }
}

#[tonic::async_trait]
impl Regions for AdminService {
    async fn exchange(&self, ask: Request<v1::ExchangeRequest>) -> Answer<v1::ExchangeResponse> {
        let grant = Grant::of(&ask)?;
        let ask = ask.into_inner();
        let volume = self.seen_by_leader(&ask.volume, &grant).await?;
        let id = VolumeId(volume.id);
        let mut slots = self.ctx.state.slots(id);
        slots.retain(|slot| slot.cluster_id != 0);
        if let Some(caller) = ask.caller {
            check_address(&caller)?;
            let announced = Announced {
                url: caller.url,
                by_admin: grant.is_admin(),
                bucket: ask.bucket.filter(|it| it.len() <= TEXT_BYTES_MAX),
                doing: Doing::named(&ask.doing),
                at: std::time::Instant::now(),
            };
            let board = &self.ctx.mirrors;
            board.announce(id, caller.cluster_id, announced, &slots);
            if slots.iter().any(|it| it.cluster_id == caller.cluster_id) {
                self.note_promotion(&volume, ask.downstream_epoch, None)
                    .await?;
            }
        }
        let mirrors = slots.iter().map(|slot| {
            let announced = self.ctx.mirrors.announced(id, slot.cluster_id);
            // The caller presents its token at these addresses. The holder of a replication token
            // must not be able to collect an admin token in this way.
            let trusted = announced.filter(|it| it.by_admin || !grant.is_admin());
            v1::RegionAddress {
                cluster_id: slot.cluster_id,
                url: trusted.map(|it| it.url).unwrap_or_default(),
            }
        });
        let silent = slots.iter().filter(|slot| regions::is_silent(slot));
        Ok(Response::new(v1::ExchangeResponse {
            mirrors: mirrors.collect(),
            silent: silent.map(|slot| slot.cluster_id).collect(),
            promoted: self.ctx.state.regions(id).promoted,
            bucket_filling: self.bucket_is_filling(id)?,
            keepers: regions::keepers(&self.ctx, id),
        }))
    }

    async fn leave(&self, ask: Request<v1::LeaveRequest>) -> Answer<v1::LeaveResponse> {
        let grant = Grant::of(&ask)?;
        let ask = ask.into_inner();
        let volume = self.seen_by_leader(&ask.volume, &grant).await?;
        let id = VolumeId(volume.id);
        let cluster = self.ctx.state.cluster_id().map(|it| it.0);
        if volume.id != ask.volume_id || cluster != Some(ask.source_cluster) {
            return Err(Status::not_found(
                "this is not the volume that the caller mirrored",
            ));
        }
        let Some(successor) = ask.successor else {
            return Err(Status::invalid_argument("no successor was specified"));
        };
        check_address(&successor)?;
        let slots = self.ctx.state.slots(id);
        // Deleting a mirror's slot detaches it: its promotion no longer affects this cluster.
        let is_attached = |cluster: &u32| slots.iter().any(|it| it.cluster_id == *cluster);
        if is_attached(&successor.cluster_id) || ask.via.iter().any(is_attached) {
            // Clients take their tokens to a successor, so a replication token cannot name one.
            let named = grant.is_admin().then_some(successor.url.as_str());
            self.note_promotion(&volume, ask.epoch, named).await?;
        }
        // The successor's own slot stays, because it may still copy objects from this bucket.
        let has_moved = ask.caller_cluster != 0 && ask.caller_cluster != successor.cluster_id;
        if has_moved && self.ctx.state.is_mirror(id) {
            for slot in slots {
                if slot.cluster_id == ask.caller_cluster {
                    let delete = Op::SlotChange(v1::SlotChange {
                        volume: volume.id,
                        name: slot.name,
                        change: Some(Change::Delete(true)),
                    });
                    self.change(&volume.name, delete).await?;
                }
            }
        }
        Ok(Response::new(v1::LeaveResponse {}))
    }

    async fn set_source(
        &self,
        ask: Request<v1::SetSourceRequest>,
    ) -> Answer<v1::SetSourceResponse> {
        let grant = Grant::of(&ask)?;
        let ask = ask.into_inner();
        let volume = self.seen_by_leader(&ask.volume, &grant).await?;
        let source = ask.source.unwrap_or_default();
        let address = source.address.clone().unwrap_or_default();
        check_address(&address)?;
        if ask.token.len() > TEXT_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "the token is longer than {TEXT_BYTES_MAX} bytes"
            )));
        }
        if volume.mirror.is_none() || volume.is_drill() {
            return Err(Status::invalid_argument(format!(
                "volume `{}` accepts writes here or is a drill copy, so it cannot follow a source",
                volume.name
            )));
        }
        if let Err(status) = self.all_know(PRODUCTION_SAFETY, "changes of source").await {
            return Ok(Response::new(v1::SetSourceResponse {
                unsupported: status.message().to_owned(),
            }));
        }
        self.name_successor(&volume, &address.url).await?;
        let put = Op::RegionsPut(v1::RegionsPut {
            volume: volume.id,
            record: Some(v1::VolumeRegions {
                source: Some(source),
                source_nodes: Vec::new(),
                mirror_of: String::new(),
                token: ask.token,
                ..self.ctx.state.regions(VolumeId(volume.id))
            }),
        });
        match self.change(&volume.name, put).await {
            // The follower changed the record at the same moment. The client repeats the call.
            Err(status) if status.code() == tonic::Code::InvalidArgument => {
                return Err(Status::unavailable(status.message()));
            }
            reply => done(reply?)?,
        }
        Ok(Response::new(v1::SetSourceResponse::default()))
    }

    async fn list_placed(
        &self,
        ask: Request<v1::ListPlacedRequest>,
    ) -> Answer<v1::ListPlacedResponse> {
        let grant = Grant::of(&ask)?;
        self.ctx.catch_up().await?;
        let objects = self.objects();
        let visible = objects
            .placed()
            .filter(|(_, placed)| grant.sees(VolumeId(placed.number)));
        let ids = visible.map(|(object, placed)| (object.name.clone(), placed.id));
        Ok(Response::new(v1::ListPlacedResponse { ids: ids.collect() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_million_volumes_get_rising_ids_that_can_be_mirrored() {
        let mut next = 1;
        for number in 0..1_000_000u32 {
            let id = skip_ids(next, number.wrapping_mul(0x9e37_79b9));
            assert!((next..u32::MAX / 2).contains(&id), "{id} after {next}");
            if number == 40_000 {
                assert_eq!(skip_ids(next, 2000), next + 2000);
            }
            next = id + 1;
        }
    }
}
