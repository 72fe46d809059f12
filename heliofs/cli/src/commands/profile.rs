//! `heliofs profile`: what programs ask a mount for, and what it costs them.

mod line;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{Local, NaiveDateTime};
use clap::Args;
use heliofs_proto::text::plural;
use parking_lot::Mutex;
use serde_json::json;

use crate::locate::mounts;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;
use crate::show::units::parse_duration;
use line::Line;

/// In the root of every mount.
const ACCESS_LOG: &str = ".accesslog";

const INTERVAL: Duration = Duration::from_secs(2);

/// Shorter ones can't be read.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// What to look at.
#[derive(Args)]
pub(crate) struct Options {
    /// A mount point, or a log saved with `cat MOUNTPOINT/.accesslog > LOGFILE`. JuiceFS access
    /// logs work too.
    #[arg(value_name = "MOUNTPOINT|LOGFILE")]
    path: PathBuf,
    #[command(flatten)]
    filter: Filter,
    /// The period that each table covers [default: 2s for a mount, the whole file for a log].
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    interval: Option<Duration>,
    /// Exit after this many tables.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

/// Whose operations count; all if nobody is named.
#[derive(Args, Clone)]
struct Filter {
    /// Count only operations by these user IDs, separated by commas.
    #[arg(long, value_name = "UID", value_delimiter = ',')]
    uid: Vec<u32>,
    /// Count only operations by these group IDs.
    #[arg(long, value_name = "GID", value_delimiter = ',')]
    gid: Vec<u32>,
    /// Count only operations by these thread IDs. For a single-threaded process this is its PID.
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pid: Vec<u32>,
}

impl Filter {
    fn takes(&self, line: &Line<'_>) -> bool {
        let is_in = |wanted: &[u32], id| wanted.is_empty() || wanted.contains(&id);
        is_in(&self.uid, line.uid) && is_in(&self.gid, line.gid) && is_in(&self.pid, line.pid)
    }
}

pub(crate) fn run(options: &Options, json: bool) -> Outcome {
    if options.interval.is_some_and(|it| it < INTERVAL_MIN) {
        return Err(Failure::usage("the interval is too short")
            .hint(format!("use at least {}ms", INTERVAL_MIN.as_millis())));
    }
    if options.path.is_dir() || options.path.ends_with(ACCESS_LOG) {
        watch(options, json)
    } else {
        replay(options, json)
    }
}

/// Follows a mount.
fn watch(options: &Options, json: bool) -> Outcome {
    let note = mounts::named(&options.path)?;
    if !note.is_there(&note.mount_point) {
        return Err(Failure::new(format!(
            "{} is a bind mount of a directory, and the access log is in the mount's root",
            options.path.display()
        ))
        .hint("run the command where the root is mounted"));
    }
    let file = open(&note.mount_point)?;
    let (tally, filter) = (
        Arc::new(Mutex::new(Tally::default())),
        options.filter.clone(),
    );
    let taken = Arc::clone(&tally);
    let reader = std::thread::spawn(move || -> io::Result<()> {
        for line in BufReader::new(file).split(b'\n') {
            let line = line?;
            taken.lock().add(&String::from_utf8_lossy(&line), &filter);
        }
        Ok(())
    });
    let (interval, mut shown) = (options.interval.unwrap_or(INTERVAL), 0);
    let (mut begun, mut from) = (Instant::now(), Local::now().naive_local());
    while options.count.is_none_or(|count| shown < count) {
        std::thread::sleep((begun + interval).saturating_duration_since(Instant::now()));
        if reader.is_finished() {
            let place = note.mount_point.display();
            return Err(Failure::new(format!("the mount at {place} has ended")));
        }
        let (now, until) = (Instant::now(), Local::now().naive_local());
        let counted = std::mem::take(&mut *tally.lock());
        if !json && io::stdout().is_terminal() {
            output::clear_screen()?;
            output::line(note.mount_point.display())?;
        }
        counted.show(from, now - begun, json)?;
        (begun, from) = (now, until);
        shown += 1;
    }
    Ok(())
}

fn open(mount_point: &Path) -> Outcome<File> {
    let place = mount_point.display();
    File::open(mount_point.join(ACCESS_LOG)).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Failure::new(format!(
            "the mount at {place} runs an earlier release, which has no access log"
        ))
        .hint("unmount it and mount it again"),
        io::ErrorKind::PermissionDenied => Failure::new(format!(
            "only the user who mounted {place} may read its access log"
        ))
        .hint("run this command as that user"),
        _ => Failure::new(format!("cannot read the access log of {place}: {error}")),
    })
}

/// Counts what was saved.
fn replay(options: &Options, json: bool) -> Outcome {
    let shown_path = options.path.display();
    let file = File::open(&options.path).while_(format_args!("open {shown_path}"))?;
    let mut tally = Tally::default();
    // Of the table that is being counted, and of the last line.
    let mut times: Option<(NaiveDateTime, NaiveDateTime)> = None;
    let mut shown = 0;
    for line in BufReader::new(file).split(b'\n') {
        let line = line.while_(format_args!("read {shown_path}"))?;
        let line = String::from_utf8_lossy(&line);
        if let Some(Line { time, .. }) = Line::parse(&line) {
            let (from, _) = *times.get_or_insert((time, time));
            let passed = (time - from).to_std().unwrap_or_default();
            if let Some(interval) = options.interval.filter(|it| passed >= *it) {
                std::mem::take(&mut tally).show(from, interval, json)?;
                shown += 1;
                if options.count == Some(shown) {
                    return Ok(());
                }
                times = Some((time, time));
            } else {
                times = Some((from, time));
            }
        }
        tally.add(&line, &options.filter);
    }
    let Some((from, until)) = times else {
        return Err(
            Failure::new(format!("{shown_path} contains no access log entries"))
                .hint("save one with `cat MOUNTPOINT/.accesslog > LOGFILE`"),
        );
    };
    tally.show(from, (until - from).to_std().unwrap_or_default(), json)
}

/// What operations of one kind came to.
#[derive(Clone, Copy, Default)]
struct Sum {
    count: u64,
    seconds: f64,
}

#[derive(Default)]
struct Tally {
    by_operation: HashMap<String, Sum>,
    /// Lines that the log lacks.
    left_out: u64,
}

impl Tally {
    fn add(&mut self, text: &str, filter: &Filter) {
        let Some(line) = Line::parse(text) else {
            self.left_out += line::left_out(text);
            return;
        };
        if filter.takes(&line) {
            let sum = match self.by_operation.get_mut(line.operation) {
                Some(sum) => sum,
                None => self
                    .by_operation
                    .entry(line.operation.to_owned())
                    .or_default(),
            };
            sum.count += 1;
            sum.seconds += line.seconds;
        }
    }

    /// What took longest comes first.
    fn show(self, from: NaiveDateTime, took: Duration, json: bool) -> Outcome {
        let from = from.format("%Y.%m.%d %H:%M:%S%.3f").to_string();
        let mut sums: Vec<(String, Sum)> = self.by_operation.into_iter().collect();
        sums.sort_by(|(_, a), (_, b)| b.seconds.total_cmp(&a.seconds));
        if json {
            let by_operation: serde_json::Map<_, _> = sums
                .into_iter()
                .map(|(operation, Sum { count, seconds })| {
                    let sum = json!({
                        "count": count,
                        "average_seconds": seconds / count as f64,
                        "total_seconds": seconds,
                    });
                    (operation, sum)
                })
                .collect();
            return output::line(json!({
                "from": from,
                "seconds": took.as_secs_f64(),
                "by_operation": by_operation,
                "left_out": self.left_out,
            }));
        }
        output::line(format_args!("{from}, {:.1} s", took.as_secs_f64()))?;
        if self.left_out > 0 {
            output::line(format_args!(
                "{} not counted: the access log overflowed",
                plural(self.left_out, "operation is", "operations are")
            ))?;
        }
        let mut table = output::table(["operation", "count", "average", "total"]);
        for (operation, Sum { count, seconds }) in sums {
            let millis = |seconds: f64| format!("{:.3} ms", seconds * 1000.0);
            table.add_row([
                operation,
                count.to_string(),
                millis(seconds / count as f64),
                millis(seconds),
            ]);
        }
        output::print_table(&table)?;
        output::line("")
    }
}
