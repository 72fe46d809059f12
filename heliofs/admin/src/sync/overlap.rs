//! Rejects a source and a destination of which one contains the other.
//!
//! Addresses cannot prove that two places differ: a bucket has several host names, and a volume has
//! several mounts and gateways. Before a sync deletes, it therefore takes an object of one end and
//! looks for it wherever the other end would show it. If it is there, that may be an earlier copy,
//! and a probe that is written to the destination decides.

use std::sync::Arc;

use blockstore::object::PlainObject;
use heliofs_sdk::internal::units::random_hex;
use heliofs_sdk::{Error, Result};

use super::Options;
use super::filter::Filters;
use super::place::Place;

pub(super) struct Ends<'a> {
    pub(super) source: &'a Place,
    pub(super) destination: &'a Place,
}

impl Ends<'_> {
    /// Fails if the addresses alone show an overlap.
    pub(super) fn check_addresses(&self) -> Result<()> {
        let (a, b) = (self.source.base(), self.destination.base());
        if self.source.server() == self.destination.server()
            && (a.starts_with(&b) || b.starts_with(&a))
        {
            return Err(self.overlap());
        }
        Ok(())
    }

    /// Fails if the sync would delete, and the trees overlap under different addresses.
    pub(super) async fn check_trees(&self, options: &Options, filters: &Filters) -> Result<()> {
        let rules = &options.rules;
        if options.dry_run || !(rules.delete_src || rules.delete_dst) {
            return Ok(());
        }
        let mut paths = paths_to(self.source, self.destination);
        // `--delete-dst` finds nothing to delete if both ends are the same.
        paths.extend(rules.delete_src.then(String::new));
        for path in suspects(self.source, self.destination, paths, filters).await? {
            self.probe("", &path).await?;
        }
        let paths = paths_to(self.destination, self.source);
        for path in suspects(self.destination, self.source, paths, filters).await? {
            self.probe(&path, "").await?;
        }
        Ok(())
    }

    /// Like [`Ends::check_trees`], for a single object.
    pub(super) async fn check_objects(&self, options: &Options) -> Result<()> {
        if options.dry_run
            || !options.rules.delete_src
            || self.source.base().file_name() != self.destination.base().file_name()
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
        let name = format!(".heliofs-probe.{}", random_hex());
        let probe = PlainObject {
            key: format!("{in_destination}{name}"),
            bytes: 0,
            modified: 0,
        };
        self.destination.touch(&probe.key).await?;
        let seen = self.source.find(&format!("{in_source}{name}")).await;
        // Credentials that may only add objects are enough for a move.
        if let Err(error) = self.destination.delete(&probe).await {
            tracing::warn!(key = probe.key, %error, "cannot remove an empty probe from DST");
        }
        match seen? {
            Some(_) => Err(self
                .overlap()
                .hint("both addresses lead to the same storage")),
            None => Ok(()),
        }
    }

    fn overlap(&self) -> Error {
        let (source, destination) = (self.source.shown(), self.destination.shown());
        Error::usage(format!(
            "{source} and {destination} overlap: one contains the other"
        ))
    }
}

/// Where `outer` could have `inner`: for `a/b`, at `b/` or `a/b/`.
fn paths_to(inner: &Place, outer: &Place) -> Vec<String> {
    let base = inner.base();
    let names = base
        .iter()
        .rev()
        .map_while(|name| name.to_str().filter(|it| *it != "/"));
    // A gateway shows a directory as a bucket.
    let names = names.chain(inner.server().map(|(_, bucket)| bucket));
    let paths = names.scan(String::new(), |path, name| {
        *path = format!("{name}/{path}");
        Some(path.clone())
    });
    let may_exist = |path: &String| outer.tree().is_none_or(|it| it.root().join(path).is_dir());
    paths.filter(may_exist).collect()
}

/// Those of `paths` at which `outer` has the first object of `inner`.
async fn suspects(
    inner: &Place,
    outer: &Place,
    paths: Vec<String>,
    filters: &Filters,
) -> Result<Vec<String>> {
    if paths.is_empty() {
        return Ok(paths);
    }
    let mut listing = inner.list(None, filters, false, Arc::new(|_, _| {}));
    while let Some(PlainObject { key, .. }) = listing.recv().await.transpose()? {
        let mut found = Vec::new();
        for path in &paths {
            if outer.find(&format!("{path}{key}")).await?.is_some() {
                found.push(path.clone());
            }
        }
        // A directory marker, or an object that has just been deleted, is missing at both ends.
        if inner.find(&key).await?.is_some() {
            return Ok(found);
        }
    }
    Ok(Vec::new())
}
