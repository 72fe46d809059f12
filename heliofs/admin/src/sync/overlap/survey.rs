//! Searches the complete listing of one end for sample objects of the other, and for volumes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blockstore::object::marker::MARKER_NAME;
use futures::stream::{self, BoxStream, StreamExt};
use heliofs_sdk::Result;
use rustix::fs::{AtFlags, CWD, FileType, StatxAttributes, StatxFlags};
use tokio::sync::mpsc;

use super::prefixes::implied_by;
use crate::sync::files::{Identity, OF_THE_VOLUME};
use crate::sync::filter::Filters;
use crate::sync::place::{Place, unreadable};
use crate::sync::tree::{Tree, is_absent};

/// A set of samples, by their positions. With a single sample, every directory that has a file of
/// such a common name as `index.html` would need a probe.
type Samples = u8;

/// The keys that a walk is ahead of the search.
const AHEAD: usize = 1000;

/// What a directory that cannot be listed means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unreadable {
    Fail,
    /// The job compares one directory at a time, so it deletes nothing there and reports it.
    Skip,
}

/// What the listing of one end has shown.
#[derive(Default)]
pub(super) struct Survey {
    /// The directories that have samples of the other end, or may have them in an excluded part.
    found: BTreeMap<String, Samples>,
    /// The directories that have a volume's marker or its fence marker, and are not excluded.
    pub(super) marked: Vec<String>,
    /// The prefix above the end to which some of its objects belong, judging by their names.
    pub(super) implied: Option<PathBuf>,
    /// The paths at which the walk has entered another mount, with the directory that it found.
    pub(super) mounts: BTreeMap<PathBuf, Identity>,
    /// The directories that could not be listed.
    pub(super) unlisted: Vec<PathBuf>,
}

impl Survey {
    pub(super) fn has_sample(&self) -> bool {
        !self.found.is_empty()
    }

    pub(super) fn has_sample_at_top(&self) -> bool {
        self.found.contains_key("")
    }

    /// The subdirectories that have all those `samples` that `other` still has.
    pub(super) async fn suspects(
        mut self,
        other: &Place,
        samples: &[String],
    ) -> Result<Vec<String>> {
        self.found.remove("");
        for (index, key) in samples.iter().enumerate() {
            if self.has_sample() && other.find(key).await?.is_some() {
                self.found.retain(|_, found| *found & (1 << index) != 0);
            }
        }
        Ok(self.found.into_keys().collect())
    }

    fn see(&mut self, key: &str, samples: &[String], filters: &Filters) {
        let mut start = 0;
        for name in key.split_inclusive('/') {
            let (directory, rest) = key.split_at(start);
            start += name.len();
            let is_marker = rest == MARKER_NAME || rest == mirror_sync::fence::NAME;
            if is_marker && (directory.is_empty() || filters.keeps(directory)) {
                self.marked.push(directory.to_owned());
            }
            for (index, sample) in samples.iter().enumerate() {
                if sample == rest || (rest.ends_with('/') && sample.starts_with(rest)) {
                    *self.found.entry(directory.to_owned()).or_default() |= 1 << index;
                }
            }
        }
    }
}

pub(super) struct Surveyor<'a> {
    pub(super) filters: &'a Filters,
    pub(super) unreadable: Unreadable,
}

/// A key of a listing. That of an excluded directory, which is not entered, ends with a slash.
#[derive(Default)]
struct Listed {
    /// The entry has no key, and only reports this mount point.
    mount: Option<(PathBuf, Identity)>,
    /// The entry has no key, and only reports that this directory was skipped.
    unlisted: Option<PathBuf>,
    key: String,
    may_be_directory: bool,
    is_link: bool,
    /// The path is not UTF-8, so the key does not lead to it.
    is_lossy: bool,
}

impl Surveyor<'_> {
    /// The first objects of `place` that a mount, a gateway and a client would all show.
    pub(super) async fn samples(&self, place: &Place) -> Result<Vec<String>> {
        let is_hidden = |name: &str| {
            name.is_empty()
                || name.starts_with(".heliofs-")
                || name.contains(char::is_control)
                || OF_THE_VOLUME.contains(&name)
        };
        let (mut listing, mut samples) = (self.list(place), Vec::new());
        let mut link = None;
        while samples.len() < Samples::BITS as usize
            && let Some(listed) = listing.next().await.transpose()?
        {
            let key = listed.key;
            if listed.is_lossy || key.split('/').any(is_hidden) || !self.filters.keeps(&key) {
                continue;
            }
            if listed.is_link {
                // The job ignores a link that it cannot follow.
                if link.is_none() && matches!(place.find(&key).await, Ok(Some(_))) {
                    link = Some(key);
                }
            } else if !listed.may_be_directory || place.find(&key).await?.is_some() {
                samples.push(key);
            }
        }
        // A gateway shows only some links, so they are the last resort.
        if samples.is_empty() {
            samples.extend(link);
        }
        Ok(samples)
    }

    /// Errors: the listing is incomplete or out of order.
    pub(super) async fn search(&self, place: &Place, samples: &[String]) -> Result<Survey> {
        let (mut listing, mut survey) = (self.list(place), Survey::default());
        let base = place.base();
        while let Some(listed) = listing.next().await.transpose()? {
            survey.see(&listed.key, samples, self.filters);
            if let Some((path, identity)) = listed.mount {
                survey.mounts.insert(path, identity);
            } else if let Some(path) = listed.unlisted {
                survey.unlisted.push(path);
            } else if let Some(prefix) = implied_by(&base.join(&listed.key))
                && !prefix.starts_with(&base)
            {
                survey.implied = Some(prefix.to_owned());
            }
        }
        Ok(survey)
    }

    fn list(&self, place: &Place) -> BoxStream<'static, Result<Listed>> {
        if let Some(bucket) = place.bucket() {
            let place = place.clone();
            let listing = bucket.list(None, |_| {}).map(move |object| {
                let object = object.map_err(|error| place.failure("list", &error))?;
                Ok(Listed {
                    key: object.key,
                    ..Listed::default()
                })
            });
            return listing.boxed();
        }
        let tree = place.tree().expect("it is not a bucket").clone();
        let (filters, unreadable) = (self.filters.clone(), self.unreadable);
        let (send, mut receive) = mpsc::channel(AHEAD);
        tokio::task::spawn_blocking(move || walk(&tree, &filters, unreadable, &send));
        stream::poll_fn(move |context| receive.poll_recv(context)).boxed()
    }
}

/// Reads only names, which is much faster than the job's own walk on a network file system. Returns
/// `None` as soon as nobody listens.
fn walk(
    tree: &Tree,
    filters: &Filters,
    on_error: Unreadable,
    send: &mpsc::Sender<Result<Listed>>,
) -> Option<()> {
    let files = tree.files();
    let mut pending = vec![(String::new(), tree.root().to_owned(), None)];
    while let Some((directory, path, outer)) = pending.pop() {
        // The listing comes first, because it triggers an automount.
        let listed = files.list(&path).and_then(|entries| {
            let stat = files.volume().is_none().then(|| files.stat(&path));
            Ok((entries, stat.transpose()?.map(|it| it.identity())))
        });
        let (entries, identity) = match listed {
            Ok(listed) => listed,
            Err(error) if is_absent(&error) => continue,
            Err(_) if on_error == Unreadable::Skip => {
                let skipped = Listed {
                    unlisted: Some(path),
                    ..Listed::default()
                };
                send.blocking_send(Ok(skipped)).ok()?;
                continue;
            }
            Err(error) => return send.blocking_send(Err(unreadable(&path, &error))).ok(),
        };
        let device = identity.map(|(device, _)| device);
        if outer.is_some() && (outer != device || is_mount_point(&path)) {
            let mount = Listed {
                mount: identity.map(|it| (path.clone(), it)),
                ..Listed::default()
            };
            send.blocking_send(Ok(mount)).ok()?;
        }
        for (name, kind) in entries {
            // `--preserve` also deletes below names that are not UTF-8.
            let (text, path) = (name.to_string_lossy(), path.join(&name));
            let (key, may_be_directory) = match kind {
                FileType::RegularFile | FileType::Symlink => (format!("{directory}{text}"), false),
                FileType::Directory => (format!("{directory}{text}/"), true),
                _ => continue,
            };
            if may_be_directory && filters.keeps(&key) {
                pending.push((key, path, device));
            } else {
                send.blocking_send(Ok(Listed {
                    mount: None,
                    unlisted: None,
                    is_lossy: !path.ends_with(&key),
                    is_link: kind == FileType::Symlink,
                    key,
                    may_be_directory,
                }))
                .ok()?;
            }
        }
    }
    Some(())
}

/// A bind mount may have the device of its parent. Linux reports mount points since 5.8.
fn is_mount_point(path: &Path) -> bool {
    let found = rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
    found.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}
