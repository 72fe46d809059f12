//! Sessions and background work of a volume whose fence store may forbid commits.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use heliofs_proto::ids::{Ino, NodeId, VolumeId};
use heliofs_proto::v1::{self, command::Op};
use tokio::sync::{mpsc, oneshot, watch};

use super::{Log, SECOND, resume};
use crate::chores::Chore;
use crate::damage::Damage;
use crate::hub::{Hub, VolumeSessions};
use crate::leadership::Leadership;
use crate::{Failed, Leader, Node, ProposeError, ReadError};

/// A node that commits no command.
enum Fenced {
    /// Reports the volume of each proposal, which then waits forever.
    Waiting(mpsc::Sender<VolumeId>),
    /// Rejects proposals, and asks the test for the outcome of each discard.
    Rejecting(mpsc::Sender<oneshot::Sender<Result<(), ProposeError>>>),
}

impl Node for Fenced {
    fn propose(&self, volume: VolumeId, _: Op) -> BoxFuture<'_, Result<v1::Reply, ProposeError>> {
        let Self::Waiting(proposed) = self else {
            return Box::pin(async { Err(ProposeError::Fenced(String::new())) });
        };
        proposed.try_send(volume).unwrap();
        Box::pin(pending())
    }

    fn discard_silence(&self, _: VolumeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        let Self::Rejecting(discards) = self else {
            return Box::pin(pending());
        };
        let (sender, outcome) = oneshot::channel();
        discards.try_send(sender).unwrap();
        Box::pin(async move { outcome.await.unwrap() })
    }

    fn propose_for_session<'a>(
        &'a self,
        _: &'a VolumeSessions,
        _: v1::Command,
    ) -> BoxFuture<'a, Result<v1::Reply, ProposeError>> {
        Box::pin(pending())
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(pending())
    }

    fn peers(&self) -> BoxStream<'static, Vec<String>> {
        Box::pin(futures::stream::pending())
    }

    fn serve<'a>(
        &'a self,
        _: &'a VolumeSessions,
        _: u64,
        _: bool,
        _: Chore,
    ) -> BoxFuture<'a, Result<v1::Response, Failed>> {
        Box::pin(pending())
    }

    fn drivers(&self) -> Vec<BoxFuture<'static, ()>> {
        Vec::new()
    }
}

fn leader(hub: Hub, node: Fenced) -> Arc<Leader> {
    Arc::new(Leader {
        id: NodeId(1),
        node: Box::new(node),
        hub,
        leadership: watch::channel(Leadership::Leader { term: 1 }).1,
        damage: Damage::default(),
    })
}

/// A volume with a fence store, whose sessions have been silent for 20 seconds.
fn silent_sessions() -> Log {
    let (mut log, now) = (Log::new(meta_core::claims::CORE_LEVEL), Instant::now());
    log.volume.fence = Some(v1::FenceStore::default());
    let mut soft = log.elect(now);
    log.tick(&mut soft, now + 20 * SECOND);
    log
}

/// How many terms of 5 seconds it takes to reach a session timeout of 30 seconds.
fn terms_until_expiry(mut log: Log) -> Option<u32> {
    (1..10).find(|_| {
        let (_hub, volume) = log.clone().lead();
        let mut soft = volume.soft();
        let end = soft.began() + 5 * SECOND;
        log.tick(&mut soft, end);
        !soft.expired(end, 30 * SECOND).is_empty()
    })
}

#[test]
fn silence_adds_up_across_leaders_of_a_volume_with_a_fence_store() {
    assert_eq!(terms_until_expiry(silent_sessions()), Some(2));
}

#[test]
fn discarded_silence_restarts_the_timeout_only_once() {
    let mut log = silent_sessions();
    let head = crate::reads::position(&log.records, VolumeId(1));
    log.silence_discarded = head.unwrap().unwrap();
    assert_eq!(terms_until_expiry(log), Some(6));
}

#[test]
fn a_promotion_restarts_the_timeout_only_once() {
    let mut log = silent_sessions();
    log.run(Op::EpochBegin(v1::EpochBegin {
        epoch: 2,
        ..Default::default()
    }));
    assert_eq!(terms_until_expiry(log), Some(6));
}

#[tokio::test]
async fn a_lease_is_renewed_during_a_fence_outage_only_after_the_silence_is_discarded() {
    let log = silent_sessions();
    let session = log.sessions[0];
    let (hub, volume) = log.lead();
    let (sender, mut discards) = mpsc::channel(1);
    let leader = leader(hub, Fenced::Rejecting(sender));
    let _frames = resume(&mut volume.soft(), session, &[], Instant::now());
    leader.log_notes(&volume);
    for outcome in [Err(ProposeError::Unknown), Ok(())] {
        let discard = tokio::time::timeout(60 * SECOND, discards.recv()).await;
        let contact = leader.log_contact(&volume, session);
        assert!(contact.now_or_never().is_none());
        discard.unwrap().unwrap().send(outcome).unwrap();
    }
    let contact = leader.log_contact(&volume, session);
    tokio::time::timeout(60 * SECOND, contact).await.unwrap();
}

#[tokio::test]
async fn a_fenced_volume_does_not_delay_the_survey_of_another() {
    let (hub, first) = Log::new(meta_core::claims::CORE_LEVEL).lead();
    let second = hub.volume(VolumeId(2)).unwrap().unwrap();
    let (sender, mut proposed) = mpsc::channel(2);
    let leader = leader(hub, Fenced::Waiting(sender));
    let driver = tokio::spawn(crate::drivers::survey::run(leader));
    for volume in [first, second] {
        volume.soft().survey.current = Some(v1::OrphanSurvey::default());
        volume.soft().survey.is_outdated = true;
        let next = tokio::time::timeout(60 * SECOND, proposed.recv()).await;
        assert_eq!(next.unwrap(), Some(volume.id));
    }
    driver.abort();
}

#[tokio::test]
async fn a_removal_that_cannot_commit_does_not_stop_that_of_another_volume() {
    let mut log = Log::new(meta_core::claims::CORE_LEVEL);
    let ids = [VolumeId(1), VolumeId(2)];
    for id in ids {
        let removal = meta_core::keys::remove_tree(id, 1, Ino(9));
        log.records.insert(removal, bytes::Bytes::new());
    }
    let (hub, _) = log.lead();
    for id in ids {
        let volume = hub.volume(id).unwrap().unwrap();
        volume.work_wanted.store(true, Ordering::Release);
    }
    let (sender, mut proposed) = mpsc::channel(2);
    let leader = leader(hub, Fenced::Waiting(sender));
    let driver = tokio::spawn(crate::drivers::work::run(leader));
    let mut served = Vec::new();
    for _ in ids {
        let next = tokio::time::timeout(60 * SECOND, proposed.recv()).await;
        served.push(next.unwrap().unwrap());
    }
    served.sort_unstable();
    assert_eq!(served, ids);
    driver.abort();
}
