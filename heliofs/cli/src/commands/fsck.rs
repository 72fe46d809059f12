//! `heliofs fsck`: checks metadata, objects and data against each other, and lists affected files.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use heliofs_admin::volume::fsck::{self, Check, FsckOptions, FsckReport, Interrupt, Repair};
use heliofs_proto::ids::SegmentId;
use heliofs_proto::text::plural;

use crate::locate::buckets::find_keys;
use crate::locate::connect::{Access, Target};
use crate::locate::passphrase::PassphraseSource;
use crate::locate::paths::{Place, places};
use crate::locate::resolve::{Intent, names_volume};
use crate::locate::storage::credentials;
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::{self, show_size};
use crate::volume::{print_result, volume_key};

/// How deep to check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Level {
    /// Check that the metadata records are consistent.
    Meta,
    /// Also check that every object exists and has the right size.
    Exists,
    /// Also read and verify every byte of every object.
    Data,
}

/// What to check, and how deep.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// A META-URL with the volume's name, optionally followed by paths inside the volume; or paths
    /// in mounts.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// How deep to check.
    #[arg(long, value_enum, default_value = "exists")]
    level: Level,
    /// Resume after this segment, which an interrupted run prints.
    #[arg(long, value_name = "SEGMENT", value_parser = parse_segment)]
    from: Option<u64>,
    /// How many objects are read concurrently.
    #[arg(long, default_value_t = 4, value_name = "N")]
    threads: usize,
    /// Maximum bytes read per second. 0 means no limit.
    #[arg(long, value_parser = units::parse_size, default_value = "0", value_name = "SIZE")]
    limit: u64,
    /// Rewrite the data of damaged segments that can still be read.
    #[arg(long)]
    repair: bool,
    /// Declare that the proxies holding segments which are not uploaded yet are permanently lost.
    /// Nothing waits for those segments any more, and they count as damaged.
    #[arg(long)]
    give_up_dirty: bool,
    /// With --repair: a disk cache that may hold data which the bucket has lost. Unmount its mount
    /// first.
    #[arg(long, value_name = "DIR", requires = "repair")]
    cache_dir: Option<PathBuf>,
    /// With --repair: another bucket to restore whole objects from, such as a mirror's replica
    /// bucket or a copy of this one.
    #[arg(long, value_name = "BUCKET", requires = "repair")]
    bucket2: Option<String>,
    /// The access key for --bucket2 [default: HELIOFS_ACCESS_KEY2, or that of the volume's bucket].
    #[arg(long, value_name = "KEY", requires = "bucket2")]
    access_key2: Option<String>,
    /// The secret key for --bucket2. Prefer HELIOFS_SECRET_KEY2, which other users cannot see.
    #[arg(long, value_name = "KEY", requires = "bucket2")]
    secret_key2: Option<String>,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

fn parse_segment(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16)
        .map_err(|_| "expected 16 hex digits, as fsck prints them".to_owned())
}

impl Options {
    fn to_fsck(&self, places: Vec<Place>) -> Outcome<FsckOptions> {
        let second_keys = match self.bucket2 {
            Some(_) => find_keys(&self.access_key2, &self.secret_key2, "2")?,
            None => None,
        };
        Ok(FsckOptions {
            places,
            level: match self.level {
                Level::Meta => fsck::Level::Meta,
                Level::Exists => fsck::Level::Exists,
                Level::Data => fsck::Level::Data,
            },
            from: self.from.map(SegmentId),
            threads: self.threads,
            bytes_per_second: self.limit,
            repair: self.repair.then(|| Repair {
                cache_dir: self.cache_dir.clone(),
                second_bucket: self.bucket2.clone(),
                second_credentials: second_keys.map(credentials),
                key: Some(volume_key(&self.passphrase)),
            }),
            give_up_dirty: self.give_up_dirty,
        })
    }
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let mut verdict = Verdict::default();
    let whole = options.paths.len() == 1 && names_volume(&options.paths[0])?;
    if whole {
        let target = options.access.target(&options.paths[0], None)?;
        verdict = check(&options, &target, Vec::new(), json).await?;
    } else {
        let changes = options.repair || options.give_up_dirty;
        let intent = if changes {
            Intent::Manage
        } else {
            Intent::Inspect
        };
        let volumes = places(&options.access, &options.paths, intent)?;
        if options.from.is_some() && volumes.len() > 1 {
            return Err(Failure::usage(
                "--from resumes the check of one volume, but the paths are in several",
            )
            .hint("check each volume separately"));
        }
        for (target, places) in volumes {
            let of_this = check(&options, &target, places, json).await?;
            verdict.damaged |= of_this.damaged;
            if of_this.interrupted {
                verdict.interrupted = true;
                break;
            }
        }
    }
    match verdict {
        Verdict { damaged: true, .. } => Err(Failure::damaged("the volume is damaged").hint(
            "--repair saves what can still be read; other files must be restored or removed; at a \
             mirror, read the files on a mount whose token may write, which repairs the replica",
        )),
        Verdict {
            interrupted: true, ..
        } => Err(Failure::new("the check was interrupted")
            .hint("no damage was found so far; resume with --from")),
        Verdict { .. } => Ok(()),
    }
}

/// What a check has found.
#[derive(Clone, Copy, Default)]
struct Verdict {
    /// Damage is left; otherwise nothing is wrong as far as it came, or all of it was repaired.
    damaged: bool,
    /// It did not come to the end.
    interrupted: bool,
}

/// Checks the volume, or what is below some places in it, and prints the report.
async fn check(
    options: &Options,
    target: &Target,
    places: Vec<Place>,
    json: bool,
) -> Outcome<Verdict> {
    let wanted = options.to_fsck(places)?;
    let check = Check::open(target, &wanted).await?;
    // Until here a signal ends the process, because there is nothing to report yet.
    let mut stop = Stop::catch()?;
    let (bars, interrupt) = (Bars { json }, Interrupt::default());
    let mut running = std::pin::pin!(check.run(&bars, &interrupt));
    let report = loop {
        tokio::select! {
            biased;
            _ = stop.wait() => interrupt.interrupt(),
            report = &mut running => break report?,
        }
    };
    match json {
        true => print_result(&report)?,
        false => print(&report, options.level)?,
    }
    Ok(Verdict {
        damaged: report.is_damaged(),
        interrupted: report.interrupted,
    })
}

fn print(report: &FsckReport, level: Level) -> Outcome {
    let volume = &report.volume;
    for damage in &report.damages {
        let repaired = if damage.repaired { " (repaired)" } else { "" };
        output::line(format_args!("{}: {}{repaired}", damage.object, damage.what))?;
        for file in &damage.files {
            output::line(format_args!("  {}", output::name(file)))?;
        }
        let more = damage.files_total - damage.files.len() as u64;
        if more > 0 {
            output::line(format_args!(
                "  and {}",
                plural(more, "more file", "more files")
            ))?;
        }
    }
    for problem in &report.problems {
        output::line(format_args!("metadata: {problem}"))?;
    }
    if report.dirty_segments > 0 {
        output::line(format_args!(
            "{} not checked: proxies have not uploaded them yet (if those proxies are lost, use --give-up-dirty)",
            plural(report.dirty_segments, "segment is", "segments are")
        ))?;
    }
    if report.interrupted {
        output::line(match report.stopped_at {
            Some(SegmentId(from)) => format!("interrupted; go on with --from {from:016x}"),
            None => "interrupted before the records were compared; run the check again".to_owned(),
        })?;
    }
    if level == Level::Meta {
        return output::line(format_args!(
            "{volume}: {} inconsistencies in the metadata",
            report.problems.len()
        ));
    }
    output::line(format_args!(
        "{volume}: {} with {}, {} damaged, {} repaired",
        plural(report.segments, "segment", "segments"),
        show_size(report.bytes),
        report.damages.len(),
        show_size(report.repaired_bytes)
    ))
}
