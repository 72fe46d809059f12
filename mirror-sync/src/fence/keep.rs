//! [`Keeper`]: renews the markers of the volumes that this cluster writes, while this node leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use blockstore::object::register::Version;
use blockstore::object::{Register, Written};
use futures::future::BoxFuture;
use heliofs_proto::clock::BootInstant;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::tick::{TICK, Ticks};
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use super::marker::{Marker, Me, Stored, Verdict};
use super::{TURNS_PER_LEASE, VERSIONED, lease, open_with, prefix, renewal_timeout};
use crate::target::{Standing, Target};

/// How often volumes are looked at that may have got, or lost, a fence store.
const LOOK_EVERY: Duration = TICK;

/// Before the next try after a failure.
const RETRY: Duration = Duration::from_millis(200);

/// Keeps markers; runs beside the node.
pub struct Keeper {
    target: Arc<dyn Target>,
}

/// One volume's.
struct One {
    target: Arc<dyn Target>,
    volume: VolumeId,
    name: String,
    register: Register,
    lease: Duration,
    /// The version that is known to name this cluster.
    version: Option<Version>,
}

impl Keeper {
    /// For the node behind `target`.
    pub fn new(target: Arc<dyn Target>) -> Self {
        Self { target }
    }

    /// Until cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(self.watch(cancel))
    }

    async fn watch(self, cancel: CancellationToken) {
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.target.leads() => {}
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.target.deposed() => {}
                () = self.rule() => {}
            }
        }
    }

    /// Tasks live as long as this future.
    async fn rule(&self) {
        let mut tasks = JoinSet::new();
        let mut running: BTreeMap<VolumeId, (v1::Volume, AbortHandle)> = BTreeMap::new();
        let mut ticks = Ticks::new(LOOK_EVERY);
        loop {
            tokio::select! {
                () = ticks.tick() => {}
                Some(ended) = tasks.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "the task that renews a fence marker failed; restarting it");
                    }
                }
            }
            let wanted: BTreeMap<VolumeId, v1::Volume> = self
                .target
                .fenced()
                .into_iter()
                .map(|volume| (VolumeId(volume.id), volume))
                .collect();
            running.retain(|id, (volume, task)| {
                let same = wanted.get(id).is_some_and(|now| now.fence == volume.fence);
                if !same {
                    task.abort();
                    self.target.stand(*id, None);
                }
                same && !task.is_finished()
            });
            for (id, volume) in wanted {
                if running.contains_key(&id) {
                    continue;
                }
                let Some(cluster) = self.target.cluster_id() else {
                    continue;
                };
                let task = tasks.spawn(keep(Arc::clone(&self.target), volume.clone(), cluster));
                running.insert(id, (volume, task));
            }
        }
    }
}

/// Renews one marker until dropped, or until the volume is another cluster's.
async fn keep(target: Arc<dyn Target>, volume: v1::Volume, cluster: u32) {
    let id = VolumeId(volume.id);
    let fence = volume.fence.clone().unwrap_or_default();
    let register = match open_with(&fence, prefix(&volume), renewal_timeout(&fence)) {
        Ok(register) => register,
        Err(error) => {
            target.stand(
                id,
                Some(Standing::Lapsed(format!("the fence store: {error}"))),
            );
            return tokio::time::sleep(lease(&fence)).await;
        }
    };
    let mut one = One {
        target,
        volume: id,
        name: volume.name.clone(),
        register,
        lease: lease(&fence),
        version: None,
    };
    // What was held before this failed holds on: `until` says how long.
    let mut until: Option<BootInstant> = None;
    let (mut was_slow, mut was_versioned) = (false, false);
    loop {
        let (begun, begun_wall) = (BootInstant::now(), SystemTime::now());
        let renewed = one.turn(cluster).await;
        // A retry that succeeds would otherwise hide how close the volume came to being read-only.
        let is_slow = BootInstant::now() > begun + one.lease / TURNS_PER_LEASE;
        if is_slow && !was_slow {
            tracing::warn!(
                volume = one.name,
                lease = ?one.lease,
                "the fence store is slow to respond; the volume becomes read-only if its lease ends"
            );
        }
        was_slow = is_slow;
        let rest = match renewed {
            Ok(()) => {
                if !was_versioned && one.version.as_ref().is_some_and(Version::is_retained) {
                    was_versioned = true;
                    tracing::warn!(volume = one.name, "{VERSIONED}");
                }
                if until.is_none_or(|until| until < begun) {
                    tracing::info!(
                        volume = one.name,
                        marker = one.register.key(),
                        "the volume is writable: this cluster owns its fence marker"
                    );
                }
                until = Some(begun + one.lease);
                one.target.stand(
                    id,
                    Some(Standing::Held {
                        until: begun + one.lease,
                        until_wall: begun_wall + one.lease,
                    }),
                );
                // The lease counts from the start of the renewal, so a slow one leaves less of it.
                if is_slow {
                    RETRY
                } else {
                    one.lease / TURNS_PER_LEASE
                }
            }
            Err(Missed::Superseded { by, epoch }) => {
                one.superseded(&by, epoch).await;
                RETRY
            }
            Err(Missed::NotMine(why)) => {
                until = None;
                one.lapsed(why);
                RETRY.max(one.lease / TURNS_PER_LEASE)
            }
            Err(Missed::Raced) => RETRY / 4,
            Err(Missed::Unknown(why)) => {
                one.version = None;
                if until.is_none_or(|until| until <= BootInstant::now()) {
                    one.lapsed(format!("the fence store is unreachable: {why}"));
                } else {
                    tracing::warn!(
                        volume = one.name,
                        why,
                        "cannot renew the fence marker; retrying"
                    );
                }
                RETRY
            }
        };
        tokio::time::sleep(rest).await;
    }
}

/// Why a marker was not renewed.
enum Missed {
    Superseded {
        by: String,
        epoch: u32,
    },
    /// As things are it is not ours.
    NotMine(String),
    /// Somebody was faster: look again.
    Raced,
    /// No answer, or an error.
    Unknown(String),
}

impl One {
    /// Reads the marker unless its version is known, and renews it.
    async fn turn(&mut self, cluster: u32) -> Result<(), Missed> {
        let Some((head, _)) = self.target.head(self.volume) else {
            return Err(Missed::NotMine("the volume is not loaded".to_owned()));
        };
        let me = Me {
            volume: self.volume.0,
            cluster,
            epoch: head.epoch.0,
        };
        let version = match self.version.take() {
            Some(version) => version,
            None => self.look(me).await?,
        };
        let marker = Marker::new(me, &self.target.url(), self.lease);
        let written = self.register.write(marker.encode(), Some(&version)).await;
        match written.map_err(|error| Missed::Unknown(error.to_string()))? {
            Written::Done(version) => {
                self.version = Some(version);
                Ok(())
            }
            // Another leader of this cluster, whoever took it over, or a put of ours that we gave up.
            Written::Conflict => Err(Missed::Raced),
        }
    }

    /// The marker's version, if it is ours to renew.
    async fn look(&self, me: Me) -> Result<Version, Missed> {
        let found = self.register.read().await;
        let Some((bytes, version)) = found.map_err(|error| Missed::Unknown(error.to_string()))?
        else {
            return Err(Missed::NotMine(format!(
                "there is no marker `{}` in the fence store: if no other region writes the \
                 volume, recreate it with `heliofs config --fence-store`",
                self.register.key()
            )));
        };
        let marker = match Marker::decode(&bytes).map_err(Missed::NotMine)? {
            Stored::Marker(marker) => marker,
            // Who gave it up has taken the volume over before.
            Stored::GivenUp(last) if last.cluster != me.cluster && last.epoch > me.epoch => {
                return Err(Missed::Superseded {
                    by: last.url,
                    epoch: last.epoch,
                });
            }
            Stored::GivenUp(_) => {
                return Err(Missed::NotMine(format!(
                    "the marker `{}` was released by a `heliofs config --fence-store` that did \
                     not finish changing the fence store; run it again",
                    self.register.key()
                )));
            }
        };
        match marker.judge(me) {
            Verdict::Mine => Ok(version),
            Verdict::Superseded { by, epoch } => Err(Missed::Superseded { by, epoch }),
            Verdict::NotMine(why) => Err(Missed::NotMine(why)),
        }
    }

    fn lapsed(&self, why: String) {
        tracing::warn!(volume = self.name, why, "the volume is read-only");
        self.target.stand(self.volume, Some(Standing::Lapsed(why)));
    }

    /// The volume is another cluster's for good: that is logged, so that it holds without the fence store too.
    async fn superseded(&self, by: &str, epoch: u32) {
        let why = format!(
            "the volume is written at {by} in epoch {epoch}: `heliofs mirror rejoin` makes this \
             cluster its mirror"
        );
        tracing::error!(volume = self.name, why, "superseded");
        self.target.stand(self.volume, Some(Standing::Lost(why)));
        let demote = v1::VolumeDemote {
            volume: self.volume.0,
            successor: by.to_owned(),
            hand_over: false,
            ..v1::VolumeDemote::default()
        };
        let item = Item::Local(v1::LocalCommand {
            op: Some(Op::VolumeDemote(demote)),
        });
        if let Err(error) = self.target.propose(item).await {
            // It stays shut, and is tried again.
            tracing::warn!(volume = self.name, %error, "the demotion is not committed yet");
        }
    }
}
