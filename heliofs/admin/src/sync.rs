//! Copies new and changed objects between buckets, volumes and local directories.
//!
//! [`Job::prepare`] checks both ends, and [`Job::run`] copies. Both listings are read side by side
//! in key order, so memory use does not grow with the number of objects.
//!
//! [`PreservingJob`] copies between two directories with all attributes and links.

mod access;
mod checkpoint;
mod copy;
mod detours;
mod files;
mod filter;
mod marker;
mod overlap;
mod place;
mod plan;
mod preserve;
mod source_links;
mod summary;
mod tree;

use std::cmp::Ordering;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blockstore::object::{From, PlainObject, RateLimit};
use futures::stream::{FuturesUnordered, StreamExt};
use heliofs_sdk::{Error, Result};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

pub use self::access::{Access, split_volume_url};
use self::checkpoint::{Checkpoint, State};
use self::copy::{Copier, Done};
use self::files::OF_THE_VOLUME;
use self::filter::Filters;
use self::overlap::{Cautions, Ends, Unreadable};
use self::place::{Ignored, Listing, PIECE, Place, Role, Trouble};
pub use self::plan::Rules;
use self::plan::{Pair, Progress, Step, first};
pub use self::preserve::{Change, Preserve, PreservingJob};
use self::source_links::SourceLinks;
use self::summary::Tally;
pub use self::summary::{FailedObject, Summary};
use self::tree::Tree;
use crate::progress;

/// How often the checkpoint is written.
const SAVE_EVERY: Duration = Duration::from_secs(1);

/// ext4, heliofs and JuiceFS show these names even when they hold no files.
const IN_A_NEW_FILE_SYSTEM: [&str; 5] =
    ["lost+found", ".trash", ".snapshots", ".stats", ".accesslog"];

/// How many small files take the place of one large object on their way into a volume. Files that
/// are flushed at the same time share an object and a commit.
const PACKED_PER_THREAD: usize = 8;

/// Whether this is the name of a probe or of an unfinished copy.
pub(crate) fn is_scratch_file(name: &[u8]) -> bool {
    name.starts_with(tree::TEMPORARY.as_bytes()) || name.starts_with(overlap::PROBE.as_bytes())
}

/// The source or the destination.
#[derive(Clone, Default)]
pub struct Endpoint {
    /// A path, `file:///PATH`, `s3://BUCKET[/PREFIX]` or `http[s]://HOST[:PORT]/BUCKET[/PREFIX]`.
    /// With an [`Access`], it may also be `helio://HOST[:PORT]/VOLUME[/PATH]`.
    /// Without a trailing slash it names a single file or object, if one of that name exists.
    pub url: String,
    /// The bucket's access key and secret key. `None` uses the AWS SDK's default credentials.
    pub credentials: Option<(String, String)>,
    /// The bucket's region. It may be empty if the URL includes it.
    pub region: String,
}

/// What to copy, and how.
#[derive(Clone, Debug)]
pub struct Options {
    /// Which objects are copied, compared and deleted.
    pub rules: Rules,
    /// Patterns in the style of rsync, each with `true` to include or `false` to exclude. The first
    /// pattern that matches decides.
    pub patterns: Vec<(bool, String)>,
    /// Report what would be done, and change nothing.
    pub dry_run: bool,
    /// Read each copy back and compare it with what was written.
    pub check_new: bool,
    /// How many objects are processed concurrently. Each uses up to 24 MiB of memory.
    pub concurrency: usize,
    /// The most bytes per second to read from the source, or 0 for no limit.
    pub bytes_per_second: u64,
    /// Stop after this many source objects.
    pub limit: Option<u64>,
    /// The first key, relative to the source.
    pub start: Option<String>,
    /// The last key, relative to the source.
    pub end: Option<String>,
    /// A file that records progress, so that the same job can resume. A run that reaches the
    /// last key removes it, even if objects have failed.
    pub checkpoint: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            rules: Rules::default(),
            patterns: Vec::new(),
            dry_run: false,
            check_new: false,
            concurrency: 10,
            bytes_per_second: 0,
            limit: None,
            start: None,
            end: None,
            checkpoint: None,
        }
    }
}

impl Options {
    fn validate(&self) -> Result<()> {
        let why = if self.concurrency == 0 {
            "the concurrency must be at least 1"
        } else if self.dry_run && self.checkpoint.is_some() {
            // The checkpoint would make the real run skip what the dry run only listed.
            "a dry run cannot use a checkpoint"
        } else if self.rules.delete_src && self.rules.delete_dst {
            // A second run would delete at the destination what the first one moved there.
            "a sync cannot delete at both the source and the destination"
        } else {
            return Ok(());
        };
        Err(Error::usage(why))
    }
}

/// What a dry run would do with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Copy it to the destination.
    Copy,
    /// Compare its content at both ends.
    Compare,
    /// Delete it at the destination.
    Delete,
}

/// How a run ended, and what it did until then.
#[derive(Debug)]
pub struct Report {
    /// The counters. Single objects can fail in a run that finishes.
    pub summary: Summary,
    /// An error if a listing failed, or the checkpoint could not be written.
    pub end: Result<End>,
}

/// Why a run stopped without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It reached the last key, or [`Options::limit`].
    Finished,
    /// It was cancelled. The checkpoint, if there is one, is up to date.
    Cancelled,
}

/// Both listings, merged.
struct Plan {
    source: Listing,
    destination: Listing,
    source_head: Option<PlainObject>,
    destination_head: Option<PlainObject>,
    source_ended: bool,
    destination_ended: bool,
    /// The last key of all.
    end: Option<String>,
}

impl Plan {
    /// The next key in order and where it lies. Nothing is lost when it is dropped while it waits.
    async fn next(&mut self) -> Result<Option<Pair>> {
        let end = self.end.as_deref();
        advance(
            &mut self.source,
            &mut self.source_head,
            &mut self.source_ended,
            end,
        )
        .await?;
        advance(
            &mut self.destination,
            &mut self.destination_head,
            &mut self.destination_ended,
            end,
        )
        .await?;
        fn key(head: &Option<PlainObject>) -> Option<&str> {
            head.as_ref().map(|object| object.key.as_str())
        }
        let order = first(key(&self.source_head), key(&self.destination_head));
        let pair = match order {
            None => None,
            Some(Ordering::Less) => self.source_head.take().map(Pair::Source),
            Some(Ordering::Greater) => self.destination_head.take().map(Pair::Destination),
            Some(Ordering::Equal) => self
                .source_head
                .take()
                .zip(self.destination_head.take())
                .map(|(source, destination)| Pair::Both(source, destination)),
        };
        Ok(pair)
    }
}

async fn advance(
    listing: &mut Listing,
    head: &mut Option<PlainObject>,
    ended: &mut bool,
    end: Option<&str>,
) -> Result<()> {
    if head.is_some() || *ended {
        return Ok(());
    }
    match listing.recv().await.transpose()? {
        Some(object) if end.is_none_or(|end| object.key.as_str() <= end) => *head = Some(object),
        _ => *ended = true,
    }
    Ok(())
}

/// A sync whose source and destination were checked.
pub struct Job {
    options: Options,
    source: Place,
    destination: Place,
    filters: Filters,
    checkpoint: Option<Checkpoint>,
    /// The plan, if the source is a single object.
    single: Option<Plan>,
    cautions: Cautions,
}

impl Job {
    /// Checks both ends and opens the checkpoint. Unless this is a dry run, it creates the
    /// destination's bucket or directory. A job that deletes lists both ends completely here.
    ///
    /// # Errors
    ///
    /// An option, URL or pattern is invalid, the ends overlap or cannot be reached, the checkpoint
    /// belongs to another job, or the source is empty where that suggests a mistake.
    pub async fn prepare(from: &Endpoint, to: &Endpoint, options: Options) -> Result<Self> {
        Self::prepare_with(from, to, options, &Access::default()).await
    }

    /// Like [`Job::prepare`], with volumes or with settings for a destination bucket.
    ///
    /// # Errors
    ///
    /// As for [`Job::prepare`]. It also fails if `access` lacks a volume that an end names, or if the
    /// job would change a volume that is read-only.
    pub async fn prepare_with(
        from: &Endpoint,
        to: &Endpoint,
        options: Options,
        access: &Access,
    ) -> Result<Self> {
        options.validate()?;
        let filters = Filters::parse(&options.patterns)?;
        let source = Place::parse(Role::Source, from, &options, access)?;
        let mut destination = Place::parse(Role::Destination, to, &options, access)?;
        let single = source.is_single().await?;
        if single {
            destination = destination.for_single(&source).await?;
        }
        let ends = Ends {
            source: &source,
            destination: &destination,
        };
        ends.check_addresses(&options, &filters).await?;
        if !single {
            check_source(&source, &destination, &options).await?;
            if let (Some(from), Some(to)) = (source.tree(), destination.tree()) {
                to.spare(from);
            }
        }
        // Its file may be in SRC, which would no longer look empty.
        let checkpoint = match &options.checkpoint {
            Some(path) => Some(Checkpoint::open(path, state(from, to, &options))?),
            None => None,
        };
        // A local directory above a single file is made when the file is.
        if !options.dry_run && (destination.is_bucket() || !single) {
            destination.create(&source, to, &options).await?;
        }
        let (cautions, single) = if single {
            let cautions = ends.check_objects(&options, &filters).await?;
            (cautions, Some(single_plan(&source, &destination).await?))
        } else {
            let checked = ends.check_trees(&options, &filters, Unreadable::Fail);
            (checked.await?, None)
        };
        Ok(Self {
            options,
            source,
            destination,
            filters,
            checkpoint,
            single,
            cautions,
        })
    }

    /// Copies until the job is done or `cancel` is cancelled.
    ///
    /// `progress` gets one stage that counts objects, one that counts copied bytes, and a note for
    /// each object that fails or is ignored. A dry run calls `planned` with each action and key, and
    /// stops if that fails.
    pub async fn run(
        self,
        progress: Arc<dyn progress::Progress>,
        planned: impl FnMut(Action, &str) -> Result<()>,
        cancel: &CancellationToken,
    ) -> Report {
        let Self {
            options,
            source,
            destination,
            filters,
            checkpoint,
            single,
            cautions,
        } = self;
        let summary = Arc::new(Tally::new(&source, &destination, options.dry_run, progress));
        let resumed = checkpoint.as_ref().and_then(Checkpoint::done);
        let resumed = resumed.map(str::to_owned);
        if let Some(key) = &resumed {
            summary.note(&format!(
                "resuming after {key}; earlier keys are not checked again"
            ));
        }
        let source_links = SourceLinks::new(single.is_none().then(|| filters.clone()));
        let plan = single.unwrap_or_else(|| {
            plan(
                &options,
                &source,
                &destination,
                &filters,
                &resumed,
                &summary,
            )
        });
        let copier = Copier {
            source,
            destination,
            limit: RateLimit::new(options.bytes_per_second),
            check_new: options.check_new,
            cautions,
            source_links,
            turns: copy::Turns::new(),
            rules: options.rules,
        };
        let work = Work {
            threads: options.concurrency,
            limit: options.limit,
            dry_run: options.dry_run,
            plan,
            copier,
            summary: Arc::clone(&summary),
            progress: Progress::new(resumed),
            checkpoint,
        };
        let end = work.run(planned, cancel).await;
        Report {
            summary: summary.summary(),
            end,
        }
    }
}

/// What a checkpoint belongs to.
fn state(from: &Endpoint, to: &Endpoint, options: &Options) -> State {
    let is_relative = |it: &Endpoint| {
        let path = it.url.strip_prefix("file://").unwrap_or(&it.url);
        !path.contains("://") && !path.starts_with('/')
    };
    let directory = std::env::current_dir().ok();
    let directory = directory.filter(|_| is_relative(from) || is_relative(to));
    State {
        directory: directory.map(|it| it.to_string_lossy().into_owned()),
        format: 1,
        source: from.url.clone(),
        destination: to.url.clone(),
        rules: options.rules.clone(),
        filters: options.patterns.clone(),
        start: options.start.clone(),
        end: options.end.clone(),
        done: None,
    }
}

/// Fails where nothing can be meant: a prefix that is not there, or an empty place that the destination would be made equal to.
async fn check_source(source: &Place, destination: &Place, options: &Options) -> Result<()> {
    let nobody: Ignored = Arc::new(|_, _| {});
    let mut listing = source.list(None, &Filters::default(), false, nobody);
    while let Some(object) = listing.recv().await.transpose()? {
        let top = object.key.split('/').next().unwrap_or_default();
        if !options.rules.delete_dst || !IN_A_NEW_FILE_SYSTEM.contains(&top) {
            return Ok(());
        }
    }
    if let Some(bucket) = source.bucket().filter(|_| source.is_prefix()) {
        // A folder that earlier runs have drained still has its marker.
        if !options.rules.delete_dst && bucket.exists().await? {
            return Ok(());
        }
        return Err(
            Error::new(format!("there are no objects under {}", source.shown()))
                .hint("check that SRC is correct"),
        );
    }
    if options.rules.delete_dst {
        return Err(Error::new(format!(
            "{} is empty, and --delete-dst would delete everything in {}",
            source.shown(),
            destination.shown()
        ))
        .hint("check that SRC is correct and mounted"));
    }
    Ok(())
}

fn plan(
    options: &Options,
    source: &Place,
    destination: &Place,
    filters: &Filters,
    resumed: &Option<String>,
    summary: &Arc<Tally>,
) -> Plan {
    let from = match (resumed, &options.start) {
        (Some(done), _) => Some(From {
            key: done.clone(),
            inclusive: false,
        }),
        (None, Some(start)) => Some(From {
            key: start.clone(),
            inclusive: true,
        }),
        (None, None) => None,
    };
    let ignored: Ignored = {
        let summary = Arc::clone(summary);
        Arc::new(move |key, why| summary.ignored(key, why))
    };
    let nobody: Ignored = Arc::new(|_, _| {});
    let clean = !options.dry_run;
    Plan {
        source: source.list(from.clone(), filters, false, ignored),
        destination: destination.list(from, filters, clean, nobody),
        source_head: None,
        destination_head: None,
        source_ended: false,
        destination_ended: false,
        end: options.end.clone(),
    }
}

/// Of one object, or one file.
async fn single_plan(source: &Place, destination: &Place) -> Result<Plan> {
    let (_, nothing) = tokio::sync::mpsc::channel(1);
    let (_, nothing_either) = tokio::sync::mpsc::channel(1);
    Ok(Plan {
        source: nothing,
        destination: nothing_either,
        source_head: source.single().await?,
        destination_head: destination.single().await?,
        source_ended: true,
        destination_ended: true,
        end: None,
    })
}

/// A run.
struct Work {
    threads: usize,
    limit: Option<u64>,
    dry_run: bool,
    plan: Plan,
    copier: Copier,
    summary: Arc<Tally>,
    progress: Progress,
    checkpoint: Option<Checkpoint>,
}

/// One object that is worked on ended.
struct Ended {
    number: u64,
    weight: usize,
    key: String,
    outcome: Result<Done, Trouble>,
}

impl Work {
    /// Goes through the plan, several objects at once. Single objects may fail; an error ends all.
    async fn run(
        mut self,
        mut planned: impl FnMut(Action, &str) -> Result<()>,
        cancel: &CancellationToken,
    ) -> Result<End> {
        let mut save = tokio::time::interval(SAVE_EVERY);
        save.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut planning = true;
        let Self {
            threads,
            limit,
            dry_run,
            plan,
            copier,
            summary,
            progress,
            checkpoint,
        } = &mut self;
        let copier = &*copier;
        let mut running = FuturesUnordered::new();
        let mut limited = false;
        let (mut load, load_max) = (0, threads.saturating_mul(PACKED_PER_THREAD));
        let packs = copier.destination.volume().is_some();
        let is_mount_root = copier.destination.tree().is_some_and(Tree::is_mount_root);
        let is_reserved = |key: &str| {
            let below = copier.cautions.mount_roots.iter();
            let keys = below.filter_map(|root| key.strip_prefix(root.as_str()));
            keys.chain(is_mount_root.then_some(key))
                .filter_map(|key| key.split_once('/'))
                .any(|(top, _)| OF_THE_VOLUME.contains(&top))
        };
        let ended = loop {
            if !planning && running.is_empty() {
                break Ok(End::Finished);
            }
            tokio::select! {
                () = cancel.cancelled() => break Ok(End::Cancelled),
                _ = save.tick() => {
                    if let Some(checkpoint) = checkpoint
                        && let Err(failure) = checkpoint.save(progress.done())
                    {
                        break Err(failure);
                    }
                }
                Some(ended) = running.next(), if !running.is_empty() => {
                    let Ended { number, weight, key, outcome } = ended;
                    load -= weight;
                    progress.end(number, outcome.is_ok());
                    summary.ended(copier.source.name(&key), outcome);
                }
                next = plan.next(), if planning && load < load_max => {
                    let pair = match next {
                        Err(failure) => break Err(failure),
                        Ok(None) => {
                            planning = false;
                            continue;
                        }
                        Ok(Some(pair)) => pair,
                    };
                    let step = copier.decide(&pair);
                    let is_new = matches!(pair, Pair::Source(_));
                    let (object, at_source) = match pair {
                        Pair::Source(object) | Pair::Both(object, _) => (object, true),
                        Pair::Destination(object) => (object, false),
                    };
                    if at_source && limit.is_some_and(|limit| summary.found() >= limit) {
                        (planning, limited) = (false, true);
                        continue;
                    }
                    if at_source {
                        summary.one_found();
                    }
                    if step == Step::Skip || (!at_source && is_reserved(&object.key)) {
                        progress.pass(&object.key);
                        if at_source {
                            summary.skipped();
                        }
                    } else if *dry_run {
                        if let Some(action) = summary.would(step, object.bytes)
                            && let Err(failure) = planned(action, copier.source.name(&object.key))
                        {
                            break Err(failure);
                        }
                    } else {
                        if !at_source {
                            summary.one_more();
                        }
                        let number = progress.begin(&object.key);
                        let is_small = object.bytes <= PIECE / PACKED_PER_THREAD as u64;
                        let weight = if packs && is_small { 1 } else { PACKED_PER_THREAD };
                        load += weight;
                        running.push(async move {
                            let outcome = if is_new {
                                copier.add(&object).await
                            } else {
                                copier.run(step, &object).await
                            };
                            Ended { number, weight, key: object.key, outcome }
                        });
                    }
                }
            }
        };
        drop(running);
        if let Some(tree) = copier.destination.tree() {
            tree.files().idle().await;
        }
        let done = self.progress.done().map(str::to_owned);
        match self.checkpoint {
            None => {}
            // The next run may come days later, so it must not skip the keys before a failed one.
            Some(checkpoint) if matches!(ended, Ok(End::Finished)) && !limited => {
                checkpoint.remove()?;
            }
            Some(mut checkpoint) => checkpoint.save(done.as_deref())?,
        }
        ended
    }
}

#[cfg(test)]
mod tests;
