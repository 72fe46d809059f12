//! Loads a volume from a copy at one position, in parts, while the source goes on. What was loaded by halves is never served
//! and is loaded anew.

use std::time::Duration;

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{self, MirrorState, local_command::Op, log_item::Item};
use meta_client::{Cluster, ClusterError};
use meta_core::keys::Tag;
use meta_core::limits::core_level_known;
use meta_core::records::{Record, SettingsRecord};
use prost::Message;

use crate::follow::{Failed, Follower};
use crate::sources::epoch_of;
use crate::target::Answered;
use crate::wanted::id_conflict;

/// Bytes of one part: an entry of the log that takes some milliseconds to be applied.
const PART_BYTES: usize = 256 << 10;

/// How long a node of the mirror has to say of which release it is.
const MEMBERS_WITHIN: Duration = Duration::from_secs(2);

fn local(op: Op) -> Item {
    Item::Local(v1::LocalCommand { op: Some(op) })
}

/// Whether this build can apply what comes under these settings.
fn known(settings: Option<&v1::VolumeSettings>) -> Result<(), Failed> {
    let level = settings.map_or(0, |settings| settings.core_level);
    match level > core_level_known() {
        false => Ok(()),
        true => Err(Failed::Upgrade(format!(
            "upgrade this mirror: the source uses feature version {level}, but this build \
             supports up to {}",
            core_level_known()
        ))),
    }
}

impl Follower {
    /// What makes the volume here a mirror of the source's, which is of this cluster and was at `position`.
    pub(crate) fn begin(
        &self,
        mut record: v1::Volume,
        position: Position,
        source_cluster: u32,
    ) -> v1::MirrorLoadBegin {
        record.restrict_to_reading();
        let prefix = match record.mirror {
            Some(mirror) => mirror.prefix,
            None if record.prefix.is_empty() => record.name,
            None => record.prefix,
        };
        v1::MirrorLoadBegin {
            volume: record.id,
            name: self.names.local.clone(),
            storage: record.storage.map(|theirs| match self.found() {
                Some(local) => self.upstream.settings.carried_over(&local, theirs),
                None => theirs,
            }),
            settings: record.settings,
            fence: record.fence,
            block_store: String::new(),
            mirror: Some(v1::MirrorOf {
                source: self.names.url.clone(),
                volume: self.names.source.clone(),
                slot: self.names.slot.clone(),
                prefix,
                source_cluster,
                source_epoch: position.epoch.0,
                ..Default::default()
            }),
        }
    }

    /// Before a load that no operator has asked for: fails unless the source is known to have all
    /// that this mirror has, which may otherwise be the only copy.
    pub(crate) async fn expect_nothing_is_lost(&self, slot: &v1::MirrorSlot) -> Result<(), Failed> {
        let (head, time) = self.head(VolumeId(slot.volume))?;
        let theirs = self.source.get_volume(&self.names.source).await?;
        // The lineage has found that the later epoch begins after this mirror's last entry.
        if epoch_of(&theirs) > head.epoch.0 || self.overrun_at == Some(head) {
            return Ok(());
        }
        let finding = match slot.has_entry(head, time) {
            Some(true) => return Ok(()),
            Some(false) => "it lacks",
            None => {
                let mut log = self
                    .source
                    .follow(&self.names.source, head, false)
                    .committed_at(time);
                match log.next().await {
                    Ok(_) => return Ok(()),
                    Err(ClusterError::Trimmed(_)) => "it cannot tell any more whether it has",
                    Err(error) => return Err(error.into()),
                }
            }
        };
        Err(Failed::other_history(format!(
            "source: {finding} this mirror's changes up to {head}, so they may exist only here; \
             unless it was rolled back, load its history with `heliofs mirror reload`"
        )))
    }

    /// Loads the volume, and says why; returns its id.
    pub(crate) async fn load(&mut self, why: String) -> Result<VolumeId, Failed> {
        self.expect_members_know_loads().await?;
        // Later, the response would wait behind the records on a slow link.
        let source_cluster = self.source.status().await?.cluster_id;
        let mut copy = self.source.copy_volume(&self.names.source).await?;
        let begin = match copy.next().await?.and_then(|frame| frame.begin) {
            Some(begin) => begin,
            None => {
                return Err(Failed::retry(
                    "the copy does not begin with a description of the volume",
                ));
            }
        };
        let mut record = begin.volume.unwrap_or_default();
        record.restrict_to_reading();
        known(record.settings.as_ref())?;
        let volume = VolumeId(record.id);
        self.expect_disk_space(volume)?;
        let position = begin.position.map(Position::from).unwrap_or_default();
        let served = self.found().and_then(|served| served.mirror);
        if served.is_some_and(|mirror| mirror.state() == MirrorState::Following) {
            let (ours, _) = self.head(volume)?;
            if position < ours {
                return Err(Failed::other_history(format!(
                    "the source's copy is at position {position}, but this mirror is already at \
                     {ours}: was the source rolled back? `heliofs mirror reload` loads it anyway"
                )));
            }
        }
        tracing::info!(
            volume = self.names.local, peer = copy.peer(), %position, why,
            "loading a copy of the volume"
        );
        // While the source was asked.
        self.expect_wanted()?;
        let upstream = self.upstream.clone();
        let ids = upstream.sources.lock_ids().await;
        self.expect_room_for(&record)?;
        let first_storage = record.storage.clone().filter(|_| self.found().is_none());
        let description = self.begin(record.clone(), position, source_cluster);
        let begun = Op::MirrorLoadBegin(description.clone());
        let load = match self.target.propose(local(begun)).await? {
            Answered::Load(load) => load,
            Answered::NameTaken(other) => {
                return Err(Failed::Refused(format!(
                    "volume {other} of this cluster is already called `{}`: mirror it under another name \
                     (--mirror-volume {}=NAME)",
                    self.names.local, self.names.source
                )));
            }
            Answered::Refused(why) => return Err(Failed::Refused(why)),
            other => return Err(unexpected(&other)),
        };
        drop(ids);
        self.target.publish_unmirrored(&self.names.local, None);
        self.says.volume = volume.0;
        // Both are stored before the mirror is usable, since either side may stop right after that.
        if let Some(storage) = &first_storage {
            upstream
                .settings
                .set_baseline(volume, Some(storage))
                .await?;
        }
        upstream.exchange(&self.link(), &record).await?;
        self.says.loaded_records = 0;
        self.say(Doing::Loading, format!("from {}: {why}", copy.peer()));
        self.says.load_reason = why;
        let before = self.says.load_bytes;
        let mut part = v1::MirrorLoad {
            volume: volume.0,
            load,
            part: 0,
            records: Vec::new(),
        };
        let mut bytes = 0;
        while let Some(frame) = copy.next().await? {
            self.says.load_bytes = before + copy.received();
            for record in frame.records {
                // A source of an earlier release says at the beginning how the volume was created.
                if Tag::of(&record.key) == Some(Tag::Settings) {
                    let settings = SettingsRecord::decode(&record.key, &record.value);
                    let settings = settings.map_err(|error| Failed::retry(error.to_string()))?;
                    known(Some(&settings.0))?;
                }
                bytes += record.encoded_len();
                part.records.push(record);
                if bytes >= PART_BYTES {
                    self.part(&mut part).await?;
                    bytes = 0;
                }
            }
            let Some(end) = frame.end else { continue };
            if !part.records.is_empty() {
                self.part(&mut part).await?;
            }
            self.secure_inline_data(&description).await?;
            let ended = Op::MirrorLoadEnd(v1::MirrorLoadEnd {
                volume: volume.0,
                load,
                digest: end.digest,
                head: end.head,
            });
            return match self.target.propose(local(ended)).await? {
                Answered::Replayed(position) => {
                    tracing::info!(volume = self.names.local, %position, records = end.records, "loaded");
                    self.loads += 1;
                    Ok(volume)
                }
                Answered::Refused(why) => Err(Failed::retry(why)),
                other => Err(unexpected(&other)),
            };
        }
        Err(Failed::retry("the copy was interrupted"))
    }

    /// Fails if another volume here has the id of `theirs` or this mirror's name. A load would
    /// replace a mirror with the same id, which is right only if the flags have renamed that one.
    pub(crate) fn expect_room_for(&self, theirs: &v1::Volume) -> Result<(), Failed> {
        if let Some(local) = self.found().filter(|it| it.id != theirs.id) {
            return Err(Failed::Refused(format!(
                "source: the volume `{}` of {} has id {} instead of {}: it is not the volume that \
                 was mirrored; mirror it under another name, or replace this mirror with `heliofs \
                 destroy` and then `heliofs mirror reload`",
                self.names.source, self.names.url, theirs.id, local.id
            )));
        }
        let is_renamed = |it: &v1::Volume| {
            let mirror = it.mirror.as_ref();
            mirror.is_some_and(|it| !it.drill && it.volume == self.names.source)
                && it.origin() == theirs.origin()
                && self.upstream.sources.current(&it.name).is_none()
        };
        let mut volumes = self.target.volumes().into_iter();
        let holder =
            volumes.find(|it| it.id == theirs.id && it.name != self.names.local && !is_renamed(it));
        match holder {
            Some(it) => Err(Failed::Refused(id_conflict(
                &self.names.source,
                &it.name,
                it.id,
            ))),
            None => Ok(()),
        }
    }

    /// A node of an earlier release would put the parts of a copy among the records that it serves, and go its own way. One that does
    /// not answer stops by itself when it meets them, unless it is older than that.
    async fn expect_members_know_loads(&self) -> Result<(), Failed> {
        let members = self.target.members();
        if members.len() < 2 {
            return Ok(());
        }
        let options = self.upstream.sources.own_options().clone();
        let own = Cluster::new(members, self.own.clone(), options);
        for (peer, status) in own.status_all_within(MEMBERS_WITHIN).await {
            if status.is_ok_and(|status| !status.seals) {
                return Err(Failed::Upgrade(format!(
                    "upgrade node {peer} of this mirror: it runs an earlier release, which cannot \
                     load a copy while it serves the volume"
                )));
            }
        }
        Ok(())
    }

    /// A full disk would stop all nodes, and with them the other volumes of this cluster.
    fn expect_disk_space(&self, volume: VolumeId) -> Result<(), Failed> {
        if self.target.replay_needs_space(volume) {
            let why = "the volume cannot be loaded until the metadata disks have more free space";
            return Err(Failed::Waiting(why.to_owned()));
        }
        Ok(())
    }

    async fn part(&mut self, part: &mut v1::MirrorLoad) -> Result<(), Failed> {
        self.expect_disk_space(VolumeId(part.volume))?;
        let next = v1::MirrorLoad {
            volume: part.volume,
            load: part.load,
            part: part.part + 1,
            records: Vec::new(),
        };
        let whole = std::mem::replace(part, next);
        let records = whole.records.len() as u64;
        match self.target.propose(local(Op::MirrorLoad(whole))).await? {
            Answered::Done => {}
            // Somebody began another load.
            Answered::Refused(why) => return Err(Failed::retry(why)),
            other => return Err(unexpected(&other)),
        }
        self.says.loaded_records += records;
        self.say_again();
        Ok(())
    }
}

pub(crate) fn unexpected(answer: &Answered) -> Failed {
    Failed::retry(format!("unexpected response {answer:?}"))
}
