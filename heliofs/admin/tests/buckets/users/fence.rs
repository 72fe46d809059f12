//! The marker in a fence store: its claim, renewal, takeover and release.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use blockstore::object::Register;
use heliofs_proto::clock::BootInstant;
use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use heliofs_proto::v1;
use mirror_sync::fence::marker::{Me, Stored};
use mirror_sync::fence::{self, How, Keeper, Marker, TakeError};
use mirror_sync::{Answered, Standing, Target, TargetError};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{PREFIX, VOLUME, populate, storage};
use crate::server::Server;
use crate::table::{Failure, Outcome, Row, ensure};

const LEASE: Duration = Duration::from_secs(10);
const URL: &str = "helio://127.0.0.1:7870";
const SOURCE: Me = Me {
    volume: VOLUME.0,
    cluster: 1,
    epoch: 0,
};
const MIRROR: Me = Me {
    volume: VOLUME.0,
    cluster: 2,
    epoch: 1,
};

impl From<TakeError> for Failure {
    fn from(error: TakeError) -> Self {
        match error {
            TakeError::Store(error) => error.into(),
            other => Self::wrong(other),
        }
    }
}

fn row(changes: &'static [&'static str]) -> Row {
    Row {
        view: |_, content| match Marker::decode(content) {
            Ok(Stored::Marker(mut marker) | Stored::GivenUp(mut marker)) => {
                marker.nonce.clear();
                Some(marker.encode())
            }
            Err(_) => Some(content.clone()),
        },
        ..Row::changing(changes)
    }
}

fn store(server: &Server) -> v1::FenceStore {
    v1::FenceStore {
        store: Some(storage(server, "fence")),
        lease_ms: LEASE.as_millis() as u32,
    }
}

fn open(server: &Server) -> Outcome<Register> {
    Ok(fence::open(&store(server), PREFIX)?)
}

async fn unclaimed(server: &Server) -> Outcome {
    populate(server, "fence", &[]).await
}

async fn claim(server: &Server) -> Outcome {
    Ok(fence::claim(&open(server)?, SOURCE, URL, LEASE).await?)
}

async fn claimed(server: &Server) -> Outcome {
    unclaimed(server).await?;
    claim(server).await
}

#[test]
fn a_source_claims_the_marker() {
    row(&["+fence/vol/.heliofs-fence"]).check(unclaimed, claim);
}

#[test]
fn a_mirror_takes_the_marker_over_after_the_lease() {
    row(&["~fence/vol/.heliofs-fence"]).check(claimed, async |server| {
        let register = open(server)?;
        let taken = fence::take_over(&register, MIRROR, URL, LEASE, How::LeaseOut).await?;
        ensure(
            server.changes() == 0 || taken.waited > LEASE,
            "the lease had not ended",
        )?;
        let holder = fence::holder(&register, VOLUME.0).await?;
        ensure(
            holder.is_some_and(|it| it.cluster == MIRROR.cluster),
            "wrong holder",
        )
    });
}

#[test]
fn a_source_releases_the_marker() {
    row(&["~fence/vol/.heliofs-fence"]).check(claimed, async |server| {
        Ok(fence::give_up(&open(server)?, SOURCE).await?)
    });
}

#[test]
fn a_leader_renews_its_lease_in_time_or_says_why_not() {
    row(&[]).check(claimed, async |server| {
        let (standings, mut reported) = mpsc::unbounded_channel();
        let volume = v1::Volume {
            id: VOLUME.0,
            name: PREFIX.to_owned(),
            fence: Some(store(server)),
            ..v1::Volume::default()
        };
        let keeper = Keeper::new(Arc::new(Leader { volume, standings }));
        tokio::spawn(keeper.run(CancellationToken::new()));
        for renewals in 1..=3 {
            let timely = tokio::time::timeout(LEASE, reported.recv()).await;
            let is_late = timely.is_err();
            let standing = match timely {
                Ok(standing) => standing,
                Err(_) => {
                    // The clock of leases does not follow paused time.
                    BootInstant::sleep(LEASE);
                    reported.recv().await
                }
            };
            match standing {
                Some(Standing::Held { .. }) => {
                    ensure(server.changes() >= renewals, "a renewal was not stored")?
                }
                Some(Standing::Lapsed(why)) => return Err(Failure::Error(why)),
                other => return Err(Failure::wrong(format!("{other:?}"))),
            }
            if is_late {
                return Err(Failure::Error(
                    "the lease ended before it was renewed".to_owned(),
                ));
            }
        }
        Ok(())
    });
}

/// The leader of a cluster with one fenced volume and no mirror.
struct Leader {
    volume: v1::Volume,
    standings: mpsc::UnboundedSender<Standing>,
}

#[async_trait]
impl Target for Leader {
    async fn leads(&self) {}

    async fn deposed(&self) {
        std::future::pending().await
    }

    fn cluster_id(&self) -> Option<u32> {
        Some(SOURCE.cluster)
    }

    fn fenced(&self) -> Vec<v1::Volume> {
        vec![self.volume.clone()]
    }

    fn stand(&self, _: VolumeId, standing: Option<Standing>) {
        self.standings.send(standing.unwrap()).unwrap();
    }

    fn url(&self) -> String {
        URL.to_owned()
    }

    fn head(&self, _: VolumeId) -> Option<(Position, UnixNanos)> {
        Some(Default::default())
    }

    async fn propose(&self, _: v1::log_item::Item) -> Result<Answered, TargetError> {
        Ok(Answered::Done)
    }

    fn mirrors(&self) -> Vec<v1::Volume> {
        Vec::new()
    }

    fn members(&self) -> Vec<String> {
        Vec::new()
    }

    fn owns(&self, name: &str) -> bool {
        name == self.volume.name
    }

    fn is_away(&self, _: &str) -> bool {
        false
    }

    fn complete(&self, _: VolumeId) -> Position {
        Position::default()
    }

    fn oldest_in_use(&self, _: VolumeId) -> Position {
        Position::default()
    }

    fn beat(&self, _: VolumeId) -> Option<v1::Beat> {
        None
    }

    fn diverged(&self, _: VolumeId) -> Option<Position> {
        None
    }

    fn replay_limit(&self, _: VolumeId) -> Option<Position> {
        None
    }

    fn publish(&self, _: v1::MirrorStatus) {}
}
