//! Flags and conversions that several commands on a volume share.

pub(crate) mod fencing;
pub(crate) mod read_only_credentials;

use blockstore::KeyOpener;
use heliofs_admin::volume::{ClusterAccess, Lazy};
use serde::Serialize;

use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::show::failure::{Outcome, While};
use crate::show::output;

/// Prints the result of an operation for `--json`. Going through a `Value` sorts the keys.
pub(crate) fn print_result(result: &impl Serialize) -> Outcome {
    output::print_json(&serde_json::to_value(result).while_("encode JSON")?)
}

/// The passphrase or key, which is read only if the volume turns out to be encrypted.
pub(crate) fn volume_key(source: &PassphraseSource) -> Lazy<KeyOpener> {
    let source = source.clone();
    Lazy::with(move || source.required())
}

/// The token and CA for another cluster, which are read only if that cluster is contacted.
pub(crate) fn other_cluster(access: Access) -> Lazy<ClusterAccess> {
    Lazy::with(move || {
        Ok(ClusterAccess {
            token: access.token()?,
            options: access.options()?,
        })
    })
}
