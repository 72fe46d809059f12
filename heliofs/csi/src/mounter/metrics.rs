//! Joins the metrics of a node's mounts into one page in the Prometheus text format.

use std::collections::BTreeMap;

use super::{Mounts, caches};
use crate::status::{Outcome, internal};

const DATA_LOST: &str = "heliofs_fuse_data_lost_total";
const OPERATIONS_LOST: &str = "heliofs_fuse_ahead_lost_total";

/// What ended mounts have lost. A Job may start and end between two scrapes.
#[derive(Clone, Copy, Default)]
pub(super) struct Losses {
    data: u64,
    operations: u64,
}

impl Losses {
    /// Adds the last metrics of a mount. `has_failed` means that its final flush did.
    pub(super) fn add(&mut self, text: &str, has_failed: bool) {
        let sum = |name: &str| -> u64 {
            let samples = text.lines().filter_map(|line| line.strip_prefix(name));
            samples
                .filter_map(|it| it.rsplit_once(' ')?.1.parse::<u64>().ok())
                .sum()
        };
        self.data += sum(DATA_LOST).max(u64::from(has_failed));
        self.operations += sum(OPERATIONS_LOST);
    }
}

/// The format requires the lines of one metric to be together, and to be described only once.
#[derive(Default)]
struct Page(BTreeMap<String, Family>);

#[derive(Default)]
struct Family {
    help: String,
    kind: String,
    samples: String,
}

impl Page {
    /// Adds the page of one mount, with `labels` on each sample.
    fn add(&mut self, text: &str, labels: &str) {
        let mut current = "";
        for line in text.lines() {
            if line.starts_with('#') {
                current = line.split(' ').nth(2).unwrap_or_default();
                let family = self.0.entry(current.to_owned()).or_default();
                if line.starts_with("# HELP") {
                    family.help = format!("{line}\n");
                } else {
                    family.kind = format!("{line}\n");
                }
            } else if let Some(end) = line.find(['{', ' ']) {
                let (name, rest) = line.split_at(end);
                let sample = match rest.strip_prefix('{') {
                    Some(rest) => format!("{name}{{{labels},{rest}\n"),
                    None => format!("{name}{{{labels}}}{rest}\n"),
                };
                self.0.entry(current.to_owned()).or_default().samples += &sample;
            }
        }
    }

    fn add_sample(&mut self, name: &str, labels: &str, value: u64) {
        let sample = format!("{name}{{{labels}}} {value}\n");
        self.0.entry(name.to_owned()).or_default().samples += &sample;
    }

    fn into_text(self) -> String {
        self.0
            .into_values()
            .flat_map(|it| [it.help, it.kind, it.samples])
            .collect()
    }
}

fn labels(name: &str, handle: &str) -> String {
    let handle = handle
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n");
    format!("mount=\"{name}\",handle=\"{handle}\"")
}

/// The metrics of the running mounts, and the losses and rejected writes of the ended ones.
pub(super) fn render(mounts: &Mounts) -> String {
    let texts = (mounts.options.read_metrics)(&mounts.state.mount_point(""));
    let mut page = Page::default();
    for (name, running) in mounts.running.lock().iter() {
        let labels = labels(name, &running.handle);
        match texts.get(&mounts.state.mount_point(name)) {
            Some(text) => page.add(text, &labels),
            None => page.add_sample("heliofs_client_ready", &labels, 0),
        }
    }
    let (losses, ended) = (*mounts.losses.lock(), "mount=\"ended\"");
    page.add_sample(DATA_LOST, ended, losses.data);
    page.add_sample(OPERATIONS_LOST, ended, losses.operations);
    match rejected(mounts) {
        Ok(count) => page.add_sample("heliofs_fuse_conflict_records", ended, count as u64),
        Err(status) => tracing::warn!("{}", status.message()),
    }
    page.into_text()
}

fn rejected(mounts: &Mounts) -> Outcome<usize> {
    let root = &mounts.config.cache_dir;
    let idle = caches::idle(root, &mounts.state.names()?);
    let count = |it: &caches::Idle| caches::rejected(&root.join(&it.name));
    idle.and_then(|all| all.iter().map(count).sum::<std::io::Result<usize>>())
        .map_err(internal("count the rejected writes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_samples_of_all_mounts_are_labelled_and_grouped_under_one_description() {
        let text = "# HELP a About\n# TYPE a gauge\na 1\n# TYPE b summary\nb_sum{op=\"x y\"} 2\n";
        let mut page = Page::default();
        page.add(text, &labels("1", "v"));
        page.add(text, &labels("2", "v/\"\\"));
        let expected = r#"# HELP a About
# TYPE a gauge
a{mount="1",handle="v"} 1
a{mount="2",handle="v/\"\\"} 1
# TYPE b summary
b_sum{mount="1",handle="v",op="x y"} 2
b_sum{mount="2",handle="v/\"\\",op="x y"} 2
"#;
        assert_eq!(page.into_text(), expected);
    }

    #[test]
    fn the_losses_of_ended_mounts_add_up() {
        let mut losses = Losses::default();
        let text = format!("{DATA_LOST}{{a=\"b\"}} 2\n{DATA_LOST} 3\n{OPERATIONS_LOST} 7\n");
        losses.add(&text, true);
        losses.add("", false);
        losses.add("", true);
        assert_eq!((losses.data, losses.operations), (6, 7));
    }
}
