//! Copies a directory tree to another file system or a volume with its attributes and links.
//!
//! A bucket has no directories, links or owners, so this does not share the key listings of
//! [`super::Job`]. One thread walks both trees (`walk`) and a pool of threads synchronises
//! everything that is not a directory (`entry`).

mod attributes;
mod content;
mod directory;
mod entry;
mod links;
mod node;
#[cfg(test)]
mod tests;
mod walk;

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;

use blockstore::object::RateLimit;
use heliofs_proto::printable::Name;
use heliofs_sdk::internal::While;
use heliofs_sdk::{Error, Result};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use self::links::Links;
use self::node::Node;
use super::filter::Filters;
use super::overlap::{Cautions, Ends, Unreadable};
use super::place::{Place, Role};
use super::summary::Tally;
use super::tree::Tree;
use super::{Access, End, Endpoint, Options, PACKED_PER_THREAD, Report};
use crate::progress::Progress;

/// The walk recurses once for each level of the tree, and only the limit on open files bounds that.
const WALK_STACK_BYTES: usize = 256 << 20;

/// More threads than this gain nothing from sharing objects.
const PACKING_THREADS_MAX: usize = 256;

/// The attributes that a [`PreservingJob`] can leave out. The default preserves all of them. Modes,
/// times and links are always preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Preserve {
    /// Numeric user and group IDs. Only root can give a file to another user.
    pub owner: bool,
    /// Extended attributes, including ACLs.
    pub xattrs: bool,
    /// The ACLs that an NFSv4 mount shows for every file, and that only NFSv4 can store.
    pub nfs4_acls: bool,
}

impl Default for Preserve {
    fn default() -> Self {
        Self {
            owner: true,
            xattrs: true,
            nfs4_acls: true,
        }
    }
}

/// What a [`PreservingJob`] does with an entry of the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Create or replace it.
    Copy,
    /// Make it a hard link to an entry that was already copied.
    Link,
    /// Change only its attributes.
    Update,
    /// Delete it.
    Delete,
}

/// A sync between two directories that preserves owners, modes, times, links, special files and
/// extended attributes.
///
/// An entry is copied if its type, size or modification time differs. It needs `/proc`.
pub struct PreservingJob {
    options: Options,
    preserve: Preserve,
    filters: Filters,
    cautions: Cautions,
    places: [Place; 2],
    source: Node,
    /// `None` in a dry run whose destination does not exist.
    destination: Option<Node>,
}

impl PreservingJob {
    /// Checks both directories. Unless this is a dry run, it creates the destination.
    ///
    /// # Errors
    ///
    /// An end is not a local directory, the ends overlap, an option is invalid or applies only to
    /// [`super::Job`], or the source is empty and the destination would be emptied.
    pub async fn prepare(
        from: &Endpoint,
        to: &Endpoint,
        options: Options,
        preserve: Preserve,
    ) -> Result<Self> {
        Self::prepare_with(from, to, options, preserve, &Access::default()).await
    }

    /// Like [`PreservingJob::prepare`], but either directory may be in a volume of `access`.
    ///
    /// # Errors
    ///
    /// As for [`PreservingJob::prepare`] and [`super::Job::prepare_with`].
    pub async fn prepare_with(
        from: &Endpoint,
        to: &Endpoint,
        mut options: Options,
        preserve: Preserve,
        access: &Access,
    ) -> Result<Self> {
        validate(&options)?;
        let filters = Filters::parse(&options.patterns)?;
        let (source_place, from_tree) = directory(Role::Source, from, &options, access)?;
        let (destination_place, to_tree) = directory(Role::Destination, to, &options, access)?;
        let ends = Ends {
            source: &source_place,
            destination: &destination_place,
        };
        ends.check_addresses(&options, &filters).await?;
        if !Path::new(node::DESCRIPTORS).is_dir() {
            return Err(Error::new("--preserve needs /proc").hint("mount -t proc proc /proc"));
        }
        let source = open_root(&from_tree, false).await;
        let source = source.while_(format_args!("open the directory {}", from.url))?;
        let listed = source.clone();
        let entries = from_tree.files().prepare(move |_| listed.list()).await;
        let entries = entries.while_(format_args!("read {}", from.url))?;
        let is_content = |(name, is_directory): (&OsString, &bool)| {
            let name = name.to_string_lossy();
            !super::IN_A_NEW_FILE_SYSTEM.contains(&&*name)
                && filters.keeps_level(&name, *is_directory)
        };
        if options.rules.delete_dst && !entries.iter().any(is_content) {
            return Err(Error::new(format!(
                "{} is empty or wholly excluded, and --delete-dst would delete everything in {}",
                from.url, to.url
            ))
            .hint("check that SRC is correct and mounted"));
        }
        let destination = match open_root(&to_tree, !options.dry_run).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound && options.dry_run => None,
            opened => Some(opened.while_(format_args!("open the directory {}", to.url))?),
        };
        let cautions = ends
            .check_trees(&options, &filters, Unreadable::Skip)
            .await?;
        if destination_place.volume().is_some() {
            let packing = options.concurrency.saturating_mul(PACKED_PER_THREAD);
            options.concurrency = options.concurrency.max(packing.min(PACKING_THREADS_MAX));
        }
        Ok(Self {
            options,
            preserve,
            filters,
            cautions,
            places: [source_place, destination_place],
            source,
            destination,
        })
    }

    /// Copies until the job is done or `cancel` is cancelled. When it has finished, all changes are
    /// durable. An entry that could not be preserved completely counts as failed.
    ///
    /// `progress` is used as in [`super::Job::run`]. A dry run calls `planned` with each change and
    /// path, and stops if that fails.
    pub async fn run(
        self,
        progress: Arc<dyn Progress>,
        mut planned: impl FnMut(Change, &str) -> Result<()>,
        cancel: &CancellationToken,
    ) -> Report {
        let [from, to] = &self.places;
        let tally = Arc::new(Tally::new(from, to, self.options.dry_run, progress));
        let (plan, mut changes) = mpsc::channel(self.options.concurrency);
        let stop = cancel.child_token();
        // The threads also stop when the caller drops this future.
        let _stop_on_drop = stop.clone().drop_guard();
        let run = Run {
            limit: RateLimit::new(self.options.bytes_per_second),
            options: self.options,
            preserve: self.preserve,
            filters: self.filters,
            cautions: self.cautions,
            destination: self.destination.clone(),
            links: Links::default(),
            tally: Arc::clone(&tally),
            plan,
            stop: stop.clone(),
            runtime: Handle::current(),
        };
        let (done, walked) = oneshot::channel();
        let thread = std::thread::Builder::new().stack_size(WALK_STACK_BYTES);
        let started = thread.spawn(move || done.send(run.walk(self.source)));
        let mut shown = Ok(());
        while let Some((change, path)) = changes.recv().await {
            shown = shown.and_then(|()| planned(change, &path));
            if shown.is_err() {
                stop.cancel();
            }
        }
        let walked = walked.await;
        let end = started.while_("start a thread").and(shown).and_then(|()| {
            walked.map_err(|_| Error::new("the copy stopped unexpectedly"))??;
            Ok(match stop.is_cancelled() {
                true => End::Cancelled,
                false => End::Finished,
            })
        });
        Report {
            summary: tally.summary(),
            end,
        }
    }
}

fn validate(options: &Options) -> Result<()> {
    options.validate()?;
    let select = "select files with --include and --exclude";
    let (flag, hint) = if options.checkpoint.is_some() {
        (
            "--checkpoint",
            "omit it: a second run skips what the first one copied",
        )
    } else if options.rules.delete_src {
        (
            "--delete-src",
            "delete the source after you have checked the copy",
        )
    } else if options.limit.is_some() {
        ("--limit", select)
    } else if options.start.is_some() || options.end.is_some() {
        ("--start or --end", select)
    } else {
        return Ok(());
    };
    Err(Error::usage(format!("--preserve cannot be combined with {flag}")).hint(hint))
}

fn directory(
    role: Role,
    endpoint: &Endpoint,
    options: &Options,
    access: &Access,
) -> Result<(Place, Tree)> {
    if !matches!(
        endpoint.url.split_once("://"),
        None | Some(("file" | "helio", _))
    ) {
        return Err(Error::usage(format!(
            "--preserve needs two directories, but {} is not a path",
            endpoint.url
        ))
        .hint("a bucket cannot store owners, modes or links, so name a path or a volume"));
    }
    let place = Place::parse(role, endpoint, options, access)?;
    let tree = place.tree().expect("these schemes name trees").clone();
    Ok((place, tree))
}

async fn open_root(tree: &Tree, creates: bool) -> io::Result<Node> {
    let path = tree.root().to_owned();
    let opened = tree
        .files()
        .prepare(move |files| match Node::root(files, &path) {
            Err(error) if creates && error.kind() == io::ErrorKind::NotFound => {
                files.create_directory(&path)?;
                let root = Node::root(files, &path)?;
                // Like every new directory, it is private until it gets the source's mode.
                root.set_mode(0o700).map(|()| root)
            }
            opened => opened,
        });
    opened.await
}

/// What happened to one entry of the source.
#[derive(Debug, Default)]
struct Outcome {
    change: Option<Change>,
    /// The size of the file, if its content was copied.
    bytes: u64,
    /// Its content was compared.
    checked: bool,
    /// It disappeared from the source.
    lost: bool,
    /// What could not be copied or preserved.
    problems: Vec<String>,
}

impl Outcome {
    fn of(change: Change) -> Self {
        Self {
            change: Some(change),
            ..Self::default()
        }
    }

    fn failed(why: impl ToString) -> Self {
        Self {
            problems: vec![why.to_string()],
            ..Self::default()
        }
    }

    fn lost() -> Self {
        Self {
            lost: true,
            ..Self::default()
        }
    }
}

/// What the threads of one run share.
struct Run {
    options: Options,
    preserve: Preserve,
    filters: Filters,
    cautions: Cautions,
    destination: Option<Node>,
    links: Links,
    limit: Option<RateLimit>,
    tally: Arc<Tally>,
    plan: mpsc::Sender<(Change, String)>,
    stop: CancellationToken,
    runtime: Handle,
}

impl Run {
    /// Counts an entry that is done, and names it if it failed or this is a dry run.
    fn record(&self, path: &Path, outcome: Outcome) {
        self.tally.entry_ended(outcome.bytes, |summary| {
            summary.checked += u64::from(outcome.checked);
            match outcome.change {
                Some(Change::Copy | Change::Link) => summary.copied += 1,
                Some(Change::Update) => summary.updated += 1,
                Some(Change::Delete) => summary.deleted += 1,
                None if outcome.lost => summary.lost += 1,
                None => summary.skipped += u64::from(outcome.problems.is_empty()),
            }
        });
        if !outcome.problems.is_empty() {
            self.tally.failed(&show(path), &outcome.problems.join("; "));
        }
        if let Some(change) = outcome.change.filter(|_| self.options.dry_run)
            && self.plan.blocking_send((change, show(path))).is_err()
        {
            self.stop.cancel();
        }
    }

    /// Waits until `bytes` more may be read from the source.
    ///
    /// Errors: `Interrupted` if the run is stopping.
    fn admit(&self, bytes: usize) -> io::Result<()> {
        if let Some(limit) = &self.limit {
            let admitted = self.stop.run_until_cancelled(limit.admit(bytes as u64));
            self.runtime.block_on(admitted);
        }
        match self.stop.is_cancelled() {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => Ok(()),
        }
    }

    /// Whether the rules forbid replacing `existing` by a copy of `source`.
    fn protects(&self, existing: &Node, source: &Node) -> bool {
        let rules = &self.options.rules;
        let is_newer = existing.stat.modified > source.stat.modified;
        rules.ignore_existing || (rules.update && !rules.force_update && is_newer)
    }

    fn keeps(&self, path: &Path, is_directory: bool) -> bool {
        self.filters
            .keeps_level(&path.to_string_lossy(), is_directory)
    }
}

/// A path relative to the roots in one line, with escapes for bytes that are not UTF-8.
fn show(path: &Path) -> String {
    let text = Name(path.as_os_str().as_encoded_bytes()).to_string();
    if text.is_empty() {
        ".".to_owned()
    } else {
        text
    }
}

/// Adds what was being done to an error, and keeps its kind.
fn doing<E: Into<io::Error>>(what: &str) -> impl Fn(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("cannot {what}: {error}"))
    }
}
