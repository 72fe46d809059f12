//! `heliofs sync`: copies new and changed objects between buckets, volumes and local directories.

mod volumes;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use futures::FutureExt;
use heliofs_admin::progress::{Progress, Stage, Unit};
use heliofs_admin::sync::{
    self, Access, Action, Change, End, Endpoint, Job, Preserve, PreservingJob, Rules, Summary,
};
use heliofs_admin::volume::storage::StorageKind;
use heliofs_proto::text::plural;
use indicatif::ProgressBar;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::volumes::VolumeFlags;
use crate::locate::buckets::find_keys;
use crate::locate::storage::{Writing, region_of};
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome};
use crate::show::units::{self, show_size};
use crate::show::{output, progress};

/// The source, the destination and what to copy.
#[derive(Args)]
pub(crate) struct Options {
    /// A path, file:///PATH, helio://HOST[:PORT]/VOLUME[/PATH], s3://BUCKET[/PREFIX],
    /// gs://BUCKET[/PREFIX],
    /// az://CONTAINER@ACCOUNT[/PREFIX] or http[s]://HOST[:PORT]/BUCKET[/PREFIX]. Everything
    /// under it is copied. Without a trailing slash it names a single file or object, if one exists.
    #[arg(value_name = "SRC")]
    source: String,
    /// The destination, in the same form. A missing bucket or directory is created.
    #[arg(value_name = "DST")]
    destination: String,
    /// SRC's access key, or HELIOFS_ACCESS_KEY. Read-only credentials are sufficient.
    #[arg(long, value_name = "KEY")]
    access_key: Option<String>,
    /// SRC's secret key. Prefer HELIOFS_SECRET_KEY, because other users can read the process list.
    #[arg(long, value_name = "KEY")]
    secret_key: Option<String>,
    /// DST's access key, or HELIOFS_ACCESS_KEY2 [default: SRC's, if SRC is on the same server or is
    /// not a bucket].
    #[arg(long, value_name = "KEY")]
    access_key2: Option<String>,
    /// DST's secret key. Prefer HELIOFS_SECRET_KEY2.
    #[arg(long, value_name = "KEY")]
    secret_key2: Option<String>,
    /// The region of SRC's bucket, if its URL does not include it.
    #[arg(long, default_value = "", hide_default_value = true)]
    region: String,
    /// The region of DST's bucket, if its URL does not include it.
    #[arg(
        long,
        default_value = "",
        value_name = "REGION",
        hide_default_value = true
    )]
    region2: String,
    #[command(flatten)]
    patterns: Patterns,
    /// Between directories or volumes, also preserve owners, modes, times, symbolic and hard links, special
    /// files, holes and extended attributes, including ACLs. A file is then copied if its size or
    /// modification time differs.
    #[arg(short = 'a', long, alias = "archive")]
    preserve: bool,
    /// With --preserve, leave out these attributes, separated by commas.
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        requires = "preserve"
    )]
    no_preserve: Vec<Attribute>,
    /// Show what would be done, and change nothing.
    #[arg(long, alias = "dry", conflicts_with = "checkpoint")]
    dry_run: bool,
    /// Copy objects that are newer at SRC, and keep those that are newer at DST.
    #[arg(short, long)]
    update: bool,
    /// Copy all objects, even if they look equal.
    #[arg(short, long)]
    force_update: bool,
    /// Copy only objects that already exist at DST.
    #[arg(long, alias = "ignore-non-existing")]
    existing: bool,
    /// Copy only objects that do not exist at DST.
    #[arg(long)]
    ignore_existing: bool,
    /// Delete each object from SRC after it was copied or found identical at DST.
    #[arg(long)]
    delete_src: bool,
    /// Delete objects from DST that do not exist at SRC. Excluded objects are kept.
    #[arg(long, conflicts_with = "delete_src")]
    delete_dst: bool,
    /// Compare the content of objects that exist on both sides, and copy those that differ.
    #[arg(long)]
    check_all: bool,
    /// Read each copied object back and verify it.
    #[arg(long)]
    check_new: bool,
    /// How many objects to copy concurrently. Each uses up to 24 MiB of memory. Into a volume,
    /// eight times as many small files are copied at once.
    #[arg(short = 'p', long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: u16,
    /// The most bytes per second to read from SRC. 0 means no limit.
    #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
    bwlimit: u64,
    /// Stop after this many objects of SRC.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// The first key to process, relative to SRC.
    #[arg(short, long, value_name = "KEY")]
    start: Option<String>,
    /// The last key to process, relative to SRC.
    #[arg(short, long, value_name = "KEY")]
    end: Option<String>,
    /// Record progress in this file, so that the same command resumes after an interruption. A
    /// run that reaches the last key removes the file, even if objects have failed.
    #[arg(long, value_name = "FILE")]
    checkpoint: Option<PathBuf>,
    #[command(flatten)]
    writing: Writing,
    #[command(flatten)]
    volumes: VolumeFlags,
}

/// What `--no-preserve` can leave out.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Attribute {
    /// The user and the group.
    Owner,
    /// All extended attributes and ACLs.
    Xattrs,
    /// The ACLs of an NFSv4 mount.
    Nfs4Acls,
}

fn preserve(except: &[Attribute]) -> Preserve {
    let mut preserve = Preserve::default();
    preserve.owner = !except.contains(&Attribute::Owner);
    preserve.xattrs = !except.contains(&Attribute::Xattrs);
    preserve.nfs4_acls = !except.contains(&Attribute::Nfs4Acls);
    preserve
}

/// A job whose source and destination were checked.
enum Prepared {
    Objects(Box<Job>),
    Tree(Box<PreservingJob>),
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let keys = keys(&options)?;
    let mut access = Access::default();
    let settings = options.writing.settings()?;
    (access.sse, access.storage_class) = (settings.sse, settings.storage_class);
    let copied = match volumes::open(&options, &keys, &mut access).await {
        Ok(()) => Box::pin(copy(options, keys, &access, json)).await,
        Err(failure) => Err(failure),
    };
    copied.and(volumes::close(access).await)
}

async fn copy(options: Options, keys: (Keys, Keys), access: &Access, json: bool) -> Outcome {
    let (source_keys, destination_keys) = keys;
    let region = |url: &str, given: &str| region_of(StorageKind::of_url(url), url, given);
    let source = Endpoint {
        region: region(&options.source, &options.region),
        url: options.source,
        credentials: source_keys,
    };
    let destination = Endpoint {
        region: region(&options.destination, &options.region2),
        url: options.destination,
        credentials: destination_keys,
    };
    let again = match options.checkpoint {
        Some(_) => "run the same command to resume from the checkpoint",
        None => "run the same command to copy the remaining objects",
    };
    let settings = sync::Options {
        rules: Rules {
            update: options.update,
            force_update: options.force_update,
            existing: options.existing,
            ignore_existing: options.ignore_existing,
            check_all: options.check_all,
            delete_src: options.delete_src,
            delete_dst: options.delete_dst,
        },
        patterns: options.patterns.0,
        dry_run: options.dry_run,
        check_new: options.check_new,
        concurrency: options.threads.into(),
        bytes_per_second: options.bwlimit,
        limit: options.limit,
        start: options.start,
        end: options.end,
        checkpoint: options.checkpoint,
    };
    let job = if options.preserve {
        let preserve = preserve(&options.no_preserve);
        let job = PreservingJob::prepare_with(&source, &destination, settings, preserve, access);
        Prepared::Tree(Box::new(job.await?))
    } else {
        Prepared::Objects(Box::new(
            Job::prepare_with(&source, &destination, settings, access).await?,
        ))
    };

    // A dry run prints lines of its own.
    let bar = progress::bar("sync", 0, false, json || options.dry_run);
    let shown = Arc::new(SyncBar {
        bar: bar.clone(),
        json,
    });
    let plan = |verb: &str, key: &str| match json {
        true => Ok(()),
        false => output::line(format_args!("{verb} {}", output::name(key))),
    };
    let planned_object = |action, key: &str| match action {
        Action::Copy => plan("copy", key),
        Action::Compare => plan("compare", key),
        Action::Delete => plan("delete at DST", key),
    };
    let planned_entry = |change, path: &str| match change {
        Change::Copy => plan("copy", path),
        Change::Link => plan("link", path),
        Change::Delete => plan("delete at DST", path),
        _ => plan("update", path),
    };
    let (mut stop, cancel) = (Stop::catch()?, CancellationToken::new());
    let mut running = match job {
        Prepared::Objects(job) => job.run(shown, planned_object, &cancel).boxed_local(),
        Prepared::Tree(job) => job.run(shown, planned_entry, &cancel).boxed_local(),
    };
    let (report, signal) = tokio::select! {
        report = &mut running => (report, None),
        signal = stop.wait() => {
            cancel.cancel();
            (running.await, Some(signal))
        }
    };
    bar.finish_and_clear();
    match json {
        true => output::print_json(&json!(report.summary))?,
        false => output::line(describe(&report.summary))?,
    }
    if let (End::Cancelled, Some(signal)) = (report.end?, signal) {
        return Err(Failure::new(format!("stopped by {signal}")).hint(again));
    }
    match report.summary.failed {
        0 => Ok(()),
        failed if options.preserve => Err(Failure::new(format!(
            "the copy is not exact: {failed} of its files failed"
        ))
        .hint("fix the listed causes and run the command again; only root can preserve every owner, and --no-preserve leaves attributes out")),
        failed => Err(
            Failure::new(format!("{} could not be synchronised", plural(failed, "object", "objects")))
                .hint("run the same command to retry them; rename or exclude those whose names were rejected"),
        ),
    }
}

type Keys = Option<(String, String)>;

/// Keys of SRC and DST. When only one of them is a bucket, or both are of one server, the keys of one are those of the other.
fn keys(options: &Options) -> Outcome<(Keys, Keys)> {
    let first = find_keys(&options.access_key, &options.secret_key, "")?;
    let second = find_keys(&options.access_key2, &options.secret_key2, "2")?;
    Ok(assign(&options.source, &options.destination, first, second))
}

fn assign(source: &str, destination: &str, first: Keys, second: Keys) -> (Keys, Keys) {
    let is_volume = |url| sync::split_volume_url(url).is_some();
    let shared = match (server(source), server(destination)) {
        (None, _) | (_, None) => true,
        // A volume has stored credentials, which those of another bucket must not replace.
        _ if is_volume(destination) => false,
        _ if is_volume(source) && second.is_none() => return (None, first),
        (source, destination) => source == destination,
    };
    match shared {
        true => (first.clone().or(second.clone()), second.or(first)),
        false => (first, second),
    }
}

/// Equal for buckets that accept the same credentials, and `None` for a local path.
fn server(url: &str) -> Option<(StorageKind, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let host = rest.split('/').next().unwrap_or_default();
    let server = match scheme {
        "file" => return None,
        // These name a bucket of the vendor's own service instead of a host.
        "s3" | "gs" => "",
        "az" => host.rsplit('@').next().unwrap_or_default(),
        _ => host,
    };
    Some((StorageKind::of_url(url), server))
}

fn describe(summary: &Summary) -> String {
    let mut text = format!(
        "{}copied {} of {} ({}), skipped {}",
        if summary.dry_run { "dry run: " } else { "" },
        summary.copied,
        plural(summary.found, "object", "objects"),
        show_size(summary.copied_bytes),
        summary.skipped
    );
    for (name, count) in [
        ("updated", summary.updated),
        ("checked", summary.checked),
        ("deleted", summary.deleted),
        ("gone before they were copied", summary.lost),
        ("ignored", summary.ignored),
        ("failed", summary.failed),
    ] {
        if count > 0 {
            text.push_str(&format!(", {name} {count}"));
        }
    }
    text
}

/// Shows both stages of a sync in one bar: objects as its position, and bytes in its label.
struct SyncBar {
    bar: ProgressBar,
    json: bool,
}

impl Progress for SyncBar {
    fn stage(&self, _name: &str, _total: u64, unit: Unit) -> Box<dyn Stage> {
        match unit {
            Unit::Items => Box::new(Objects(self.bar.clone())),
            Unit::Bytes => Box::new(CopiedBytes(self.bar.clone(), AtomicU64::new(0))),
        }
    }

    fn note(&self, text: &str) {
        if !self.json {
            self.bar.suspend(|| output::note(text));
        }
    }
}

struct Objects(ProgressBar);

impl Stage for Objects {
    fn advance(&self, amount: u64) {
        self.0.inc(amount);
    }

    fn extend(&self, amount: u64) {
        self.0.inc_length(amount);
    }
}

struct CopiedBytes(ProgressBar, AtomicU64);

impl Stage for CopiedBytes {
    fn advance(&self, amount: u64) {
        let total = self.1.fetch_add(amount, Ordering::Relaxed) + amount;
        self.0.set_message(format!("sync {}", show_size(total)));
    }

    fn extend(&self, _amount: u64) {}
}

/// `--include` (true) and `--exclude` in the order in which they were typed, which `#[derive(Args)]` loses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Patterns(Vec<(bool, String)>);

impl FromArgMatches for Patterns {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut patterns = Vec::new();
        for (id, include) in [("include", true), ("exclude", false)] {
            let given = matches.get_many::<String>(id).into_iter().flatten();
            let places = matches.indices_of(id).into_iter().flatten();
            patterns.extend(
                places
                    .zip(given)
                    .map(|(at, text)| (at, include, text.clone())),
            );
        }
        patterns.sort();
        let patterns = patterns.into_iter();
        Ok(Self(
            patterns.map(|(_, include, text)| (include, text)).collect(),
        ))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Patterns {
    fn augment_args(command: Command) -> Command {
        let pattern = |name: &'static str, help: &'static str| {
            Arg::new(name)
                .long(name)
                .value_name("PATTERN")
                .action(ArgAction::Append)
                .help(help)
        };
        command
            .arg(pattern(
                "include",
                "Include matching keys, even if a later pattern excludes them. Can be repeated; the first match decides",
            ))
            .arg(pattern(
                "exclude",
                "Exclude matching keys: NAME, *.tmp, dir/ (at any depth), /from/the/top, a/**/b. Can be repeated",
            ))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[cfg(test)]
mod tests {
    use super::{assign, server};

    #[test]
    fn one_pair_of_credentials_belongs_to_the_bucket_and_not_to_the_volume() {
        let keys = || Some(("access".to_owned(), "secret".to_owned()));
        let (volume, bucket) = ("helio://host/volume", "http://host/bucket");
        assert_eq!(assign(volume, bucket, keys(), None), (None, keys()));
        assert_eq!(assign(bucket, volume, keys(), None), (keys(), None));
        assert_eq!(assign("/path", volume, keys(), None).1, keys());
    }

    #[test]
    fn credentials_are_shared_only_within_one_service_or_account() {
        for (source, destination, is_shared) in [
            ("s3://one", "s3://two", true),
            ("gs://one", "gs://two/x", true),
            ("az://one@acme", "az://two@acme/x", true),
            ("az://one@acme", "az://one@other", false),
            ("s3://one", "gs://one", false),
            ("gs://one", "http://one/two", false),
        ] {
            let found = server(source) == server(destination);
            assert_eq!(found, is_shared, "{source} {destination}");
        }
    }
}
