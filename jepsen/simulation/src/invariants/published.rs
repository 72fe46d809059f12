//! A name that a rename or link has published leads to the whole file, whatever has failed.

use std::fmt::Debug;

/// `found` is the content under the published name, or `None` if that name does not exist.
pub(crate) fn check(what: impl Debug, written: &[u8], found: Option<Vec<u8>>) {
    if let Some(found) = found.filter(|found| found != written) {
        let how = format!("{what:?} has {} of {} bytes", found.len(), written.len());
        super::broken("published", how);
    }
}
