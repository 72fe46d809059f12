//! Lists the volumes of a source that is mirrored as a whole, across all of its meta stores.

use heliofs_proto::v1;
use meta_client::Cluster;

use crate::sources::explain;
use crate::target::Target;

/// A volume that a source has.
#[derive(Clone)]
pub(crate) struct Offer {
    pub(super) name: String,
    pub(super) id: u32,
    /// Neither this nor `mirror` is known for a volume of a further meta store.
    origin: Option<String>,
    pub(super) mirror: Option<v1::MirrorOf>,
}

impl Offer {
    pub(super) fn of(volume: v1::Volume) -> Self {
        Self {
            origin: volume.origin().map(str::to_owned),
            name: volume.name,
            id: volume.id,
            mirror: volume.mirror,
        }
    }

    /// Whether `local` is the same volume.
    pub(super) fn is(&self, local: &v1::Volume) -> bool {
        self.id == local.id
            && match self.origin.as_deref() {
                None => self.name == local.name,
                known => known == local.origin(),
            }
    }
}

/// What a source said last.
#[derive(Clone)]
pub(crate) enum Listing {
    /// It has not responded yet, or is not asked because the flags name its volumes.
    Pending,
    Failed(String),
    Listed(Vec<Offer>),
}

/// Leaves out drill copies, and volumes whose mirrors were destroyed in `target`.
pub(crate) async fn list(source: &Cluster, target: &dyn Target) -> Listing {
    let (own, placed) = match tokio::try_join!(source.list_volumes(), source.placed_volumes()) {
        Ok(both) => both,
        Err(error) => return Listing::Failed(explain(&error)),
    };
    let own = own.into_iter().filter(|it| !it.is_drill()).map(Offer::of);
    let placed = placed.into_iter().map(|(name, id)| Offer {
        name,
        id,
        origin: None,
        mirror: None,
    });
    let all = own.chain(placed).filter(|it| !target.is_away(&it.name));
    Listing::Listed(all.collect())
}
