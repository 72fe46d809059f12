//! Rejects a source and a destination of which one contains the other.
//!
//! Addresses cannot prove that two places differ: a bucket has several host names, and a volume has
//! several mounts and gateways. Before a sync deletes, it therefore takes a few objects of each end
//! and searches the complete listing of the other end for them. If a directory has them, they may
//! be an earlier copy, and a probe that is written to the destination decides.
//!
//! No probe reveals a mirror or a volume's own bucket, so each end is also asked for its volume.

mod location;
mod survey;
mod volumes;

use blockstore::object::PlainObject;
use heliofs_sdk::internal::While;
use heliofs_sdk::internal::units::random_hex;
use heliofs_sdk::{Error, Result};

pub(super) use self::survey::Unreadable;
use self::survey::{Survey, Surveyor};
use self::volumes::Volumes;
use super::Options;
use super::filter::Filters;
use super::place::Place;

/// The prefix of a probe's name.
pub(super) const PROBE: &str = ".heliofs-probe.";

/// How often both ends are searched if other programs keep deleting the samples.
const SEARCHES_MAX: usize = 3;

pub(super) struct Ends<'a> {
    pub(super) source: &'a Place,
    pub(super) destination: &'a Place,
}

impl Ends<'_> {
    /// Fails if an overlap shows without a listing or a probe.
    pub(super) async fn check_addresses(&self, options: &Options, filters: &Filters) -> Result<()> {
        let Self {
            source,
            destination,
        } = *self;
        let rules = &options.rules;
        let overlaps = match (source.volume(), destination.volume()) {
            (None, None) => {
                let (a, b) = (source.base(), destination.base());
                source.server() == destination.server() && (a.starts_with(&b) || b.starts_with(&a))
            }
            (Some(_), Some(_)) => Volumes::of(self, rules, filters).await?.are_nested(),
            (Some(volume), None) => {
                // New objects beside those of the volume do no harm.
                let below = rules.delete_dst.then_some(filters);
                return volumes::check_bucket(volume, destination, below).await;
            }
            // The copy would create ever more objects to copy.
            (None, Some(volume)) => {
                return volumes::check_bucket(volume, source, Some(filters)).await;
            }
        };
        if overlaps {
            return Err(self.overlap());
        }
        Ok(())
    }

    /// Fails if the sync would delete without proof: a listing is incomplete or out of order, the
    /// trees overlap under different addresses, or the objects belong to a volume.
    pub(super) async fn check_trees(
        &self,
        options: &Options,
        filters: &Filters,
        unreadable: Unreadable,
    ) -> Result<()> {
        let rules = &options.rules;
        if options.dry_run || !(rules.delete_src || rules.delete_dst) {
            return Ok(());
        }
        let volumes = Volumes::of(self, rules, filters).await?;
        if volumes.are_nested() {
            return Err(self
                .overlap()
                .hint("SRC shows the volume of DST, or a mirror of it"));
        }
        let surveyor = Surveyor {
            filters,
            unreadable,
        };
        for _ in 0..SEARCHES_MAX {
            if Box::pin(self.search(options, &surveyor, &volumes)).await? {
                return Ok(());
            }
        }
        let why = "files disappear too quickly to prove that SRC and DST are different places";
        Err(Error::new(why).hint("pause the program that deletes them, or exclude its files"))
    }

    /// Returns `false` if the search has proved nothing, because the samples of an end are gone.
    async fn search(
        &self,
        options: &Options,
        surveyor: &Surveyor<'_>,
        volumes: &Volumes<'_>,
    ) -> Result<bool> {
        let (source, destination) = (self.source, self.destination);
        let rules = &options.rules;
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
        volumes
            .check_prefixes(&in_source.markers, &in_destination.markers)
            .await?;
        if of_source.is_empty() || in_destination.has_sample_at_top() {
            self.check_mirror(volumes, "", "", &of_source).await?;
            // `--delete-dst` finds nothing to delete if both ends are the same.
            if rules.delete_src {
                self.probe("", "").await?;
            }
        }
        for path in in_destination.suspects(source, &of_source).await? {
            self.check_mirror(volumes, "", &path, &of_source).await?;
            self.probe("", &path).await?;
        }
        for path in in_source.suspects(destination, &of_destination).await? {
            self.check_mirror(volumes, &path, "", &of_destination)
                .await?;
            self.probe(&path, "").await?;
        }
        Ok(has_any(source, &of_source).await? && has_any(destination, &of_destination).await?)
    }

    /// Fails if a directory of the source may mirror one of the destination although the locations
    /// do not say so. A mirror would show a probe too late.
    async fn check_mirror(
        &self,
        volumes: &Volumes<'_>,
        in_source: &str,
        in_destination: &str,
        keys: &[String],
    ) -> Result<()> {
        if in_source != in_destination && volumes.may_be_nested_mirror() {
            let hint =
                "SRC is a mirror; if the directories differ, use tokens for the whole volume";
            return Err(self.overlap().hint(hint));
        }
        // Inode numbers reveal the mounts of earlier releases, and those below the destination.
        let is_mirror = volumes.source_may_be_mirror();
        let (true, Some(source), Some(destination)) =
            (is_mirror, self.source.tree(), self.destination.tree())
        else {
            return Ok(());
        };
        for key in keys {
            let (ours, theirs) = (
                format!("{in_source}{key}"),
                format!("{in_destination}{key}"),
            );
            let names = source.shared_file(&ours, destination, &theirs).await;
            if names.while_(format_args!("compare {ours}"))? == Some(1) {
                return Err(self
                    .overlap()
                    .hint("SRC shows the files of DST; remount a `mount --at` with this release"));
            }
        }
        Ok(())
    }

    /// Like [`Ends::check_trees`], for a single object.
    pub(super) async fn check_objects(&self, options: &Options, filters: &Filters) -> Result<()> {
        if options.dry_run || !options.rules.delete_src {
            return Ok(());
        }
        let volumes = Volumes::of(self, &options.rules, filters).await?;
        Box::pin(volumes.check_prefixes(&[], &[])).await?;
        if self.source.base().file_name() != self.destination.base().file_name()
            || self.destination.single().await?.is_none()
        {
            return Ok(());
        }
        let (source, destination) = (&self.source.parent(), &self.destination.parent());
        Ends {
            source,
            destination,
        }
        .probe("", "")
        .await
    }

    /// Fails if a directory of the source and one of the destination are the same.
    async fn probe(&self, in_source: &str, in_destination: &str) -> Result<()> {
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
