//! All clusters of a META-URL, for processes that outlive a promotion.

use futures::future::join_all;
use heliofs_proto::v1::{MirrorOf, Volume};
use meta_client::Region;
use meta_client::regions::RegionSet;

use crate::show::failure::Outcome;
use crate::target::connect::{Access, Target};

/// The volume in every cluster that `url` names.
pub(crate) async fn locate(access: &Access, url: &str, name: Option<&str>) -> Outcome<RegionSet> {
    let targets = access.targets(url, name)?;
    let targets = join_all(targets.into_iter().map(Target::located)).await;
    Ok(collect(targets.iter().map(Target::region)))
}

/// The set of the regions of one META-URL.
pub(crate) fn collect(regions: impl IntoIterator<Item = Region>) -> RegionSet {
    let mut regions = regions.into_iter();
    RegionSet::new(regions.next().expect("a META-URL names a cluster"), regions)
}

/// Whether this is a former source that has not rejoined, so that its state is frozen.
pub(crate) fn is_handed_over(volume: &Volume) -> bool {
    volume
        .mirror
        .as_ref()
        .is_some_and(MirrorOf::was_handed_over)
}
