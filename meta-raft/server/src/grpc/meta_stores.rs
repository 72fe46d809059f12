//! The first meta store of a deployment: hands its objects down to the further ones, and knows which volumes these have.
//!
//! Objects are the first store's, volumes are each store's own. Each side keeps a copy of the other's part, so that mounts of one store
//! go on while another is down.

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, admin_object::Is, inherit_request::Claim, local_command::Op};
use meta_leader::clock::now;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use super::admin::AdminService;
use super::checks::{Answer, no_volume};
use super::status::LEADER;
use crate::auth::Grant;
use crate::raft::admin::{AdminError, unanswered};
use crate::store::objects::{META_STORE, Objects, VOLUME};

/// A store that was away learns of revoked tokens within this time.
const ROUND_EVERY: Duration = Duration::from_secs(3);

/// An operator's call takes up to two rounds, and is given up after 5 s.
pub(super) const WHILE_ASKED: Duration = Duration::from_secs(2);

/// Of a round that nobody waits for.
const ROUND_WITHIN: Duration = Duration::from_secs(10);

/// Set in the numbers of other stores' volumes, and in no volume's id.
const PLACED: u32 = 1 << 31;

/// Response metadata by which a client that locates a volume again tells it from a later namesake.
const NUMBER_KEY: &str = "heliofs-volume-number";

/// What a round over all further stores came to.
#[derive(Default)]
pub(super) struct Round {
    /// Stores that were not reached, and why.
    pub(super) missed: Vec<(String, String)>,
    /// See [`v1::InheritResponse::refused`].
    pub(super) refused: HashMap<String, String>,
    /// Volumes whose names are taken by others, as `store/volume`.
    namesakes: Vec<String>,
}

impl Round {
    pub(super) fn unaware(&self) -> Vec<String> {
        let missed = self.missed.iter();
        missed
            .map(|(name, why)| format!("`{name}` ({why})"))
            .collect()
    }
}

impl AdminService {
    /// Makes rounds while this node leads, until cancelled.
    pub(super) async fn keep_meta_stores(self, cancel: CancellationToken) {
        let rounds = async {
            let mut last = Round::default();
            loop {
                sleep(ROUND_EVERY).await;
                if self.ctx.check_lead().is_err() {
                    continue;
                }
                let round = self.round(ROUND_WITHIN).await;
                for (meta_store, why) in round.missed.iter().filter(|it| !last.missed.contains(it))
                {
                    tracing::warn!(
                        meta_store,
                        why,
                        "a meta store is unreachable and keeps its current tokens and credentials \
                         until it responds"
                    );
                }
                let is_new = |it: &&String| !last.namesakes.contains(it);
                for volume in round.namesakes.iter().filter(is_new) {
                    tracing::warn!(
                        volume,
                        "another volume has this name; this one is only reachable through its own \
                         meta store"
                    );
                }
                last = round;
            }
        };
        cancel.run_until_cancelled(rounds).await;
    }

    /// Tells all further stores the objects, and takes note of their volumes.
    pub(super) async fn round(&self, within: Duration) -> Round {
        // From before the stores answer: a volume that is noted meanwhile is not taken for gone.
        let known = self.objects();
        let told = known.meta_stores().map(async |(name, store)| {
            (name, self.hand_down(name, store, Claim::Keep, within).await)
        });
        let mut round = Round::default();
        for (name, answer) in join_all(told.collect::<Vec<_>>()).await {
            let noted = match answer {
                Ok(answer) => {
                    round.refused.extend(answer.refused);
                    self.note_volumes(&known, name, answer.volumes).await
                }
                Err(status) => Err(status),
            };
            match noted {
                Ok(namesakes) => round.namesakes.extend(namesakes),
                Err(status) => round
                    .missed
                    .push((name.to_owned(), status.message().to_owned())),
            }
        }
        round
    }

    /// Tells one store the objects.
    pub(super) async fn hand_down(
        &self,
        name: &str,
        store: &v1::MetaStore,
        claim: Claim,
        within: Duration,
    ) -> Result<v1::InheritResponse, Status> {
        let (objects, applied) = self.ctx.state.objects_as_of();
        let deployment = v1::Deployment {
            cluster_id: self.ctx.state.cluster_id().map_or(0, |id| id.0),
            term: applied.map_or(0, |applied| applied.leader_id.term),
            index: applied.map_or(0, |applied| applied.index),
        };
        let ask = v1::InheritRequest {
            claim: claim.into(),
            inheritance: Some(objects.inheritance(name, deployment)),
        };
        let mut calls = FuturesUnordered::new();
        for address in &store.addresses {
            calls.push(self.tell_node(address.clone(), store, &ask));
        }
        let mut why = format!("no leader responds at {}", store.addresses.join(", "));
        let first = async {
            while let Some(answer) = calls.next().await {
                match answer {
                    Ok(answer) => return Some(answer),
                    Err(AdminError::Refused(refusal)) => why = refusal,
                    Err(AdminError::NotLeader { .. } | AdminError::Unavailable(_)) => {}
                }
            }
            None
        };
        let answer = timeout(within, first).await.ok().flatten();
        answer.ok_or_else(|| Status::invalid_argument(why))
    }

    /// Calls one of a store's nodes, and then its leader if that is none of the known ones.
    async fn tell_node(
        &self,
        mut address: String,
        store: &v1::MetaStore,
        ask: &v1::InheritRequest,
    ) -> Result<v1::InheritResponse, AdminError> {
        loop {
            let status = match self.raft.client(&address).await?.inherit(ask.clone()).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => status,
            };
            let leader = status.metadata().get(LEADER);
            let leader = leader.and_then(|it| it.to_str().ok());
            match leader.map(str::to_owned) {
                Some(leader)
                    if store.addresses.contains(&address) && !store.addresses.contains(&leader) =>
                {
                    address = leader
                }
                _ => return Err(unanswered(&address, &status)),
            }
        }
    }

    /// A store that was deleted here goes on by itself, with the objects that it has. Whether it was told so.
    pub(super) async fn release(&self, name: &str, store: &v1::MetaStore) -> bool {
        let calls = store.addresses.iter().map(async |address| {
            let ask = v1::DeleteObjectRequest {
                kind: META_STORE.to_owned(),
                name: name.to_owned(),
            };
            let call = async {
                let mut client = self.raft.client(address).await.ok()?;
                client.delete_object(ask).await.ok()
            };
            matches!(timeout(WHILE_ASKED, call).await, Ok(Some(_)))
        });
        join_all(calls.collect::<Vec<_>>()).await.contains(&true)
    }

    /// Has the volumes that are `known` of a store be those that it has. Returns those whose names are taken.
    async fn note_volumes(
        &self,
        known: &Objects,
        store: &str,
        has: Vec<v1::AdminObject>,
    ) -> Result<Vec<String>, Status> {
        let has = Objects::of(&has);
        let mut kept = HashMap::new();
        for (object, placed) in known.placed().collect::<Vec<_>>() {
            if placed.meta_store != store {
                continue;
            }
            if has
                .placed()
                .any(|(it, there)| it.name == object.name && there.id == placed.id)
            {
                kept.insert(&object.name, (object, placed));
            } else {
                let gone = v1::ObjectDelete {
                    kind: VOLUME.to_owned(),
                    name: object.name.clone(),
                };
                self.propose_local(Op::ObjectDelete(gone)).await?;
            }
        }
        let mut namesakes = Vec::new();
        for (v1::AdminObject { name, .. }, there) in has.placed().collect::<Vec<_>>() {
            let elsewhere = known
                .placed()
                .any(|(it, placed)| it.name == *name && placed.meta_store != store);
            if elsewhere || self.ctx.state.volume_named(name).is_some() {
                namesakes.push(format!("{store}/{name}"));
                continue;
            }
            let before = kept.get(name);
            let mut placed = v1::PlacedVolume {
                meta_store: store.to_owned(),
                number: before.map_or_else(|| self.free_number(), |(_, it)| it.number),
                ..there.clone()
            };
            if known.block_store(&placed.block_store).is_none() {
                placed.block_store.clear();
            }
            if before.is_none_or(|(_, it)| **it != placed) {
                let put = v1::ObjectPut {
                    object: Some(v1::AdminObject {
                        name: name.clone(),
                        created: now(),
                        is: Some(Is::Volume(placed)),
                        ..Default::default()
                    }),
                    replaces: before.map_or(0, |(it, _)| it.revision),
                };
                self.propose_local(Op::ObjectPut(put)).await?;
            }
        }
        Ok(namesakes)
    }

    /// A number that no volume has, and no token of a volume that is gone.
    fn free_number(&self) -> u32 {
        let objects = self.objects();
        loop {
            let number = PLACED | rand::random::<u32>();
            if !objects.names_volume(number) {
                return number;
            }
        }
    }

    /// The name of the volume that objects mean by this number, in whichever store it is.
    pub(super) fn name_of(&self, number: u32) -> Result<String, Status> {
        if let Some(own) = self.ctx.state.volume(VolumeId(number)) {
            return Ok(own.name);
        }
        match self.objects().placed().find(|(_, it)| it.number == number) {
            Some((object, _)) => Ok(object.name.clone()),
            None => Err(no_volume(number)),
        }
    }

    /// Without addresses: the volume is here, nowhere, or none of the caller's business.
    pub(super) async fn located(&self, name: &str, grant: &Grant) -> Answer<v1::MetaStore> {
        let look = || {
            let objects = self.objects();
            let (_, placed) = objects
                .placed()
                .find(|(it, placed)| it.name == name && grant.sees(VolumeId(placed.number)))?;
            let store = objects
                .meta_stores()
                .find(|(store, _)| *store == placed.meta_store);
            store.map(|(_, store)| (store.clone(), placed.number))
        };
        // What is known is told without a majority, too: volumes don't move.
        if self.ctx.seen(name, grant).is_err() && look().is_none() {
            self.ctx.catch_up().await?;
        }
        let (store, number) = look().unwrap_or_default();
        let mut response = Response::new(store);
        response.metadata_mut().insert(NUMBER_KEY, number.into());
        Ok(response)
    }
}
