//! Decides which volumes are mirrored, and from which source. It does no I/O.

pub(crate) mod listing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use heliofs_proto::v1;
use meta_client::MetaUrl;

use self::listing::{Listing, Offer};
use crate::supervise::MirrorConfig;

/// A volume of one of the sources that `--mirror-of` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flagged {
    /// The index of the source.
    pub(crate) source: usize,
    /// The volume's name there.
    pub(crate) volume: String,
}

/// What the decision depends on.
pub(crate) struct Facts<'a> {
    pub(crate) cluster: u32,
    /// The addresses of this cluster's nodes.
    pub(crate) members: Vec<String>,
    pub(crate) volumes: Vec<(v1::Volume, v1::VolumeRegions)>,
    pub(crate) sources: Vec<(&'a MirrorConfig, &'a Listing)>,
    pub(crate) has_several_sources: bool,
}

/// Both maps are by a volume's name here.
#[derive(Default)]
pub(crate) struct Wanted {
    /// `None`: the volume follows only the source that is recorded for it.
    pub(crate) followers: BTreeMap<String, Option<Flagged>>,
    /// Why a volume is left out. The empty name stands for the sources' lists.
    pub(crate) problems: BTreeMap<String, String>,
}

/// Why the volume `name` cannot be mirrored beside `holder`.
pub(crate) fn id_conflict(name: &str, holder: &str, id: u32) -> String {
    format!(
        "`{name}` has the same volume id ({id}) as `{holder}`, and a cluster can hold only one of \
         them: mirror it into another cluster with --mirror-volume {name}, or format a new volume \
         at the source, which gets another id, and fill it with `heliofs sync --preserve`"
    )
}

impl Facts<'_> {
    pub(crate) fn decide(&self) -> Wanted {
        let mut wanted = Wanted::default();
        for (source, (config, _)) in self.sources.iter().enumerate() {
            for (volume, local) in config.volumes.iter().cloned() {
                let flagged = Flagged { source, volume };
                wanted.followers.insert(local, Some(flagged));
            }
        }
        self.keep_existing(&mut wanted);
        self.add_offered(&mut wanted);
        self.report_unlisted(&mut wanted);
        for (volume, _) in &self.volumes {
            // A volume that was handed over waits for `mirror rejoin`.
            let rests = |it: &v1::MirrorOf| it.drill || it.was_handed_over() && !it.reload;
            if volume.mirror.as_ref().is_none_or(rests) {
                wanted.followers.remove(&volume.name);
            }
        }
        wanted
    }

    /// The source that a mirror came from, if that is mirrored as a whole. The mirror stays with
    /// it whoever else lists the volume, because only a follower can judge a successor.
    fn home(&self, volume: &v1::Volume, regions: &v1::VolumeRegions) -> Option<usize> {
        let is_mirror = !volume.is_drill() && !volume.is_left_over();
        let mirror = volume.mirror.as_ref().filter(|_| is_mirror)?;
        let at = |url: &str| {
            self.sources.iter().position(|(it, _)| {
                it.volumes.is_empty() && (!self.has_several_sources || it.url == url)
            })
        };
        at(&regions.mirror_of).or_else(|| at(&mirror.source))
    }

    fn keep_existing(&self, wanted: &mut Wanted) {
        for (volume, regions) in &self.volumes {
            let Some(mirror) = &volume.mirror else {
                continue;
            };
            let (name, is_recorded) = (&volume.name, regions.source.is_some());
            let flagged = self.home(volume, regions).and_then(|source| {
                let volume = match self.sources[source].1 {
                    _ if is_recorded => name.clone(),
                    Listing::Listed(all) if all.iter().any(|it| it.name == *name) => name.clone(),
                    Listing::Failed(_) => mirror.volume.clone(),
                    Listing::Listed(_) | Listing::Pending => return None,
                };
                Some(Flagged { source, volume })
            });
            if is_recorded || flagged.is_some() {
                wanted.followers.entry(name.clone()).or_insert(flagged);
            }
        }
    }

    fn add_offered(&self, wanted: &mut Wanted) {
        let mut holders = BTreeMap::new();
        for (source, (config, listing)) in self.sources.iter().enumerate() {
            let Listing::Listed(offers) = listing else {
                continue;
            };
            for offer in offers {
                let (name, url) = (&offer.name, &config.url);
                if self.is_second_hand(offer) || self.is_covered(offer, url, wanted) {
                    continue;
                }
                let mut here = self.volumes.iter().map(|(it, _)| it);
                if wanted.followers.contains_key(name)
                    || here.any(|it| it.name == *name && !offer.is(it) && !it.is_left_over())
                {
                    let why = format!(
                        "`{name}` of {url} has the name of another volume here: give it another \
                         one by adding --mirror-of {url}/{name}=NAME"
                    );
                    wanted.problems.insert(name.clone(), why);
                    continue;
                }
                // The follower checks the id against the volumes that are already here.
                let holder = *holders.entry(offer.id).or_insert(name);
                if holder == name {
                    let volume = name.clone();
                    let flagged = Flagged { source, volume };
                    wanted.followers.insert(name.clone(), Some(flagged));
                } else {
                    let why = id_conflict(name, holder, offer.id);
                    wanted.problems.insert(name.clone(), why);
                }
            }
        }
    }

    /// Whether the offer is a mirror that is not to be mirrored in turn. Several sources usually
    /// mirror each other, and the one that responds first must not become a detour for good.
    fn is_second_hand(&self, offer: &Offer) -> bool {
        // The address also identifies a cluster that was rebuilt and is about to be recovered.
        let is_ours = |url: MetaUrl| url.peers.iter().any(|it| self.members.contains(it));
        offer.mirror.as_ref().is_some_and(|it| {
            self.has_several_sources
                || it.source_cluster == self.cluster
                || it.source.parse().is_ok_and(is_ours)
        })
    }

    /// Whether the offer of the source at `url` is a volume of this cluster, or is provided for.
    fn is_covered(&self, offer: &Offer, url: &str, wanted: &Wanted) -> bool {
        let url_of = |source: usize| self.sources[source].0.url.as_str();
        let mut flagged = wanted.followers.values().flatten();
        if flagged.any(|it| it.volume == offer.name && url_of(it.source) == url) {
            return true;
        }
        let mut copies = self.volumes.iter().filter(|(it, _)| offer.is(it));
        copies.any(|(volume, regions)| {
            let is_own = |it: &v1::MirrorOf| it.was_handed_over() && volume.name != offer.name;
            let home = self.home(volume, regions);
            volume.mirror.as_ref().is_none_or(is_own)
                || wanted.followers.contains_key(&volume.name)
                || home.is_some_and(|it| url_of(it) != url)
        })
    }

    fn report_unlisted(&self, wanted: &mut Wanted) {
        let mut failures = Vec::new();
        for (source, (config, listing)) in self.sources.iter().enumerate() {
            let Listing::Failed(why) = listing else {
                continue;
            };
            // A mirror shows the state of its source. After a promotion the flags still name the
            // former source, which need not exist any more.
            let is_known = self.volumes.iter().any(|(volume, regions)| {
                let former = regions.promoted_from.rsplit_once('/');
                let is_former = former.is_some_and(|(url, _)| url == config.url);
                self.home(volume, regions) == Some(source)
                    || regions.promoted && (is_former || !self.has_several_sources)
            });
            if !is_known {
                failures.push(format!("cannot list the volumes of {}: {why}", config.url));
            }
        }
        if !failures.is_empty() {
            wanted.problems.insert(String::new(), failures.join("; "));
        }
    }
}
