//! Former paths of what creates a volume.

pub(crate) use heliofs_admin::volume::format::{create, is_name};
use meta_client::Cluster;

pub(crate) use crate::commands::format::{Options, run};
use crate::show::failure::Outcome;
use crate::show::progress::Bars;

pub(crate) async fn make_plain(
    first: &Cluster,
    name: &str,
    block_store: &str,
    meta_store: &str,
) -> Outcome {
    let progress = Bars { json: true };
    heliofs_admin::volume::format::format_in_block_store(
        first,
        name,
        block_store,
        meta_store,
        &progress,
    )
    .await
    .map(drop)
}
