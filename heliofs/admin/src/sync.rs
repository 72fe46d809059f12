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
mod links;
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

/// So many failures without one success: it is not about single objects.
const HOPELESS: u64 = 100;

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
    /// A file that records progress, so that the same job can resume. A complete run removes it.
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
    /// An error if a listing failed, the checkpoint could not be written, or the first 100 objects
    /// all failed.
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
        let checkpoint = match &options.checkpoint {
            Some(path) => Some(Checkpoint::open(path, state(from, to, &options))?),
            None => None,
        };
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
        // A local directory above a single file is made when the file is.
        if !options.dry_run && (destination.is_bucket() || !single) {
            destination.create(to, &options).await?;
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
    if listing.recv().await.transpose()?.is_some() {
        return Ok(());
    }
    if source.is_prefix() {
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
                    if summary.failed_only(HOPELESS) {
                        break Err(Error::new(format!("{HOPELESS} objects failed, and none succeeded")));
                    }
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
            Some(checkpoint)
                if matches!(ended, Ok(End::Finished))
                    && !limited
                    && !self.summary.has_failures() =>
            {
                checkpoint.remove()?;
            }
            Some(mut checkpoint) => checkpoint.save(done.as_deref())?,
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::progress::Silent;

    async fn prepare(root: &Path, options: Options) -> Result<Job> {
        let [from, to] = ["from", "to"].map(|name| Endpoint {
            url: root.join(name).display().to_string(),
            ..Endpoint::default()
        });
        fs::create_dir_all(&from.url).unwrap();
        fs::write(root.join("from/file"), "content").unwrap();
        // A program must be able to spawn it.
        let prepared = tokio::spawn(async move { Job::prepare(&from, &to, options).await });
        prepared.await.unwrap()
    }

    #[tokio::test]
    async fn a_dry_run_names_what_the_real_run_copies() {
        let root = tempfile::tempdir().unwrap();
        for dry_run in [true, false] {
            let options = Options {
                dry_run,
                ..Options::default()
            };
            let job = prepare(root.path(), options).await.unwrap();
            let mut actions = Vec::new();
            let planned = |action, key: &str| {
                actions.push((action, key.to_owned()));
                Ok(())
            };
            let report = job
                .run(Arc::new(Silent), planned, &CancellationToken::new())
                .await;
            assert_eq!(report.end.unwrap(), End::Finished);
            assert_eq!((report.summary.copied, report.summary.copied_bytes), (1, 7));
            assert_eq!(actions == [(Action::Copy, "file".to_owned())], dry_run);
            assert_eq!(root.path().join("to/file").exists(), !dry_run);
        }
    }

    #[tokio::test]
    async fn contradictory_options_are_rejected_before_anything_is_created() {
        let root = tempfile::tempdir().unwrap();
        let checkpoint = Some(root.path().join("checkpoint"));
        let rules = Rules {
            delete_src: true,
            delete_dst: true,
            ..Rules::default()
        };
        for options in [
            Options {
                concurrency: 0,
                ..Options::default()
            },
            Options {
                dry_run: true,
                checkpoint,
                ..Options::default()
            },
            Options {
                rules,
                ..Options::default()
            },
        ] {
            assert!(prepare(root.path(), options).await.is_err());
            assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
        }
    }

    #[tokio::test]
    async fn a_move_keeps_a_file_that_the_destination_only_links_to() {
        // Through another network mount, the same file looks like an equal one.
        for target in ["from/file", "equal"] {
            let root = tempfile::tempdir().unwrap();
            let (from, to) = (root.path().join("from/file"), root.path().join("to"));
            fs::create_dir(&to).unwrap();
            fs::write(root.path().join("equal"), "content").unwrap();
            std::os::unix::fs::symlink(root.path().join(target), to.join("file")).unwrap();
            let mut options = Options::default();
            options.rules.delete_src = true;
            let job = prepare(root.path(), options).await.unwrap();
            let report = job
                .run(Arc::new(Silent), |_, _| Ok(()), &CancellationToken::new())
                .await;
            assert_eq!(report.summary.failed, 1);
            assert!(from.exists());
            assert_eq!(fs::read_dir(to).unwrap().count(), 1);
        }
    }

    /// Writes the files and the links (`-> TARGET`), and syncs `from` to `to`. Returns the failures.
    async fn sync(root: &Path, entries: &[(&str, &str)], rules: Rules) -> u64 {
        for (name, content) in entries {
            let path = root.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            match content.strip_prefix("-> ") {
                Some(target) => std::os::unix::fs::symlink(target, path).unwrap(),
                None => fs::write(path, content).unwrap(),
            }
        }
        let options = Options {
            rules,
            ..Options::default()
        };
        let job = prepare(root, options).await.unwrap();
        let cancel = CancellationToken::new();
        job.run(Arc::new(Silent), |_, _| Ok(()), &cancel)
            .await
            .summary
            .failed
    }

    #[tokio::test]
    async fn links_in_the_destination_never_make_two_keys_one_file() {
        let root = tempfile::tempdir().unwrap();
        let read = |name| fs::read_to_string(root.path().join(name)).unwrap();
        let entries = [
            ("from/v1/f", "one"),
            ("from/work/f", "another"),
            ("to/v1/f", "one"),
            ("to/work", "-> v1"),
            ("from/a/f", "a"),
            ("from/b/f", "b"),
            ("disk/other", ""),
            ("to/a", "-> ../disk"),
            ("to/b", "-> ../disk"),
            ("from/latest", "same"),
            ("to/old", "same"),
            ("to/latest", "-> old"),
        ];
        let rules = Rules {
            delete_dst: true,
            ..Rules::default()
        };
        assert_eq!(sync(root.path(), &entries, rules).await, 2);
        assert_eq!([read("to/v1/f"), read("to/latest")], ["one", "same"]);
    }

    fn read(root: &tempfile::TempDir, name: &str) -> String {
        fs::read_to_string(root.path().join(name)).unwrap()
    }

    #[tokio::test]
    async fn a_newer_file_is_kept_behind_a_link_and_although_it_is_checked() {
        let rules = |update: bool, check_all| Rules {
            update,
            check_all,
            ignore_existing: !update,
            ..Rules::default()
        };
        for rules in [rules(false, false), rules(true, false), rules(true, true)] {
            let root = tempfile::tempdir().unwrap();
            let names = ["plain", "linked", "data/below"];
            fs::create_dir_all(root.path().join("from/data")).unwrap();
            for name in names {
                let path = root.path().join("from").join(name);
                fs::write(&path, "older").unwrap();
                let file = fs::File::open(path).unwrap();
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
            let entries = [
                ("to/plain", "newer"),
                ("disk/below", "newer"),
                ("to/linked", "-> plain"),
                ("to/data", "-> ../disk"),
            ];
            assert_eq!(sync(root.path(), &entries, rules.clone()).await, 0);
            for name in names {
                assert_eq!(read(&root, &format!("to/{name}")), "newer", "{rules:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_link_in_the_destination_leads_no_write_into_the_source() {
        let root = tempfile::tempdir().unwrap();
        let entries = [
            ("from/v1/f", "one"),
            ("from/current/f", "another"),
            ("from/current/new/f", "new"),
            ("to/current", "-> ../from/v1"),
        ];
        assert_eq!(sync(root.path(), &entries, Rules::default()).await, 2);
        assert_eq!(read(&root, "from/v1/f"), "one");
        assert!(!root.path().join("from/v1/new").exists());
    }

    #[tokio::test]
    async fn no_copy_replaces_what_a_link_in_the_source_leads_to() {
        let direct = [("to/a/blob", "only")];
        let chained = [("disk/blob", "only"), ("to/a/blob", "-> ../../disk/blob")];
        for target in [&direct[..], &chained] {
            let root = tempfile::tempdir().unwrap();
            let source = [
                ("from/a/blob", "another"),
                ("from/z/link", "-> ../../to/a/blob"),
                ("from/unlinked", "longer"),
                ("to/unlinked", "old"),
            ];
            let entries = [target, &source].concat();
            assert_eq!(sync(root.path(), &entries, Rules::default()).await, 1);
            let found = ["from/z/link", "to/z/link", "to/unlinked"].map(|it| read(&root, it));
            assert_eq!(found, ["only", "only", "longer"]);
        }
    }

    #[tokio::test]
    async fn a_file_may_be_copied_over_itself_through_a_link() {
        let root = tempfile::tempdir().unwrap();
        let rules = Rules {
            force_update: true,
            ..Rules::default()
        };
        let entries = [("to/same", "data"), ("from/same", "-> ../to/same")];
        assert_eq!(sync(root.path(), &entries, rules).await, 0);
        assert_eq!(read(&root, "from/same"), "data");
    }

    #[tokio::test]
    async fn a_link_is_replaced_although_the_source_has_a_link_to_the_same_file() {
        let root = tempfile::tempdir().unwrap();
        let entries = [
            ("disk/v1", "one"),
            ("disk/v2", "two"),
            ("to/current", "-> ../disk/v1"),
            ("from/current", "-> ../disk/v2"),
            ("from/previous", "-> ../disk/v1"),
        ];
        assert_eq!(sync(root.path(), &entries, Rules::default()).await, 0);
        let found = ["to/current", "to/previous"].map(|it| read(&root, it));
        assert_eq!(found, ["two", "one"]);
    }

    #[tokio::test]
    async fn a_file_is_replaced_although_the_source_links_to_another_of_its_names() {
        let root = tempfile::tempdir().unwrap();
        let at = |name| root.path().join(name);
        for directory in ["from", "to"] {
            fs::create_dir(at(directory)).unwrap();
        }
        fs::write(at("to/log"), "rotated").unwrap();
        fs::hard_link(at("to/log"), at("from/log.1")).unwrap();
        let entries = [("from/log", "new"), ("from/previous", "-> log.1")];
        assert_eq!(sync(root.path(), &entries, Rules::default()).await, 0);
        let found = ["to/log", "to/previous"].map(|it| read(&root, it));
        assert_eq!(found, ["new", "rotated"]);
    }

    #[tokio::test]
    async fn no_deletion_breaks_a_chain_of_links_from_the_source() {
        let root = tempfile::tempdir().unwrap();
        let rules = Rules {
            delete_dst: true,
            ..Rules::default()
        };
        let entries = [
            ("disk/blob", "only"),
            ("to/a/hop", "-> ../../disk/blob"),
            ("from/z/link", "-> ../../to/a/hop"),
        ];
        assert_eq!(sync(root.path(), &entries, rules).await, 1);
        assert_eq!(read(&root, "from/z/link"), "only");
    }

    #[tokio::test]
    async fn no_deletion_takes_the_target_of_a_link_in_the_source() {
        let root = tempfile::tempdir().unwrap();
        let mut rules = Rules {
            delete_dst: true,
            ..Rules::default()
        };
        let entries = [("to/a/blob", "only"), ("from/z/link", "-> ../../to/a/blob")];
        assert_eq!(sync(root.path(), &entries, rules.clone()).await, 1);
        assert_eq!(
            [read(&root, "from/z/link"), read(&root, "to/z/link")],
            ["only"; 2]
        );

        let root = tempfile::tempdir().unwrap();
        (rules.delete_dst, rules.delete_src) = (false, true);
        let entries = [("from/a", "data"), ("from/z/latest", "-> ../a")];
        sync(root.path(), &entries, rules.clone()).await;
        assert_eq!(
            [read(&root, "to/a"), read(&root, "to/z/latest")],
            ["data"; 2]
        );
        assert_eq!(sync(root.path(), &[], rules).await, 0);
        assert!(!root.path().join("from/a").exists());
    }

    #[tokio::test]
    async fn a_link_in_the_destination_does_not_count_as_a_copy_of_its_target() {
        let deleting = Rules {
            delete_dst: true,
            ignore_existing: true,
            ..Rules::default()
        };
        let replaced = ("from/old", "a longer file");
        for (rules, target) in [(Rules::default(), replaced), (deleting, ("from/other", ""))] {
            let root = tempfile::tempdir().unwrap();
            let entries = [
                ("from/latest", "same"),
                ("to/old", "same"),
                ("to/latest", "-> old"),
                target,
            ];
            assert_eq!(sync(root.path(), &entries, rules).await, 0);
            assert_eq!(fs::read(root.path().join("to/latest")).unwrap(), b"same");
        }
    }

    #[tokio::test]
    async fn the_copy_that_replaces_a_link_is_as_private_as_its_target() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().unwrap();
        let target = root.path().join("secret");
        fs::write(&target, "same").unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o600)).unwrap();
        let entries = [("from/key", "same"), ("to/key", "-> ../secret")];
        assert_eq!(sync(root.path(), &entries, Rules::default()).await, 0);
        let copy = fs::symlink_metadata(root.path().join("to/key")).unwrap();
        assert_eq!(copy.permissions().mode(), 0o100_600);
    }

    #[tokio::test]
    async fn a_file_replaces_a_directory_only_if_that_has_no_files_and_may_be_deleted() {
        let root = tempfile::tempdir().unwrap();
        let entries = [("from/out", "whole"), ("to/out/year/part", "old")];
        assert_eq!(sync(root.path(), &entries, Rules::default()).await, 1);
        fs::remove_file(root.path().join("to/out/year/part")).unwrap();
        assert_eq!(sync(root.path(), &[], Rules::default()).await, 1);
        let deleting = Rules {
            delete_dst: true,
            ..Rules::default()
        };
        assert_eq!(sync(root.path(), &[], deleting).await, 0);
        assert_eq!(fs::read(root.path().join("to/out")).unwrap(), b"whole");
    }

    #[tokio::test]
    async fn an_update_between_files_keeps_the_newer_one_within_one_second() {
        for (there, millis, expected) in [
            ("1", 1100, "2"),
            ("33", 1300, "33"),
            // Its file system may have only whole seconds.
            ("4", 1000, "4"),
        ] {
            let root = tempfile::tempdir().unwrap();
            for (name, content, millis) in [("to", there, millis), ("from", "2", 1200)] {
                let path = root.path().join(name).join("step");
                fs::create_dir(root.path().join(name)).unwrap();
                fs::write(&path, content).unwrap();
                let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(millis);
                fs::File::open(path).unwrap().set_modified(time).unwrap();
            }
            let rules = Rules {
                update: true,
                ..Rules::default()
            };
            assert_eq!(sync(root.path(), &[], rules).await, 0);
            let found = fs::read_to_string(root.path().join("to/step")).unwrap();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_checkpoint_with_relative_paths_belongs_to_its_working_directory() {
        let root = tempfile::tempdir().unwrap();
        let end = Endpoint {
            url: "data".to_owned(),
            ..Endpoint::default()
        };
        let here = state(&end, &end, &Options::default());
        for (directory, is_accepted) in [
            (here.directory.clone(), true),
            (Some("/else".to_owned()), false),
            (None, true),
        ] {
            let path = tempfile::tempdir_in(&root).unwrap().keep().join("state");
            Checkpoint::open(
                &path,
                State {
                    directory,
                    ..here.clone()
                },
            )
            .unwrap();
            assert_eq!(Checkpoint::open(&path, here.clone()).is_ok(), is_accepted);
        }
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_move_follows_a_link_to_a_directory_unless_that_shows_the_source() {
        use nix::mount::{MntFlags, MsFlags, mount, umount2};

        for (target, is_kept) in [("export/d", true), ("disk", false)] {
            let root = tempfile::tempdir().unwrap();
            let at = |path| root.path().join(path);
            let (tmpfs, overlay, flags) = (Some("tmpfs"), Some("overlay"), MsFlags::empty());
            mount(tmpfs, root.path(), tmpfs, flags, None::<&str>).unwrap();
            for directory in ["from/d", "to", "disk", "export", "lower", "work"] {
                fs::create_dir_all(at(directory)).unwrap();
            }
            fs::write(at("from/d/only"), "content").unwrap();
            std::os::unix::fs::symlink(at(target), at("to/d")).unwrap();
            // Like a network mount, an overlay shows the source on another device.
            let layers = format!(
                "lowerdir={0}/lower,upperdir={0}/from,workdir={0}/work",
                root.path().display()
            );
            mount(overlay, &at("export"), overlay, flags, Some(&*layers)).unwrap();
            let mut options = Options::default();
            options.rules.delete_src = true;
            let job = prepare(root.path(), options).await.unwrap();
            let report = job
                .run(Arc::new(Silent), |_, _| Ok(()), &CancellationToken::new())
                .await;
            let found = [at("from/d/only").exists(), at("disk/only").exists()];
            umount2(root.path(), MntFlags::MNT_DETACH).unwrap();
            assert_eq!(found, [is_kept, !is_kept], "{report:?}");
        }
    }
}
