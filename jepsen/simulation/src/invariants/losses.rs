//! A mount counts and logs every acknowledged change that it loses, and counts nothing else.

use crate::logs;
use crate::mount::Mount;

/// The sum of all loss counters that the mount exports.
fn counted(mount: &Mount) -> f64 {
    let families = mount.registry.gather();
    families
        .iter()
        .filter(|family| family.name().contains("lost"))
        .flat_map(|family| family.get_metric())
        .map(|metric| metric.get_counter().get_value())
        .sum()
}

/// The mount has lost a change of `name` in the directory at `path`.
pub(crate) fn check_reported(mount: &Mount, path: &str, name: &str) {
    if counted(mount) == 0.0 {
        super::broken("losses", format!("the loss of {name} is not counted"));
    }
    if !logs::has_error(path) || !logs::has_error(name) {
        super::broken("losses", format!("no error names {path}/{name}"));
    }
}

/// The mount has had no reason to lose anything.
pub(crate) fn check_none(mount: &Mount) {
    if counted(mount) > 0.0 {
        super::broken("losses", "a loss is counted without a conflict");
    }
}
