//! Line charts of the last hour, with one line for each region.

use std::time::{Duration, Instant};

use crate::assess::{Deployment, Region, RegionExt};
use crate::collect::history::{STEP_SECONDS, STEPS, step_of};
use crate::model::Volume;
use crate::text;

/// The size of the drawing, which the stylesheet stretches.
const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 100.0;

/// How many colours the stylesheet has for lines.
const COLOURS: usize = 5;

/// A console that has just started shows minutes, instead of an hour that is almost empty.
const WINDOWS: [u64; 3] = [30, 90, STEPS];

pub(super) struct Charts {
    /// `60 min`
    pub(super) window: String,
    pub(super) charts: Vec<Chart>,
}

pub(super) struct Chart {
    pub(super) title: &'static str,
    /// The label of the upper edge.
    pub(super) top: String,
    pub(super) lines: Vec<Line>,
    /// Why there are no lines.
    pub(super) empty: &'static str,
}

pub(super) struct Line {
    pub(super) region: String,
    pub(super) colour: usize,
    /// SVG path data.
    pub(super) path: String,
    pub(super) latest: String,
    pub(super) peak: String,
}

/// The sums over a region's volumes during one step. `None` is a gap.
#[derive(Clone, Copy, Default)]
struct Sum {
    changes: Option<f64>,
    operations: Option<f64>,
    operation_us: f64,
    lag: Option<f64>,
}

struct Metric {
    title: &'static str,
    value: fn(&Sum) -> Option<f64>,
    show: fn(f64) -> String,
    empty: &'static str,
}

const METRICS: [Metric; 4] = [
    Metric {
        title: "File system operations",
        value: |it| it.operations,
        show: per_second,
        empty: "No mount has reported its operations.",
    },
    Metric {
        title: "Mean operation latency",
        value: |it| Some(it.operation_us / 1e6 / it.operations.filter(|it| *it > 0.0)?),
        show: seconds,
        empty: "No mount has reported an operation.",
    },
    Metric {
        title: "Metadata changes",
        value: |it| it.changes,
        show: per_second,
        empty: "There are no samples yet.",
    },
    Metric {
        title: "Highest replication lag",
        value: |it| it.lag,
        show: seconds,
        empty: "No mirror in your view has reported its lag.",
    },
];

pub(super) fn per_second(rate: f64) -> String {
    match rate {
        0.05..10.0 => format!("{rate:.1}/s"),
        _ => format!("{}/s", text::number(rate.round() as u64)),
    }
}

fn seconds(seconds: f64) -> String {
    text::span(Duration::try_from_secs_f64(seconds).unwrap_or_default())
}

impl Charts {
    /// The charts of the volumes that `includes` selects. `None` if no token may see any.
    pub(super) fn of(
        all: &Deployment,
        includes: impl Fn(&Region, &Volume) -> bool,
    ) -> Option<Self> {
        let now = step_of(Instant::now());
        let regions = all.regions.iter().filter(|it| !it.scope().directory);
        let regions: Vec<_> = regions.map(|it| (it, sums(it, &includes, now))).collect();
        if regions.is_empty() {
            return None;
        }
        let has_value = |it: &Sum| it.changes.or(it.lag).is_some();
        let oldest = regions
            .iter()
            .filter_map(|(_, it)| it.iter().rposition(has_value));
        let oldest = oldest.max().unwrap_or(0) as u64;
        let steps = WINDOWS.into_iter().find(|it| oldest < *it).unwrap_or(STEPS);
        let each = METRICS.iter().map(|it| chart(it, &regions, steps as usize));
        Some(Self {
            window: text::span(Duration::from_secs(steps * STEP_SECONDS)),
            charts: each.collect(),
        })
    }
}

/// The newest step first.
fn sums(region: &Region, includes: &impl Fn(&Region, &Volume) -> bool, now: u64) -> Vec<Sum> {
    let (mut sums, sees_lag) = (vec![Sum::default(); STEPS as usize], region.scope().mirrors);
    for volume in region.volumes().iter().filter(|it| includes(region, it)) {
        region.history_of(volume, |history| {
            for step in history.steps(volume).into_iter().flatten() {
                let Some(sum) = sums.get_mut(now.saturating_sub(step.number) as usize) else {
                    continue;
                };
                if step.seconds > 0.0 {
                    *sum.changes.get_or_insert(0.0) += step.changes / step.seconds;
                }
                if step.reported && step.seconds > 0.0 {
                    *sum.operations.get_or_insert(0.0) += step.operations / step.seconds;
                    sum.operation_us += step.operation_us / step.seconds;
                }
                if let Some(lag) = step.lag.filter(|_| sees_lag) {
                    sum.lag = Some(lag.max(sum.lag.unwrap_or(0.0)));
                }
            }
        });
    }
    sums
}

fn chart(metric: &Metric, regions: &[(&Region, Vec<Sum>)], steps: usize) -> Chart {
    let series = regions.iter().filter_map(|(region, sums)| {
        let values: Vec<_> = sums[..steps].iter().map(metric.value).collect();
        let peak = values.iter().flatten().copied().reduce(f64::max)?;
        Some((region, values, peak))
    });
    let series: Vec<_> = series.collect();
    let top = round_up(series.iter().map(|it| it.2).fold(0.0, f64::max));
    let lines = series.iter().map(|(region, values, peak)| Line {
        region: region.name.clone(),
        colour: region.index % COLOURS,
        path: path(values, top),
        // The current step may have no sample yet.
        latest: (values[0].or(values[1])).map_or_else(|| "no data".to_owned(), metric.show),
        peak: (metric.show)(*peak),
    });
    Chart {
        title: metric.title,
        top: (metric.show)(top),
        lines: lines.collect(),
        empty: metric.empty,
    }
}

/// The next of 1, 2 and 5 times a power of ten.
fn round_up(peak: f64) -> f64 {
    if peak <= 0.0 {
        return 1.0;
    }
    let power = 10f64.powf(peak.log10().floor());
    let mut tops = [1.0, 2.0, 5.0].into_iter().map(|it| it * power);
    tops.find(|it| *it >= peak).unwrap_or(10.0 * power)
}

/// `values` has the newest first. A gap interrupts the line, and a lone value is a dot.
fn path(values: &[Option<f64>], top: f64) -> String {
    let mut is_drawing = false;
    let parts = values.iter().enumerate().map(|(age, value)| {
        let was_drawing = std::mem::replace(&mut is_drawing, value.is_some());
        let Some(value) = value else {
            return String::new();
        };
        let x = WIDTH * (1.0 - age as f64 / (values.len() - 1) as f64);
        let y = HEIGHT * (1.0 - value / top);
        match was_drawing {
            true => format!("L{x:.0} {y:.1}"),
            false => format!("M{x:.0} {y:.1}h0"),
        }
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_samples_is_a_gap_and_not_a_zero() {
        let values = [Some(2.0), Some(1.0), None, Some(0.0), None];
        assert_eq!(path(&values, 2.0), "M1000 0.0h0L750 50.0M250 100.0h0");
        assert_eq!(
            [0.0, 3.0, 20.0, 51.0].map(round_up),
            [1.0, 5.0, 20.0, 100.0]
        );
    }
}
