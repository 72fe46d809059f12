//! All clusters of a META-URL, for processes that outlive a promotion.

use futures::future::join_all;
pub(crate) use heliofs_sdk::internal::regions::{collect, is_handed_over};
use meta_client::regions::RegionSet;

use crate::locate::connect::{Access, Target};
use crate::locate::resolve::require_whole;
use crate::show::failure::Outcome;

/// The volume in every cluster that `url` names.
pub(crate) async fn locate(access: &Access, url: &str, name: Option<&str>) -> Outcome<RegionSet> {
    require_whole(url)?;
    let targets = access.resolve(url)?.targets(name)?;
    let targets = join_all(targets.into_iter().map(Target::located)).await;
    Ok(collect(targets.iter().map(Target::region)))
}
