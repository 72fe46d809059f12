//! Rejects a source and a destination of which one contains the other.
//!
//! Addresses cannot prove that two places differ: a bucket has several host names, and a volume has
//! several mounts and gateways. Before a sync deletes, it therefore takes a few objects of each end
//! and searches the complete listing of the other end for them. If a directory has them, they may
//! be an earlier copy, and a probe that is written to the destination decides.
//!
//! No probe reveals a mirror or a volume's own bucket, so each end is also asked what it shows and
//! stores, and [`verdict`] decides.

mod location;
mod prefixes;
mod survey;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use blockstore::object::PlainObject;
use heliofs_sdk::internal::While;
use heliofs_sdk::internal::units::random_hex;
use heliofs_sdk::{Error, Result};
use heliofs_vfs::fs::location::{Location, origin};

use self::location::locate;
pub(super) use self::survey::Unreadable;
use self::survey::{Survey, Surveyor};
use self::verdict::{Facts, Hazard, Owner, View};
use super::files::Identity;
use super::filter::Filters;
use super::place::{Place, Role};
use super::{Options, Rules};

/// The prefix of a probe's name.
pub(super) const PROBE: &str = ".heliofs-probe.";

/// How often both ends are searched if other programs keep deleting the samples.
const SEARCHES_MAX: usize = 3;

pub(super) struct Ends<'a> {
    pub(super) source: &'a Place,
    pub(super) destination: &'a Place,
}

/// What the checks leave for the job to observe with each object.
#[derive(Debug, Default)]
pub(super) struct Cautions {
    /// A symbolic link at the destination may lead to the source's file through another client.
    pub(super) distrusts_links: bool,
    /// The roots of volumes that are mounted below the destination, with a slash at the end.
    pub(super) mount_roots: Vec<String>,
    /// The mounts below the source, by their relative paths.
    pub(super) source_mounts: BTreeMap<PathBuf, Identity>,
    /// The relative paths of the directories that the checks could not list at one of the ends.
    pub(super) unlisted: BTreeSet<PathBuf>,
}

impl Cautions {
    /// Fails if the source had a mount at `path`, and has something else or nothing there `now`.
    pub(super) fn check_mount(&self, path: &Path, now: Option<Identity>) -> io::Result<()> {
        if self
            .source_mounts
            .get(path)
            .is_some_and(|it| Some(*it) != now)
        {
            let why = format!("{} in SRC was unmounted during the sync", path.display());
            return Err(io::Error::other(why));
        }
        Ok(())
    }
}

impl Ends<'_> {
    /// Fails if an overlap shows without a listing or a probe.
    pub(super) async fn check_addresses(&self, options: &Options, filters: &Filters) -> Result<()> {
        let Self {
            source,
            destination,
        } = *self;
        let facts = match (source.volume(), destination.volume()) {
            (None, None) => {
                let (a, b) = (source.base(), destination.base());
                let is_nested = a.starts_with(&b) || b.starts_with(&a);
                if is_nested && source.server() == destination.server() {
                    return Err(self.overlap());
                }
                return Ok(());
            }
            (Some(_), Some(_)) => self.ask(false).await?,
            (Some(volume), None) | (None, Some(volume)) => {
                let (welcome, mut facts) = (volume.welcome(), <[Facts; 2]>::default());
                for (end, place) in facts.iter_mut().zip([source, destination]) {
                    if place.volume().is_some() {
                        let mut location = Location::default();
                        origin(&welcome).clone_into(&mut location.origin);
                        end.views.push(View::Volume(location));
                    } else {
                        end.prefixes =
                            Box::pin(prefixes::of_volume(place, &welcome, filters)).await?;
                    }
                }
                facts
            }
        };
        self.judge(&facts, &options.rules)
    }

    /// Asks the source and the destination what they show.
    async fn ask(&self, is_single: bool) -> Result<[Facts; 2]> {
        let mut facts = <[Facts; 2]>::default();
        for (end, place) in facts.iter_mut().zip([self.source, self.destination]) {
            end.views.push(Box::pin(locate(place, is_single)).await?);
        }
        Ok(facts)
    }

    fn judge(&self, [source, destination]: &[Facts; 2], rules: &Rules) -> Result<()> {
        verdict::decide(source, destination, rules).map_err(|hazard| self.explain(&hazard))
    }

    fn cautions(
        &self,
        [source, destination]: &[Facts; 2],
        [in_source, in_destination]: [&Survey; 2],
    ) -> Cautions {
        let local = self.destination.tree();
        let local = local.filter(|it| it.files().volume().is_none());
        // A local link can lead into any mount.
        let reach = local.map_or(&destination.views[0], |_| &View::Unknown(None));
        let root = |path: &PathBuf| {
            let key = path.strip_prefix(local?.root()).ok()?.display();
            let is_root = local?.at(path.clone()).is_mount_root();
            is_root.then(|| format!("{key}/"))
        };
        let relative = |place: &Place, path: &Path| {
            let path = place
                .tree()
                .and_then(|it| path.strip_prefix(it.root()).ok());
            path.expect("a walk of this tree found it").to_owned()
        };
        let mounts = in_source.mounts.iter();
        let unlisted = [(self.source, in_source), (self.destination, in_destination)]
            .into_iter()
            .flat_map(|(place, survey)| survey.unlisted.iter().map(move |it| relative(place, it)));
        Cautions {
            distrusts_links: source.views.iter().any(|it| it.may_share_volume(reach)),
            mount_roots: in_destination.mounts.keys().filter_map(root).collect(),
            source_mounts: mounts
                .map(|(path, it)| (relative(self.source, path), *it))
                .collect(),
            unlisted: unlisted.collect(),
        }
    }

    /// Fails if the sync would delete without proof: a listing is incomplete or out of order, the
    /// trees overlap under different addresses, or the objects belong to a volume.
    pub(super) async fn check_trees(
        &self,
        options: &Options,
        filters: &Filters,
        unreadable: Unreadable,
    ) -> Result<Cautions> {
        let rules = &options.rules;
        if options.dry_run || !(rules.delete_src || rules.delete_dst) {
            return Ok(Cautions::default());
        }
        let surveyor = Surveyor {
            filters,
            unreadable,
        };
        for _ in 0..SEARCHES_MAX {
            if let Some(cautions) = Box::pin(self.search(rules, &surveyor)).await? {
                return Ok(cautions);
            }
        }
        let why = "files disappear too quickly to prove that SRC and DST are different places";
        Err(Error::new(why).hint("pause the program that deletes them, or exclude its files"))
    }

    /// Returns `None` if the search has proved nothing, because the samples of an end are gone.
    async fn search(&self, rules: &Rules, surveyor: &Surveyor<'_>) -> Result<Option<Cautions>> {
        let (source, destination, filters) = (self.source, self.destination, surveyor.filters);
        let mut facts = self.ask(false).await?;
        // The listings may take hours.
        self.judge(&facts, rules)?;
        let of_source = surveyor.samples(source).await?;
        let of_destination = surveyor.samples(destination).await?;
        // A move into an empty part of the source loses nothing, but may move files twice. That is
        // not worth a probe that a bucket's credentials may be unable to remove.
        let plants = rules.delete_src
            && of_destination.is_empty()
            && (!destination.is_bucket() || source.volume().is_some());
        let search_source = async {
            if !plants {
                return surveyor.search(source, &of_destination).await;
            }
            let probe = [probe_name()];
            let found = self
                .with_probe(&probe[0], surveyor.search(source, &probe))
                .await?;
            if found.has_sample() {
                return Err(self.same_storage());
            }
            Ok(found)
        };
        // Neither is dropped halfway, which would leave the probe behind.
        let (in_source, in_destination) =
            futures::join!(search_source, surveyor.search(destination, &of_source));
        let (in_source, in_destination): (Survey, Survey) = (in_source?, in_destination?);
        let surveys = [(source, &in_source), (destination, &in_destination)];
        for (end, (place, survey)) in facts.iter_mut().zip(surveys) {
            for mount in survey.mounts.keys() {
                end.views
                    .push(locate(&place.at(mount.clone()), false).await?);
            }
            end.prefixes = prefixes::above(place, survey.implied.as_deref(), filters).await?;
            let listed = prefixes::listed(place, &survey.marked, filters).await?;
            end.prefixes.extend(listed);
        }
        self.judge(&facts, rules)?;
        let cautions = self.cautions(&facts, [&in_source, &in_destination]);
        if of_source.is_empty() || in_destination.has_sample_at_top() {
            self.check_inodes(&facts, "", "", &of_source).await?;
            // `--delete-dst` finds nothing to delete if both ends are the same.
            if rules.delete_src {
                self.probe("", "").await?;
            }
        }
        for path in in_destination.suspects(source, &of_source).await? {
            self.check_inodes(&facts, "", &path, &of_source).await?;
            self.probe("", &path).await?;
        }
        for path in in_source.suspects(destination, &of_destination).await? {
            self.check_inodes(&facts, &path, "", &of_destination)
                .await?;
            self.probe(&path, "").await?;
        }
        let is_proof =
            has_any(source, &of_source).await? && has_any(destination, &of_destination).await?;
        Ok(is_proof.then_some(cautions))
    }

    /// Fails if another FUSE file system, such as bindfs, passes on the files of the other end.
    /// With a mirror in between, a probe would show too late.
    async fn check_inodes(
        &self,
        facts: &[Facts; 2],
        in_source: &str,
        in_destination: &str,
        keys: &[String],
    ) -> Result<()> {
        let (Some(source), Some(destination)) = (self.source.tree(), self.destination.tree())
        else {
            return Ok(());
        };
        let may_lag = match &facts[0].views[0] {
            View::Volume(location) => location.is_mirror,
            View::Plain | View::Unknown(_) => source.is_on_fuse(),
        };
        if !may_lag {
            return Ok(());
        }
        for key in keys {
            let (ours, theirs) = (
                format!("{in_source}{key}"),
                format!("{in_destination}{key}"),
            );
            let names = source.shared_file(&ours, destination, &theirs).await;
            if names.while_(format_args!("compare {ours}"))? == Some(1) {
                return Err(self.same_storage());
            }
        }
        Ok(())
    }

    /// Like [`Ends::check_trees`], for a single object.
    pub(super) async fn check_objects(
        &self,
        options: &Options,
        filters: &Filters,
    ) -> Result<Cautions> {
        if options.dry_run || !options.rules.delete_src {
            return Ok(Cautions::default());
        }
        let mut facts = self.ask(true).await?;
        for (end, place) in facts.iter_mut().zip([self.source, self.destination]) {
            let path = place.base();
            let implied = prefixes::implied_by(&path);
            end.prefixes = Box::pin(prefixes::above(place, implied, filters)).await?;
        }
        self.judge(&facts, &options.rules)?;
        let cautions = self.cautions(&facts, [&Survey::default(); 2]);
        if self.source.base().file_name() != self.destination.base().file_name()
            || self.destination.single().await?.is_none()
        {
            return Ok(cautions);
        }
        let (source, destination) = (&self.source.parent(), &self.destination.parent());
        Ends {
            source,
            destination,
        }
        .probe("", "")
        .await?;
        Ok(cautions)
    }

    /// Fails if a directory of the source and one of the destination are the same.
    pub(super) async fn probe(&self, in_source: &str, in_destination: &str) -> Result<()> {
        let name = probe_name();
        let (sought, key) = (
            format!("{in_source}{name}"),
            format!("{in_destination}{name}"),
        );
        match self.with_probe(&key, self.source.find(&sought)).await? {
            Some(_) => Err(self.same_storage()),
            None => Ok(()),
        }
    }

    /// Runs `look` while the destination has an empty object at `key`.
    async fn with_probe<T>(&self, key: &str, look: impl Future<Output = Result<T>>) -> Result<T> {
        self.destination.touch(key).await?;
        let seen = look.await;
        remove_probe(self.destination, key).await;
        seen
    }

    fn explain(&self, hazard: &Hazard<'_>) -> Error {
        let shown = |role| match role {
            Role::Source => self.source.shown(),
            Role::Destination => self.destination.shown(),
        };
        let (role, prefix, what) = match *hazard {
            Hazard::Nested => return self.same_storage(),
            Hazard::Mirror(role) => {
                let (mirror, other) = (shown(role), shown(role.other()));
                let why = format!(
                    "{mirror} may overlap {other}, because it shows a mirror of that volume"
                );
                return Error::usage(why).hint("use the source volume for both SRC and DST");
            }
            Hazard::Unknown(role) => {
                let why = format!(
                    "cannot tell which volume {} shows, so a deletion might lose data",
                    shown(role)
                );
                return Error::usage(why).hint(
                    "use a helio:// address, or upgrade the gateway or the mounts in that place",
                );
            }
            Hazard::OwnObjects(role, prefix) => (role, prefix, "the volume at the other end"),
            Hazard::Objects(role, prefix) => {
                (role, prefix, "a volume, which the sync might damage")
            }
        };
        let error = Error::usage(format!("{} holds the objects of {what}", shown(role)));
        match prefix.directory.as_str() {
            "" if prefix.owner == Owner::Denied => error.hint(
                "their names say so; if they are only copies, use credentials that may look for \
                 .heliofs-volume above them",
            ),
            "" => error.hint("choose a place outside the volume's prefix"),
            directory => error.hint(format!(
                "add --exclude /{directory}, or choose another place"
            )),
        }
    }

    fn same_storage(&self) -> Error {
        self.overlap()
            .hint("both addresses lead to the same storage")
    }

    fn overlap(&self) -> Error {
        let (source, destination) = (self.source.shown(), self.destination.shown());
        Error::usage(format!(
            "{source} and {destination} overlap: one contains the other"
        ))
    }
}

async fn remove_probe(destination: &Place, key: &str) {
    let probe = PlainObject {
        key: key.to_owned(),
        bytes: 0,
        modified: 0,
    };
    // Credentials that may only add objects are enough for a move.
    if let Err(error) = destination.delete(&probe).await {
        tracing::warn!(key, %error, "cannot remove an empty probe from DST");
    }
}

fn probe_name() -> String {
    format!("{PROBE}{}", random_hex())
}

/// Whether `place` still has one of its samples, or never had any.
async fn has_any(place: &Place, samples: &[String]) -> Result<bool> {
    for key in samples {
        if place.find(key).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(samples.is_empty())
}
