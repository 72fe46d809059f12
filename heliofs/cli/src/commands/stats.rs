//! `heliofs stats`: what a mount does, a line each moment.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use crate::locate::control::{self, Question};
use crate::locate::mounts::{self, MountNote};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{parse_duration, show_size};

/// Shorter ones would mostly measure the asking.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Lines on a terminal before the names of the columns come again.
const LINES: u64 = 20;

/// Which mount, and how often.
#[derive(Args)]
pub(crate) struct Options {
    /// The mount point, or a path in the mount.
    #[arg(value_name = "MOUNTPOINT")]
    path: PathBuf,
    /// The period that each line covers.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    interval: Duration,
    /// Exit after this many lines.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

pub(crate) fn run(options: &Options, json: bool) -> Outcome {
    if options.interval < INTERVAL_MIN {
        return Err(Failure::usage("the interval is too short")
            .hint(format!("use at least {}ms", INTERVAL_MIN.as_millis())));
    }
    let note = mounts::named(&options.path)?;
    let mut before = Counts::of(&note)?;
    let mut lines = 0;
    while options.count.is_none_or(|count| lines < count) {
        let next = before.at + options.interval;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        let now = Counts::of(&note)?;
        let rates = Rates::between(&before, &now);
        if json {
            output::line(rates.as_json())?;
        } else {
            if lines == 0 || lines.is_multiple_of(LINES) && io::stdout().is_terminal() {
                output::line(HEADER)?;
            }
            output::line(rates.as_line())?;
        }
        before = now;
        lines += 1;
    }
    Ok(())
}

/// What a mount has counted until now.
struct Counts {
    at: Instant,
    /// By name and operation, "" where there is none.
    values: BTreeMap<(String, String), f64>,
    proxies: Option<Proxies>,
}

/// The proxy group that serves the mount, and why.
#[derive(Clone, PartialEq, Debug)]
struct Proxies {
    /// Empty: none.
    group: String,
    why: String,
    /// 0: not measured.
    round_trip_seconds: f64,
}

impl Proxies {
    /// `None`: the mount asks none, or does not say.
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let line = lines.find_map(|line| line.strip_prefix("heliofs_group_round_trip_seconds{"))?;
        let (labels, value) = line.rsplit_once("} ")?;
        let label = |name: &str| {
            let (_, rest) = labels.split_once(&format!("{name}=\""))?;
            Some(rest.split_once('"')?.0.to_owned())
        };
        Some(Self {
            group: label("group")?,
            why: label("why")?,
            round_trip_seconds: value.parse().ok()?,
        })
    }
}

impl Counts {
    fn of(note: &MountNote) -> Outcome<Self> {
        let shown = note.mount_point.display();
        let answer = control::ask(note, Question::Counts);
        let at = Instant::now();
        let earlier = || {
            Failure::new(format!(
                "the mount at {shown} runs an earlier release, which does not report statistics"
            ))
            .hint("unmount it and mount it again; or look at its /metrics, if it has --metrics")
        };
        match answer {
            Ok(answer) => {
                let text = answer.counts.ok_or_else(earlier)?;
                Ok(Self {
                    at,
                    values: parse(&text),
                    proxies: Proxies::parse(&text),
                })
            }
            Err(_) if !note.alive() => Err(Failure::new(format!("the mount at {shown} has ended"))
                .hint("unless it was unmounted, its log gives the reason")),
            // It closes the connection at a question that it does not know.
            Err(error) if control::takes_none(&error) || control::is_no_answer(&error) => {
                Err(earlier())
            }
            Err(error) => Err(Failure::new(format!(
                "the mount at {shown} does not respond: {error}"
            ))
            .hint(format!("check whether process {} is hung", note.pid))),
        }
    }

    fn get(&self, name: &str, op: &str) -> f64 {
        let key = (name.to_owned(), op.to_owned());
        self.values.get(&key).copied().unwrap_or(0.0)
    }
}

/// Sums and gauges of Prometheus' text format; the buckets of histograms are left out.
fn parse(text: &str) -> BTreeMap<(String, String), f64> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let values = lines.filter_map(|line| {
        let (key, value) = line.rsplit_once(' ')?;
        let (name, labels) = key.split_once('{').unwrap_or((key, ""));
        let op = labels.split_once("op=\"").map_or("", |(_, rest)| {
            rest.split_once('"').map_or(rest, |(op, _)| op)
        });
        let value = value.parse().ok()?;
        (!name.ends_with("_bucket")).then(|| ((name.to_owned(), op.to_owned()), value))
    });
    values.collect()
}

/// Of one kind of operation, or of all.
#[derive(Clone, Copy, Default)]
struct Pace {
    per_second: f64,
    /// Mean; `None`: there were none.
    seconds: Option<f64>,
}

/// What happened between two looks, each second.
struct Rates {
    seconds: f64,
    all: Pace,
    by_operation: BTreeMap<String, Pace>,
    errors: f64,
    read_bytes: f64,
    written_bytes: f64,
    name_hits: Option<f64>,
    page_hits: Option<f64>,
    gets: f64,
    get_bytes: f64,
    group_gets: f64,
    group_get_bytes: f64,
    puts: f64,
    put_bytes: f64,
    unsaved_bytes: f64,
    unsaved_oldest_seconds: f64,
    staged_bytes: f64,
    proxies: Option<Proxies>,
}

const HEADER: &str = "     OPS/S  LATENCY       READ/S    WRITTEN/S  NAMES  PAGES        GET/S        PUT/S      UNSAVED       STAGED      GROUP/S";

impl Rates {
    fn between(before: &Counts, now: &Counts) -> Self {
        let seconds = (now.at - before.at).as_secs_f64();
        // A volume that moved to another region's bucket begins to count anew.
        let grown = |name: &str, op: &str| (now.get(name, op) - before.get(name, op)).max(0.0);
        let rate = |name: &str| grown(name, "") / seconds;
        let part = |hits: f64, misses: f64| {
            let all = hits + misses;
            (all > 0.0).then(|| hits / all)
        };
        let pace = |count: f64, spent: f64| Pace {
            per_second: count / seconds,
            seconds: (count > 0.0).then(|| spent / count),
        };
        let (mut count, mut spent, mut errors) = (0.0, 0.0, 0.0);
        let mut by_operation = BTreeMap::new();
        let counted = "heliofs_fuse_op_seconds_count";
        for (_, op) in now.values.keys().filter(|(name, _)| name == counted) {
            let own = (grown(counted, op), grown("heliofs_fuse_op_seconds_sum", op));
            count += own.0;
            spent += own.1;
            errors += grown("heliofs_fuse_errors_total", op);
            if own.0 > 0.0 {
                by_operation.insert(op.clone(), pace(own.0, own.1));
            }
        }
        let pages = |name: &str| grown(&format!("heliofs_blockstore_{name}_pages_total"), "");
        let found = pages("memory_hit") + pages("disk_hit") + pages("shared_fetch");
        Self {
            seconds,
            all: pace(count, spent),
            by_operation,
            errors: errors / seconds,
            read_bytes: rate("heliofs_fuse_read_bytes_total"),
            written_bytes: rate("heliofs_fuse_written_bytes_total"),
            name_hits: part(
                grown("heliofs_fuse_cache_hits_total", ""),
                grown("heliofs_fuse_cache_misses_total", ""),
            ),
            page_hits: part(found, pages("miss")),
            gets: rate("heliofs_blockstore_gets_total"),
            get_bytes: rate("heliofs_blockstore_get_bytes_total"),
            group_gets: rate("heliofs_group_gets_total"),
            group_get_bytes: rate("heliofs_group_get_bytes_total"),
            puts: rate("heliofs_blockstore_puts_total"),
            put_bytes: rate("heliofs_blockstore_put_bytes_total"),
            unsaved_bytes: now.get("heliofs_fuse_buffered_bytes", ""),
            unsaved_oldest_seconds: now.get("heliofs_fuse_unsaved_oldest_seconds", ""),
            staged_bytes: now.get("heliofs_fuse_staged_bytes", ""),
            proxies: now.proxies.clone(),
        }
    }

    fn as_json(&self) -> serde_json::Value {
        let pace =
            |pace: &Pace| json!({ "per_second": pace.per_second, "latency_seconds": pace.seconds });
        let by_operation = self.by_operation.iter();
        let by_operation: serde_json::Map<_, _> = by_operation
            .map(|(op, it)| (op.clone(), pace(it)))
            .collect();
        let proxies = self.proxies.as_ref();
        json!({
            "seconds": self.seconds,
            "operations": pace(&self.all),
            "by_operation": by_operation,
            "errors_per_second": self.errors,
            "read_bytes_per_second": self.read_bytes,
            "written_bytes_per_second": self.written_bytes,
            "name_cache_hit_ratio": self.name_hits,
            "page_cache_hit_ratio": self.page_hits,
            "bucket_gets_per_second": self.gets,
            "bucket_get_bytes_per_second": self.get_bytes,
            "group_gets_per_second": self.group_gets,
            "group_get_bytes_per_second": self.group_get_bytes,
            "bucket_puts_per_second": self.puts,
            "bucket_put_bytes_per_second": self.put_bytes,
            "unsaved_bytes": self.unsaved_bytes as u64,
            "unsaved_oldest_seconds": self.unsaved_oldest_seconds as u64,
            "staged_bytes": self.staged_bytes as u64,
            "proxy_group": proxies.map(|it| &it.group).filter(|group| !group.is_empty()),
            "proxy_group_because": proxies.map(|it| &it.why),
            "proxy_group_ms": proxies.map(|it| it.round_trip_seconds * 1000.0).filter(|ms| *ms > 0.0),
        })
    }

    fn as_line(&self) -> String {
        let size = |bytes: f64| show_size(bytes as u64);
        let part = |part: Option<f64>| {
            part.map_or_else(|| "-".to_owned(), |part| format!("{:.0}%", part * 100.0))
        };
        let latency = self.all.seconds.map_or_else(
            || "-".to_owned(),
            |seconds| format!("{:.2}ms", seconds * 1000.0),
        );
        format!(
            "{:>10.0} {latency:>8} {:>12} {:>12} {:>6} {:>6} {:>12} {:>12} {:>12} {:>12} {:>12}",
            self.all.per_second,
            size(self.read_bytes),
            size(self.written_bytes),
            part(self.name_hits),
            part(self.page_hits),
            size(self.get_bytes),
            size(self.put_bytes),
            size(self.unsaved_bytes),
            size(self.staged_bytes),
            size(self.group_get_bytes),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_what_grew_in_between() {
        let begun = Instant::now();
        let text = |reads: u32, spent: f64, bytes: u32| {
            parse(&format!(
                "# TYPE heliofs_fuse_op_seconds histogram\n\
                 heliofs_fuse_op_seconds_bucket{{op=\"read\",volume=\"v\",le=\"1\"}} 9\n\
                 heliofs_fuse_op_seconds_sum{{op=\"read\",volume=\"v\"}} {spent}\n\
                 heliofs_fuse_op_seconds_count{{op=\"read\",volume=\"v\"}} {reads}\n\
                 heliofs_fuse_read_bytes_total{{volume=\"v\"}} {bytes}\n"
            ))
        };
        let before = Counts {
            at: begun,
            values: text(10, 1.0, 1000),
            proxies: None,
        };
        let now = Counts {
            at: begun + Duration::from_secs(2),
            values: text(14, 3.0, 5000),
            proxies: None,
        };
        let rates = Rates::between(&before, &now);
        assert_eq!(rates.all.per_second, 2.0);
        assert_eq!(rates.by_operation["read"].seconds, Some(0.5));
        assert_eq!(rates.read_bytes, 2000.0);
        assert_eq!(rates.page_hits, None);
        // A bucket's counters begin anew when the volume moves to another.
        let anew = Counts {
            at: now.at + Duration::from_secs(1),
            values: text(0, 0.0, 0),
            proxies: None,
        };
        assert_eq!(Rates::between(&now, &anew).read_bytes, 0.0);
        let line = rates.as_line();
        assert_eq!(line.len(), HEADER.len(), "{HEADER}\n{line}");
    }

    #[test]
    fn the_group_that_serves_is_named_by_a_metric_s_labels() {
        let text = "heliofs_group_members{volume=\"v\"} 2\n\
                    heliofs_group_round_trip_seconds{group=\"paris\",volume=\"v\",why=\"the nearest\"} 0.0015\n";
        let found = Proxies::parse(text).unwrap();
        let names = (found.group.as_str(), found.why.as_str());
        assert_eq!(names, ("paris", "the nearest"));
        assert_eq!(found.round_trip_seconds, 0.0015);
    }
}
