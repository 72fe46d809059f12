//! All clusters of a META-URL, for processes that outlive a promotion.

use heliofs_proto::v1::{MirrorOf, Volume};
use meta_client::Region;
use meta_client::regions::RegionSet;

/// The set of the regions of one META-URL.
pub fn collect(regions: impl IntoIterator<Item = Region>) -> RegionSet {
    let mut regions = regions.into_iter();
    RegionSet::new(regions.next().expect("a META-URL names a cluster"), regions)
}

/// Whether this is a former source that has not rejoined, so that its state is frozen.
pub fn is_handed_over(volume: &Volume) -> bool {
    volume
        .mirror
        .as_ref()
        .is_some_and(MirrorOf::was_handed_over)
}
