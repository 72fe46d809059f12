//! Relates the clusters that an observer sees to each other, without I/O or a clock.

use std::time::Duration;

use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{self, MirrorState, TokenKind};
use meta_client::MetaUrl;

use crate::health::Level;
use crate::health::model::{BackupState, Client, Contents, Observation, Reach, Scope, Volume};
use crate::health::text;

/// The lag at which the alert `HeliofsMirrorBehind` fires.
pub const LAG_MAX: Duration = Duration::from_secs(60);

/// Stands for the name of the only cluster that a command looks at.
pub(super) const UNNAMED: &str = "this cluster";

/// Everything that one observer may see. `X` is what the observer keeps with each region.
#[derive(Default)]
pub struct Deployment<X = ()> {
    pub regions: Vec<Region<X>>,
    pub hidden: Vec<Hidden>,
}

/// A cluster of the console that the viewer has no valid token for.
pub struct Hidden {
    pub name: String,
    pub why: String,
    /// A token was entered, and it does not work.
    pub has_token: bool,
}

/// A cluster as the viewer's token sees it.
pub struct Region<X = ()> {
    /// Its place on the command line.
    pub index: usize,
    pub name: String,
    pub url: MetaUrl,
    pub seen: Observation,
    pub attached: X,
}

impl<X> Region<X> {
    /// Its name at the start of a sentence.
    pub(super) fn subject(&self) -> &str {
        if self.name == UNNAMED {
            "This cluster"
        } else {
            &self.name
        }
    }

    pub fn contents(&self) -> Option<&Contents> {
        self.seen.contents.as_deref()
    }

    pub fn volumes(&self) -> &[Volume] {
        self.contents().map_or(&[], |it| &it.volumes)
    }

    pub fn clients(&self) -> &[Client] {
        self.contents().map_or(&[], |it| &it.clients)
    }

    pub fn clients_of<'a>(
        &'a self,
        volume: &Volume,
    ) -> impl Iterator<Item = &'a Client> + use<'a, X> {
        let id = volume.id;
        self.clients()
            .iter()
            .filter(move |it| it.status.volume == id)
    }

    pub fn scope(&self) -> Scope {
        self.contents().map(|it| it.scope).unwrap_or_default()
    }

    /// Whether the token is of one of these kinds. It may be, if the nodes' release does not say.
    pub fn may_be(&self, kinds: &[TokenKind]) -> bool {
        let caller = self.seen.caller.as_ref();
        caller.is_none_or(|it| kinds.contains(&it.kind()))
    }

    /// Why its data is not current, as the end of a sentence that begins with its name.
    pub fn outage(&self) -> &'static str {
        match self.seen.reach {
            Reach::Unreachable(_) => "is unreachable",
            Reach::NoLeader(_) if self.seen.nodes.iter().any(|it| it.is_leader) => {
                "has a leader that does not serve requests"
            }
            Reach::NoLeader(_) => "has no leader",
            Reach::Rejected(_) => "rejects the token",
            _ => "is slow to respond",
        }
    }

    /// A sentence about the age of the data of a region that is not live.
    pub fn data_age(&self) -> String {
        match self.staleness() {
            Some(age) => format!("Its data is {age}."),
            None => "Nothing is known about its volumes.".to_owned(),
        }
    }

    /// `as of 2 min ago`, unless the data is current.
    pub fn staleness(&self) -> Option<String> {
        self.contents().filter(|_| !self.seen.is_live())?;
        let age = self.seen.age.max(Duration::from_secs(1));
        Some(format!("as of {}", text::elapsed(age)))
    }

    /// The META-URL as a word of a command.
    pub fn meta(&self) -> String {
        text::quote(&self.url.to_string())
    }

    /// `META/VOLUME` as a word of a command.
    pub fn meta_of(&self, volume: &Volume) -> String {
        text::quote(&format!("{}/{}", self.url, volume.name))
    }

    pub fn copy_of(&self, volume: &Volume) -> Option<&Volume> {
        let is_drill = |it: &Volume| it.mirror_of.as_ref().is_some_and(|of| of.drill);
        let mut all = self.volumes().iter();
        all.find(|it| it.is_same(volume) && !is_drill(it))
    }

    fn has_address(&self, address: &String) -> bool {
        let mut nodes = self.seen.nodes.iter();
        self.url.peers.contains(address) || nodes.any(|it| it.address == *address)
    }
}

/// A volume that follows a source.
pub struct Mirror<'a, X = ()> {
    pub region: &'a Region<X>,
    pub volume: &'a Volume,
    pub of: &'a v1::MirrorOf,
    /// `None` if the viewer does not see that cluster.
    pub source: Option<&'a Region<X>>,
}

impl<X> Deployment<X> {
    /// The visible regions alone, so that the rules need not be generic.
    pub(super) fn detached(&self) -> Deployment {
        let regions = self.regions.iter().map(|it| Region {
            index: it.index,
            name: it.name.clone(),
            url: it.url.clone(),
            seen: it.seen.clone(),
            attached: (),
        });
        Deployment {
            regions: regions.collect(),
            hidden: Vec::new(),
        }
    }

    /// What could not be read about the volumes, as a sentence without its full stop.
    pub fn not_checked(&self) -> Option<&'static str> {
        let written = || self.volumes().filter(|(_, it)| it.mirror_of.is_none());
        let lacks_quotas = written().any(|(_, it)| !it.extras.has_quotas);
        let lacks_backups =
            written().any(|(_, it)| matches!(it.extras.backup, BackupState::Unknown(_)));
        match (lacks_quotas, lacks_backups) {
            (false, false) => None,
            (true, false) => Some("Quotas were not checked"),
            (false, true) => Some("Backups were not checked"),
            (true, true) => Some("Quotas and backups were not checked"),
        }
    }

    pub fn volumes(&self) -> impl Iterator<Item = (&Region<X>, &Volume)> {
        let regions = self.regions.iter();
        regions.flat_map(|region| region.volumes().iter().map(move |it| (region, it)))
    }

    pub fn find(&self, region: &str, volume: &str) -> Option<(&Region<X>, &Volume)> {
        let mut all = self.volumes();
        all.find(|it| it.0.name == region && it.1.name == volume)
    }

    pub fn mirrors(&self) -> Vec<Mirror<'_, X>> {
        let all = self.volumes();
        all.filter_map(|(region, it)| self.mirror(region, it))
            .collect()
    }

    pub fn mirror<'a>(
        &'a self,
        region: &'a Region<X>,
        volume: &'a Volume,
    ) -> Option<Mirror<'a, X>> {
        let of = volume.follows()?;
        let others = || self.others(region);
        // A mirror may reach its source through a tunnel, under an address that nobody else uses.
        let by_id = || {
            let id = Some(of.source_cluster).filter(|id| *id != 0)?;
            others().find(|it| it.contents().is_some_and(|it| it.cluster_id == id))
        };
        let by_slot = || {
            let id = region.contents()?.cluster_id;
            let has_slot = |it: &Volume| it.slots.iter().any(|slot| slot.cluster_id == id);
            others().find(|it| it.copy_of(volume).is_some_and(has_slot))
        };
        let source = self.at(&of.source, region).or_else(by_id).or_else(by_slot);
        Some(Mirror {
            region,
            volume,
            of,
            source,
        })
    }

    /// The region other than `except` that a META-URL leads to.
    pub fn at<'a>(&'a self, url: &str, except: &'a Region<X>) -> Option<&'a Region<X>> {
        let peers = url.parse::<MetaUrl>().ok()?.peers;
        let mut others = self.others(except);
        others.find(|it| peers.iter().any(|peer| it.has_address(peer)))
    }

    /// The same volume in the other regions.
    pub fn copies<'a>(
        &'a self,
        region: &'a Region<X>,
        volume: &'a Volume,
    ) -> impl Iterator<Item = (&'a Region<X>, &'a Volume)> {
        let others = self.others(region);
        others.filter_map(move |other| Some((other, other.copy_of(volume)?)))
    }

    /// The region that has taken over a volume which `region` still believes to write.
    pub fn successor<'a>(
        &'a self,
        region: &'a Region<X>,
        volume: &'a Volume,
    ) -> Option<(&'a Region<X>, &'a Volume)> {
        let later = self
            .copies(region, volume)
            .filter(|(_, it)| it.mirror_of.is_none() && it.position.epoch > volume.position.epoch);
        later.max_by_key(|(_, it)| it.position)
    }

    fn others<'a>(&'a self, region: &'a Region<X>) -> impl Iterator<Item = &'a Region<X>> {
        let regions = self.regions.iter();
        regions.filter(move |it| it.index != region.index)
    }
}

impl<X> Clone for Mirror<'_, X> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<X> Copy for Mirror<'_, X> {}

impl<X> Mirror<'_, X> {
    pub fn source_name(&self) -> String {
        let url = || text::redact(&self.of.source);
        self.source.map_or_else(url, |it| it.name.clone())
    }

    pub fn source_volume(&self) -> Option<&Volume> {
        self.source?.copy_of(self.volume)
    }

    /// Whether it has a whole copy of the metadata that a promotion would accept.
    pub fn is_promotable(&self) -> bool {
        match self.of.state() {
            MirrorState::Loading => false,
            MirrorState::Stopped => self.of.followed,
            MirrorState::Following | MirrorState::Unspecified => true,
        }
    }

    /// What replication is doing, in the words of the manual.
    pub fn state(&self) -> (Level, &'static str) {
        if !self.region.seen.is_live() {
            return (Level::Unknown, "unreachable");
        }
        let Some(status) = &self.volume.replication else {
            return (Level::Unknown, "not visible");
        };
        let is_late = self.volume.lag().is_some_and(|lag| lag > LAG_MAX)
            || status
                .upstream
                .as_ref()
                .is_some_and(|it| !it.doing.is_empty());
        match status.doing() {
            _ if self.of.state() == MirrorState::Stopped => (Level::Critical, "stopped"),
            Doing::Following if is_late => (Level::Warning, "behind"),
            Doing::Following => (Level::Ok, "following"),
            Doing::CatchingUp => (Level::Warning, "catching up"),
            Doing::Starting => (Level::Warning, "starting"),
            Doing::Waiting => (Level::Warning, "waiting"),
            Doing::Loading => (Level::Warning, "loading"),
            Doing::Paused => (Level::Warning, "paused"),
            Doing::Retrying => (Level::Critical, "retrying"),
            Doing::CutOff => (Level::Critical, "partitioned"),
            Doing::Refused => (Level::Critical, "rejected"),
            Doing::Stopped => (Level::Critical, "stopped"),
            Doing::Upgrade => (Level::Critical, "needs an upgrade"),
            // A later release may have more states, and none of them is "following".
            _ => (Level::Warning, "not following"),
        }
    }

    /// How many changes it is known to lack.
    pub fn changes_behind(&self) -> u64 {
        let Some(status) = &self.volume.replication else {
            return 0;
        };
        // The two clusters are polled at different moments, which matters only if the mirror moves.
        let source = self
            .source_volume()
            .filter(|_| status.doing() != Doing::Following);
        let applied = self.volume.position.seq;
        let seen = source.map_or(0, |it| it.position.seq.saturating_sub(applied));
        seen.max(status.lag_entries)
    }

    /// The forced promotion, as a dry run.
    pub fn forced_dry_run(&self) -> String {
        let consent = match self.volume.fence_store {
            Some(_) => "",
            None => " --i-know-the-source-is-dead",
        };
        let mirror = self.region.meta_of(self.volume);
        format!("mirror promote {mirror} --force{consent} --dry-run")
    }
}
