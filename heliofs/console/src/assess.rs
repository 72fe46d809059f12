//! Relates the clusters that a viewer sees to each other. Nothing below this module does I/O.
//!
//! - [`problems`]: what needs attention, with commands
//! - [`exposure`]: what would be lost if a region failed now

pub(crate) mod exposure;
pub(crate) mod problems;

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::v1::{self, MirrorState, TokenKind};
use meta_client::MetaUrl;

use crate::collect::Watch;
use crate::collect::history::History;
use crate::model::{Client, Contents, Observation, Reach, Scope, Volume};
use crate::text;

/// The lag at which the alert `HeliofsMirrorBehind` fires.
pub(crate) const LAG_MAX: Duration = Duration::from_secs(60);

/// How much attention something needs, in ascending order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    #[default]
    Ok,
    Notice,
    /// The console cannot tell. That is never shown as good.
    Unknown,
    Warning,
    Critical,
}

impl Level {
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Notice => "notice",
            Self::Unknown => "unknown",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A command to paste, and when to use it.
#[derive(Clone)]
pub(crate) struct Command {
    pub(crate) purpose: &'static str,
    pub(crate) line: String,
}

impl Command {
    /// `arguments` must be quoted already.
    pub(crate) fn new(purpose: &'static str, arguments: impl std::fmt::Display) -> Self {
        Self {
            purpose,
            line: format!("heliofs {arguments}"),
        }
    }
}

/// Everything that one request may see.
#[derive(Default)]
pub(crate) struct Deployment {
    pub(crate) regions: Vec<Region>,
    pub(crate) hidden: Vec<Hidden>,
}

/// A cluster of the console that the viewer has no valid token for.
pub(crate) struct Hidden {
    pub(crate) name: String,
    pub(crate) why: String,
    /// A token was entered, and it does not work.
    pub(crate) has_token: bool,
}

/// A cluster as the viewer's token sees it.
pub(crate) struct Region {
    /// Its place on the command line.
    pub(crate) index: usize,
    pub(crate) name: String,
    pub(crate) url: MetaUrl,
    pub(crate) seen: Observation,
    /// The source of `seen`.
    pub(crate) watch: Option<Arc<Watch>>,
    /// The console's own watch. Only [`Region::history_of`] may use it.
    pub(crate) recorder: Option<Arc<Watch>>,
}

impl Region {
    pub(crate) fn contents(&self) -> Option<&Contents> {
        self.seen.contents.as_deref()
    }

    pub(crate) fn volumes(&self) -> &[Volume] {
        self.contents().map_or(&[], |it| &it.volumes)
    }

    pub(crate) fn clients(&self) -> &[Client] {
        self.contents().map_or(&[], |it| &it.clients)
    }

    pub(crate) fn clients_of<'a>(
        &'a self,
        volume: &Volume,
    ) -> impl Iterator<Item = &'a Client> + use<'a> {
        let id = volume.id;
        self.clients()
            .iter()
            .filter(move |it| it.status.volume == id)
    }

    pub(crate) fn scope(&self) -> Scope {
        self.contents().map(|it| it.scope).unwrap_or_default()
    }

    /// Whether the token is of one of these kinds. It may be, if the nodes' release does not say.
    pub(crate) fn may_be(&self, kinds: &[TokenKind]) -> bool {
        let caller = self.seen.caller.as_ref();
        caller.is_none_or(|it| kinds.contains(&it.kind()))
    }

    /// Why its data is not current, as the end of a sentence that begins with its name.
    pub(crate) fn outage(&self) -> &'static str {
        match self.seen.reach {
            Reach::Unreachable(_) => "is unreachable",
            Reach::NoLeader(_) if self.seen.nodes.iter().any(|it| it.is_leader) => {
                "has a leader that does not serve requests"
            }
            Reach::NoLeader(_) => "has no leader",
            _ => "is slow to respond",
        }
    }

    /// A sentence about the age of the data of a region that is not live.
    pub(crate) fn data_age(&self) -> String {
        match self.staleness() {
            Some(age) => format!("Its data is {age}."),
            None => "The console has no data from it.".to_owned(),
        }
    }

    /// `as of 2 min ago`, unless the data is current.
    pub(crate) fn staleness(&self) -> Option<String> {
        let contents = self.contents().filter(|_| !self.seen.is_live())?;
        let age = contents.at.elapsed().max(Duration::from_secs(1));
        Some(format!("as of {}", text::elapsed(age)))
    }

    /// The META-URL as a word of a command.
    pub(crate) fn meta(&self) -> String {
        text::quote(&self.url.to_string())
    }

    /// `META/VOLUME` as a word of a command.
    pub(crate) fn meta_of(&self, volume: &Volume) -> String {
        text::quote(&format!("{}/{}", self.url, volume.name))
    }

    /// The path of a volume's page below `section`.
    pub(crate) fn href(&self, section: &str, volume: &Volume) -> String {
        let (region, volume) = (text::encode(&self.name), text::encode(&volume.name));
        format!("/{section}/{region}/{volume}")
    }

    /// Reads the history of one of this region's volumes, which its token may therefore see. The
    /// console's own is preferred, because it also covers the time before the viewer signed in.
    pub(crate) fn history_of<T>(
        &self,
        volume: &Volume,
        read: impl FnOnce(&History) -> T,
    ) -> Option<T> {
        if self.scope().directory {
            return None;
        }
        let is_current = |it: &&Arc<Watch>| it.latest().accepted;
        for watch in self.recorder.iter().filter(is_current).chain(&self.watch) {
            let history = watch.history.lock();
            if history.steps(volume).is_some() {
                return Some(read(&history));
            }
        }
        None
    }

    fn copy_of(&self, volume: &Volume) -> Option<&Volume> {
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
#[derive(Clone, Copy)]
pub(crate) struct Mirror<'a> {
    pub(crate) region: &'a Region,
    pub(crate) volume: &'a Volume,
    pub(crate) of: &'a v1::MirrorOf,
    /// `None` if the viewer does not see that cluster.
    pub(crate) source: Option<&'a Region>,
}

impl Deployment {
    pub(crate) fn volumes(&self) -> impl Iterator<Item = (&Region, &Volume)> {
        let regions = self.regions.iter();
        regions.flat_map(|region| region.volumes().iter().map(move |it| (region, it)))
    }

    pub(crate) fn find(&self, region: &str, volume: &str) -> Option<(&Region, &Volume)> {
        let mut all = self.volumes();
        all.find(|it| it.0.name == region && it.1.name == volume)
    }

    pub(crate) fn mirrors(&self) -> Vec<Mirror<'_>> {
        let all = self.volumes();
        all.filter_map(|(region, it)| self.mirror(region, it))
            .collect()
    }

    pub(crate) fn mirror<'a>(
        &'a self,
        region: &'a Region,
        volume: &'a Volume,
    ) -> Option<Mirror<'a>> {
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
    pub(crate) fn at<'a>(&'a self, url: &str, except: &'a Region) -> Option<&'a Region> {
        let peers = url.parse::<MetaUrl>().ok()?.peers;
        let mut others = self.others(except);
        others.find(|it| peers.iter().any(|peer| it.has_address(peer)))
    }

    /// The same volume in the other regions.
    pub(crate) fn copies<'a>(
        &'a self,
        region: &'a Region,
        volume: &'a Volume,
    ) -> impl Iterator<Item = (&'a Region, &'a Volume)> {
        let others = self.others(region);
        others.filter_map(move |other| Some((other, other.copy_of(volume)?)))
    }

    /// The region that has taken over a volume which `region` still believes to write.
    pub(crate) fn successor<'a>(
        &'a self,
        region: &'a Region,
        volume: &'a Volume,
    ) -> Option<(&'a Region, &'a Volume)> {
        let later = self
            .copies(region, volume)
            .filter(|(_, it)| it.mirror_of.is_none() && it.position.epoch > volume.position.epoch);
        later.max_by_key(|(_, it)| it.position)
    }

    fn others<'a>(&'a self, region: &'a Region) -> impl Iterator<Item = &'a Region> {
        let regions = self.regions.iter();
        regions.filter(move |it| it.index != region.index)
    }
}

impl Mirror<'_> {
    pub(crate) fn source_name(&self) -> String {
        let url = || text::redact(&self.of.source);
        self.source.map_or_else(url, |it| it.name.clone())
    }

    pub(crate) fn source_volume(&self) -> Option<&Volume> {
        self.source?.copy_of(self.volume)
    }

    /// Whether it has a whole copy of the metadata that a promotion would accept.
    pub(crate) fn is_promotable(&self) -> bool {
        match self.of.state() {
            MirrorState::Loading => false,
            MirrorState::Stopped => self.of.followed,
            MirrorState::Following | MirrorState::Unspecified => true,
        }
    }

    /// What replication is doing, in the words of the manual.
    pub(crate) fn state(&self) -> (Level, &'static str) {
        if !self.region.seen.is_live() {
            return (Level::Unknown, "unreachable");
        }
        let Some(status) = &self.volume.replication else {
            return (Level::Unknown, "not visible");
        };
        let is_late = self.volume.lag().is_some_and(|lag| lag > LAG_MAX);
        match status.doing.as_str() {
            _ if self.of.state() == MirrorState::Stopped => (Level::Critical, "stopped"),
            "following" if is_late => (Level::Warning, "behind"),
            "following" => (Level::Ok, "following"),
            "catching-up" => (Level::Warning, "catching up"),
            "starting" => (Level::Warning, "starting"),
            "waiting" => (Level::Warning, "waiting"),
            "loading" => (Level::Warning, "loading"),
            "paused" => (Level::Warning, "paused"),
            "retrying" => (Level::Critical, "retrying"),
            "cut-off" => (Level::Critical, "partitioned"),
            "refused" => (Level::Critical, "rejected"),
            "stopped" => (Level::Critical, "stopped"),
            "upgrade" => (Level::Critical, "needs an upgrade"),
            // A later release may have more states, and none of them is "following".
            _ => (Level::Warning, "not following"),
        }
    }

    /// How many changes it is known to lack.
    pub(crate) fn changes_behind(&self) -> u64 {
        let Some(status) = &self.volume.replication else {
            return 0;
        };
        // The two clusters are polled at different moments, which matters only if the mirror moves.
        let source = self.source_volume().filter(|_| status.doing != "following");
        let applied = self.volume.position.seq;
        let seen = source.map_or(0, |it| it.position.seq.saturating_sub(applied));
        seen.max(status.lag_entries)
    }

    /// The forced promotion, as a dry run.
    pub(crate) fn forced_dry_run(&self) -> String {
        let consent = match self.volume.fence_store {
            Some(_) => "",
            None => " --i-know-the-source-is-dead",
        };
        let mirror = self.region.meta_of(self.volume);
        format!("mirror promote {mirror} --force{consent} --dry-run")
    }
}
