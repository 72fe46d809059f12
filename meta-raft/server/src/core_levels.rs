//! Raises volumes to this build's core level, once all nodes and mirrors know it. One that does not would stop at it.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::tick::next_tick;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::limits::core_level_known;
use meta_core::{Corruption, query};
use meta_leader::{Failed, Node};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::raft::admin::RaftAdmin;
use crate::sessions::Context;
use crate::store::State;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The log says at every so many looks whom a volume waits for.
const TELL_EVERY: usize = 600;
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// What a leader has heard; 0 stands for who has not said it.
#[derive(Default)]
pub struct CoreLevels {
    /// Whether this node raises levels, and lets the sources of its mirrors do so.
    raises: bool,
    /// The least of all nodes.
    nodes: AtomicU32,
    /// By volume and slot: when that was made, and what its mirror said.
    mirrors: Mutex<HashMap<(u32, String), (i64, u32)>>,
    /// Held from reading a volume's settings until their change is applied: that replaces all of them.
    pub(crate) settings: tokio::sync::Mutex<()>,
}

impl CoreLevels {
    pub(crate) fn new(raises: bool) -> Self {
        Self {
            raises,
            ..Self::default()
        }
    }

    /// The level that the volume may have, as far as this cluster and its mirrors are concerned.
    pub fn of_all(&self, state: &State, volume: VolumeId) -> u32 {
        let of_mirrors = self.of_mirrors(state, volume).into_iter();
        of_mirrors.fold(self.nodes.load(Ordering::Relaxed), |least, (_, level)| {
            least.min(level)
        })
    }

    /// The volume's mirrors by name, and what they know.
    fn of_mirrors(&self, state: &State, volume: VolumeId) -> Vec<(String, u32)> {
        let mut slots = state.slots(volume);
        // What keeps the objects of a dump says that it has all of the log, and replays none.
        slots.retain(|slot| slot.applied.is_none_or(|applied| applied.seq != u64::MAX));
        let said = self.mirrors.lock();
        let level = |slot: &v1::MirrorSlot| match said.get(&(slot.volume, slot.name.clone())) {
            Some((created, level)) if *created == slot.created => *level,
            _ => 0,
        };
        slots
            .iter()
            .map(|slot| (slot.name.clone(), level(slot)))
            .collect()
    }

    /// The slot's mirror knows this level.
    pub(crate) fn reported(&self, slot: &v1::MirrorSlot, level: u32) {
        let key = (slot.volume, slot.name.clone());
        self.mirrors.lock().insert(key, (slot.created, level));
    }

    /// Asks all nodes; returns the level that a volume without mirrors may have.
    pub(crate) async fn ask_nodes(&self, admin: &RaftAdmin) -> u32 {
        if !self.raises {
            return 0;
        }
        let mut others = admin.members();
        others.retain(|member| member.id.0 != admin.identity.node);
        let answers = others.iter().map(|member| async {
            match tokio::time::timeout(ANSWER_WITHIN, admin.ask(&member.address)).await {
                Ok(Ok(status)) if status.node == member.id.0 => status.core_level_max,
                _ => 0,
            }
        });
        let levels = join_all(answers).await.into_iter();
        let level = levels.fold(core_level_known(), u32::min);
        self.nodes.store(level, Ordering::Relaxed);
        level
    }

    fn forget(&self) {
        self.nodes.store(0, Ordering::Relaxed);
        self.mirrors.lock().clear();
    }
}

/// Until cancelled.
pub(crate) async fn run(ctx: Context, admin: RaftAdmin, cancel: CancellationToken) {
    let looks = async {
        let mut told = HashSet::new();
        // Not at the first ones: mirrors have yet to report.
        for number in (0..TELL_EVERY).cycle().skip(TELL_EVERY - 10) {
            next_tick(LOOK_EVERY).await;
            if ctx.leadership.borrow().leading().is_none() {
                ctx.core_levels.forget();
                continue;
            }
            if let Err(found) = look(&ctx, &admin, number == 0, &mut told).await {
                ctx.damage.report("a volume's settings", &found);
            }
        }
    };
    cancel.run_until_cancelled(looks).await;
}

/// A volume's settings, if it is below this build's level.
fn behind(ctx: &Context, volume: VolumeId) -> Result<Option<v1::VolumeSettings>, Corruption> {
    let settings = ctx
        .state
        .snapshot_view(|view| query::settings(view, volume))?;
    Ok(settings.filter(|settings| settings.core_level < core_level_known()))
}

/// `told` has the promoted volumes that the log has named.
async fn look(
    ctx: &Context,
    admin: &RaftAdmin,
    tells: bool,
    told: &mut HashSet<u32>,
) -> Result<(), Corruption> {
    let mut volumes = Vec::new();
    for volume in ctx.state.volumes() {
        volumes.extend(behind(ctx, VolumeId(volume.id))?.map(|_| volume));
    }
    // For mirrors, too: their sources are told.
    if volumes.is_empty() || ctx.core_levels.ask_nodes(admin).await < core_level_known() {
        return Ok(());
    }
    for volume in volumes.iter().filter(|volume| volume.mirror.is_none()) {
        let mut mirrors = ctx.core_levels.of_mirrors(&ctx.state, VolumeId(volume.id));
        // The former source may still rejoin, and has no slot that tells its release.
        if mirrors.is_empty() && ctx.state.regions(VolumeId(volume.id)).promoted {
            if told.insert(volume.id) || tells {
                tracing::warn!(
                    volume = volume.name,
                    "the promoted volume keeps its old feature version until it has a mirror \
                     again, or `heliofs config --core-level` raises it"
                );
            }
            continue;
        }
        mirrors.retain(|(_, level)| *level < core_level_known());
        if let Some((mirror, _)) = mirrors.first() {
            if tells {
                tracing::warn!(
                    volume = volume.name,
                    mirror,
                    "the volume keeps its old feature version until this mirror is upgraded or \
                     its slot is deleted"
                );
            }
            continue;
        }
        match raise(ctx, volume).await {
            // Its fence store may be away, and not that of the next one.
            Err(Failed::Moved(_)) => {
                tracing::debug!(
                    volume = volume.name,
                    "cannot raise the volume's feature version now"
                )
            }
            Err(Failed::Corrupt(found)) => return Err(found),
            Ok(()) => {}
        }
    }
    Ok(())
}

async fn raise(ctx: &Context, volume: &v1::Volume) -> Result<(), Failed> {
    let (id, to) = (VolumeId(volume.id), core_level_known());
    let _settings = ctx.core_levels.settings.lock().await;
    ctx.linearizable().await?;
    let Some(before) = behind(ctx, id)? else {
        return Ok(());
    };
    let settings = Some(v1::VolumeSettings {
        core_level: to,
        ..before
    });
    let reply = ctx
        .propose(id, Op::SettingsUpdate(v1::SettingsUpdate { settings }))
        .await?;
    let (volume, from) = (&volume.name, before.core_level);
    match reply.error() {
        FsError::None => tracing::info!(
            volume,
            from,
            to,
            "all nodes and mirrors support a newer feature version; the volume now uses it"
        ),
        // It was destroyed or handed over meanwhile.
        error => tracing::debug!(
            volume,
            ?error,
            "the volume's feature version was not raised"
        ),
    }
    Ok(())
}
