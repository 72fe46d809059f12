//! A volume that cannot commit delays no other volume's survey.

use std::future::pending;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use heliofs_proto::ids::{NodeId, VolumeId};
use heliofs_proto::v1::{self, command::Op};
use tokio::sync::{mpsc, watch};

use super::{Log, SECOND};
use crate::chores::Chore;
use crate::damage::Damage;
use crate::hub::VolumeSessions;
use crate::leadership::Leadership;
use crate::{Failed, Leader, Node, ProposeError, ReadError};

/// Reports the volume of each proposal, and commits none.
struct Fenced(mpsc::Sender<VolumeId>);

impl Node for Fenced {
    fn propose(&self, volume: VolumeId, _: Op) -> BoxFuture<'_, Result<v1::Reply, ProposeError>> {
        self.0.try_send(volume).unwrap();
        Box::pin(pending())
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

#[tokio::test]
async fn a_fenced_volume_does_not_delay_the_survey_of_another() {
    let (hub, first) = Log::new(meta_core::claims::CORE_LEVEL).lead();
    let second = hub.volume(VolumeId(2)).unwrap().unwrap();
    let (sender, mut proposed) = mpsc::channel(2);
    let driver = tokio::spawn(crate::drivers::survey::run(Arc::new(Leader {
        id: NodeId(1),
        node: Box::new(Fenced(sender)),
        hub,
        leadership: watch::channel(Leadership::Leader { term: 1 }).1,
        damage: Damage::default(),
    })));
    for volume in [first, second] {
        volume.soft().survey.current = Some(v1::OrphanSurvey::default());
        volume.soft().survey.is_outdated = true;
        let next = tokio::time::timeout(60 * SECOND, proposed.recv()).await;
        assert_eq!(next.unwrap(), Some(volume.id));
    }
    driver.abort();
}
