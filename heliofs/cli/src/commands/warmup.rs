//! `heliofs warmup`: fills, checks or empties the cache of a mount or of its proxy group, or fills
//! a replica bucket.

mod files;
mod mount;
mod replica;

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use blockstore::store::warmup::{Action, Tier};
use clap::Args;
use heliofs_proto::text::plural;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;

use self::files::Listed;
use crate::locate::control::Warmed;
use crate::show::failure::{Failure, Outcome};
use crate::show::units::show_size;
use crate::show::{output, progress};

/// Bytes per request, so that the threads share a large file.
const PIECE_BYTES: u64 = 64 << 20;

/// How often data is fetched that keeps being written or moved.
const ROUNDS_MAX: usize = 3;

/// How many failed files, and how many incomplete ones, are named without `--json`.
const SHOWN: usize = 10;

/// Which files, and what to do with them.
#[derive(Args)]
pub(crate) struct Options {
    /// Files and directories on heliofs mounts.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Only report how much is cached. Exits with status 1 unless everything is.
    #[arg(long, conflicts_with = "evict")]
    check: bool,
    /// Remove the files' data from the cache.
    #[arg(long)]
    evict: bool,
    /// Use the cache of the mount's proxy group instead of the mount's own.
    #[arg(long)]
    proxies: bool,
    /// Copy the files into the mirror's replica bucket instead of a cache, and wait until they are
    /// there.
    #[arg(long, conflicts_with_all = ["evict", "proxies"])]
    replica: bool,
    /// Number of files, or parts of large files, to work on in parallel.
    #[arg(long, default_value_t = 16, value_name = "N")]
    threads: usize,
}

/// Where the data is to be.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Cache(Tier),
    Replica,
}

impl Options {
    fn place(&self) -> Place {
        match (self.replica, self.proxies) {
            (true, _) => Place::Replica,
            (false, true) => Place::Cache(Tier::Proxies),
            (false, false) => Place::Cache(Tier::Local),
        }
    }

    /// What is said of data that is there.
    fn state(&self) -> &'static str {
        if self.replica {
            "in the replica bucket"
        } else {
            "cached"
        }
    }
}

/// A part of a file.
struct Piece<'a> {
    file: &'a Listed,
    bytes: Range<u64>,
    /// The result of the latest request, or `None` if there is none.
    state: io::Result<Option<Warmed>>,
    /// Whether the data has moved between the last two requests, and is not cached.
    has_moved: bool,
}

impl<'a> Piece<'a> {
    fn all_of(file: &'a Listed) -> impl Iterator<Item = Self> {
        let starts = (0..file.length.max(1)).step_by(PIECE_BYTES as usize);
        starts.map(move |start| Self {
            file,
            bytes: start..file.length.min(start + PIECE_BYTES),
            state: Ok(None),
            has_moved: false,
        })
    }

    fn length(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    fn warmed(&self) -> Option<Warmed> {
        *self.state.as_ref().ok()?
    }

    /// Whether another round may help. The check of an outdated mount downloads what it misses.
    fn is_unsettled(&self) -> bool {
        let is_missing = self.warmed().is_some_and(|it| it.missing_bytes > 0);
        self.has_moved || is_missing && self.file.mount.is_outdated
    }

    fn apply(&mut self, action: Action, place: Place) {
        let (file, before) = (self.file, self.warmed());
        self.state = file
            .mount
            .apply(&file.path, self.bytes.clone(), action, place);
        self.has_moved = before.zip(self.warmed()).is_some_and(|(before, now)| {
            now.missing_bytes > 0 && now.placement != before.placement
        });
    }
}

pub(crate) fn run(options: &Options, json: bool) -> Outcome {
    let files = files::list(&options.paths)?;
    let outdated = files.iter().find(|file| file.mount.is_outdated);
    if let Some(file) = outdated {
        let place = file.mount.note.mount_point.display();
        let why = format!("the mount at {place} runs a release that cannot report what is cached");
        if options.check || options.evict || options.proxies || options.replica {
            return Err(Failure::new(why).hint("run `heliofs upgrade` on it, or mount it again"));
        }
        output::note(format_args!(
            "warning: {why}, so its files are checked by reading them again"
        ));
    }
    let mut pieces: Vec<Piece<'_>> = files.iter().flat_map(Piece::all_of).collect();
    if options.evict {
        pass(pieces.iter_mut(), Action::Evict, options, json);
    } else if options.check {
        pass(pieces.iter_mut(), Action::Check, options, json);
    } else if options.replica {
        replica::fill(&mut pieces, options, json)?;
    } else {
        for round in 0..ROUNDS_MAX {
            let due = pieces.iter_mut().filter(|it| round == 0 || it.has_moved);
            pass(due, Action::Fill, options, json);
            // Later files may have evicted earlier ones.
            pass(pieces.iter_mut(), Action::Check, options, json);
            if !pieces.iter().any(Piece::is_unsettled) {
                break;
            }
        }
    }
    let report = Report::of(&pieces);
    report.print(options, json)?;
    report.outcome(options)
}

/// Applies `action` to those of `pieces` that have not failed.
fn pass<'a, 'f: 'a>(
    pieces: impl Iterator<Item = &'a mut Piece<'f>>,
    action: Action,
    options: &Options,
    is_quiet: bool,
) {
    let pieces: Vec<_> = pieces.filter(|it| it.state.is_ok()).collect();
    let label = match action {
        Action::Fill => "warmup",
        Action::Check => "check",
        Action::Evict => "evict",
    };
    let bar = progress::bar(
        label,
        pieces.iter().map(|it| it.length()).sum(),
        true,
        is_quiet,
    );
    let queue = Mutex::new(pieces.into_iter());
    let next = || queue.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..options.threads.clamp(1, 256) {
            scope.spawn(|| {
                while let Some(piece) = next() {
                    piece.apply(action, options.place());
                    bar.inc(piece.length());
                }
            });
        }
    });
    bar.finish_and_clear();
}

/// The result, as `--json` shows it. The numbers leave out the files that failed.
#[derive(Default, Serialize)]
struct Report {
    files: usize,
    bytes: u64,
    missing_bytes: u64,
    /// The files that are not completely cached.
    incomplete: Vec<String>,
    failed: Vec<String>,
}

impl Report {
    fn of(pieces: &[Piece<'_>]) -> Self {
        let mut report = Self::default();
        for pieces in pieces.chunk_by(|_, next| next.bytes.start > 0) {
            let file = pieces[0].file;
            if let Some(error) = pieces.iter().find_map(|it| it.state.as_ref().err()) {
                report
                    .failed
                    .push(format!("{}: {error}", file.path.display()));
                continue;
            }
            let warmed = pieces.iter().filter_map(Piece::warmed);
            let missing: u64 = warmed.map(|it| it.missing_bytes).sum();
            if missing > 0 {
                report.incomplete.push(file.path.display().to_string());
            }
            report.files += 1;
            report.bytes += file.length;
            report.missing_bytes += missing;
        }
        report
    }

    fn print(&self, options: &Options, json: bool) -> Outcome {
        if json {
            return output::print_json(&json!(self));
        }
        let (files, bytes) = (self.files, show_size(self.bytes));
        if options.evict {
            output::line(format_args!(
                "evicted {} with {bytes}",
                plural(files, "file", "files")
            ))?;
        } else {
            let cached = show_size(self.bytes.saturating_sub(self.missing_bytes));
            let state = options.state();
            output::line(format_args!(
                "{cached} of {bytes} in {} are {state}",
                plural(files, "file", "files")
            ))?;
            for path in self.incomplete.iter().take(SHOWN) {
                output::line(format_args!(
                    "{}: not completely {state}",
                    output::name(path)
                ))?;
            }
        }
        self.failed.iter().take(SHOWN).try_for_each(output::line)
    }

    fn outcome(&self, options: &Options) -> Outcome {
        if let Some(first) = self.failed.first() {
            let count = self.failed.len();
            return Err(Failure::new(format!(
                "{} failed, such as {first}",
                plural(count, "file", "files")
            ))
            .hint("fix the cause and run the command again; cached data is not downloaded twice"));
        }
        if options.evict || self.incomplete.is_empty() {
            return Ok(());
        }
        let hint = match (options.check, options.place()) {
            (true, _) => "run the command without --check to fetch them",
            (false, Place::Replica) => "`heliofs mirror status` shows why they are not copied",
            (false, Place::Cache(Tier::Local)) => {
                "they must fit into the mount's --cache-size, and leave its --free-space-ratio of the disk free"
            }
            (false, Place::Cache(Tier::Proxies)) => {
                "they must fit into the proxies' --disk-quota; their logs show other causes"
            }
        };
        let (count, state) = (self.incomplete.len(), options.state());
        Err(Failure::new(format!(
            "{} not completely {state}",
            plural(count, "file is", "files are")
        ))
        .hint(hint))
    }
}
