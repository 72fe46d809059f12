//! What the log has led to, in memory: one volume, changed by the product's core.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use blockstore::{AgeKey, KeyOpener, StoreError, VolumeKey};
use bytes::Bytes;
use heliofs_proto::ids::{ClusterId, SessionId, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, command::Op};
use meta_core::{Corruption, Stamp, View};
use meta_leader::observer::AppliedItem;
use meta_leader::reads::Answer;
use meta_leader::{Records, clock};
use parking_lot::RwLock;

use crate::variant;

pub(crate) const NAME: &str = "simulated";
pub(crate) const VOLUME: VolumeId = VolumeId(1);

/// Whether the volume of this process has a trash and a quota.
pub(crate) static IS_PRODUCTION: AtomicBool = AtomicBool::new(false);

/// The key of this process's volume, and what the cluster knows of it, if the volume is encrypted.
pub(crate) static ENCRYPTION: OnceLock<(Arc<VolumeKey>, v1::Encryption)> = OnceLock::new();

/// Makes the volume an encrypted one, before any schedule begins.
pub(crate) fn encrypt() -> Result<(), StoreError> {
    let opener = KeyOpener::Age(Arc::new(AgeKey::derive(NAME.as_bytes(), b"volume")));
    let (key, encryption) = VolumeKey::create(&opener)?;
    ENCRYPTION.get_or_init(|| (Arc::new(key), encryption));
    Ok(())
}

/// All nodes have the same.
#[derive(Clone, Default)]
pub(crate) struct Memory(pub(crate) Arc<RwLock<State>>);

#[derive(Default)]
pub(crate) struct State {
    pub(crate) records: BTreeMap<Bytes, Bytes>,
    /// The command of each position.
    pub(crate) changelog: Vec<v1::Command>,
    /// Segments that wait to be deleted.
    pub(crate) dead: BTreeSet<u64>,
    /// When the lease on the fence marker ends. `None`: the volume has no fence store.
    pub(crate) fence_until: Option<std::time::Instant>,
}

impl Memory {
    /// With an empty volume.
    pub(crate) fn new() -> Self {
        let is_production = IS_PRODUCTION.load(Ordering::Relaxed);
        let settings = v1::VolumeSettings {
            trash_days: is_production.into(),
            core_level: meta_core::limits::CORE_LEVEL_MAX,
            ..Default::default()
        };
        let init = Op::VolumeInit(v1::VolumeInit {
            settings: Some(settings),
            root_mode: 0o777,
            ..Default::default()
        });
        let memory = Self::default();
        memory.apply(of_the_system(init));
        if is_production {
            let quota = Op::QuotaSet(v1::QuotaSet {
                kind: v1::QuotaKind::User.into(),
                id: 0,
                bytes_max: Some(1 << 40),
                inodes_max: Some(1 << 30),
            });
            for op in [quota, Op::QuotaStep(v1::QuotaStep::default())] {
                assert_eq!(memory.apply(of_the_system(op)).reply.error, 0);
            }
        }
        memory
    }

    /// Applies a command that a leader has logged.
    pub(crate) fn apply(&self, mut command: v1::Command) -> AppliedItem<'static> {
        let (mut state, time) = (self.0.write(), UnixNanos(clock::now()));
        let hidden = variant::log::logged(&mut command, &mut state);
        let applied = meta_core::apply(&state.records, Stamp { time }, &command);
        let applied = applied.expect("the log can be applied");
        tracing::info!(
            "{} of {}: {:?} {:.700}",
            applied.position,
            command.session as u32,
            applied.reply.error(),
            format!("{:?}", command.op)
        );
        for change in applied.changes {
            match change.new {
                Some(value) => state.records.insert(change.key, value),
                None => state.records.remove(&change.key),
            };
        }
        state.dead.extend(applied.freed.iter().map(|dead| dead.0));
        variant::log::applied(&applied.reply, hidden, &mut state);
        state.changelog.push(command.clone());
        AppliedItem {
            volume: VOLUME,
            session: SessionId(command.session),
            position: applied.position,
            time: applied.time,
            command: Cow::Owned(command),
            reply: applied.reply,
            touched: applied.touched,
        }
    }
}

/// The data that a command commits, by itself or in a batch.
pub(crate) fn file_commits(command: &v1::Command) -> Vec<&v1::FileCommit> {
    match &command.op {
        Some(Op::Commit(commit)) => commit.files.iter().collect(),
        Some(Op::Batch(batch)) => batch
            .changes
            .iter()
            .filter_map(|change| match &change.op {
                Some(v1::change::Op::Commit(file)) => Some(file),
                _ => None,
            })
            .collect(),
        _ => Vec::new(),
    }
}

/// A command without a session.
pub(crate) fn of_the_system(op: Op) -> v1::Command {
    v1::Command {
        volume: VOLUME.0,
        op: Some(op),
        ..Default::default()
    }
}

impl Records for Memory {
    fn read(&self, read: &mut dyn FnMut(&dyn View)) {
        read(&self.0.read().records);
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        Some(ClusterId(1))
    }

    fn volumes(&self) -> Vec<v1::Volume> {
        self.volume(VOLUME).into_iter().collect()
    }

    fn volume(&self, volume: VolumeId) -> Option<v1::Volume> {
        (volume == VOLUME).then(|| v1::Volume {
            id: volume.0,
            name: NAME.to_owned(),
            storage: Some(v1::StorageConfig {
                encryption: ENCRYPTION.get().map(|(_, known)| known.clone()),
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    /// There is one region.
    fn tell_elsewhere(&self, _: VolumeId, _: &mut [(u64, Answer)]) -> Result<(), Corruption> {
        Ok(())
    }
}
