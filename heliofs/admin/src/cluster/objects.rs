//! Lists, stores and deletes the objects that operators create, such as regions and proxy groups.

use heliofs_proto::v1::{AdminObject, PlacedVolume, PutObjectResponse, admin_object::Is};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Cluster;

use crate::progress::Progress;
use crate::volume::deployment;

/// A kind of object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// An access token.
    Token,
    /// A cloud or data centre provider.
    Provider,
    /// A region of a provider.
    Region,
    /// A bucket in which volumes are created.
    BlockStore,
    /// A Raft group in addition to the first one.
    MetaStore,
    /// A volume of any meta store.
    Volume,
    /// A group of proxies that share a cache.
    ProxyGroup,
    /// An assignment of a proxy group to a volume, named `VOLUME/GROUP`.
    VolumeProxyGroup,
}

impl Kind {
    /// Its name in commands and on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::Provider => "provider",
            Self::Region => "region",
            Self::BlockStore => "block-store",
            Self::MetaStore => "meta-store",
            Self::Volume => "volume",
            Self::ProxyGroup => "proxy-group",
            Self::VolumeProxyGroup => "volume-proxy-group",
        }
    }
}

/// Lists all objects of a kind.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn all(cluster: &Cluster, kind: Kind) -> Result<Vec<AdminObject>> {
    if kind != Kind::Volume {
        return Ok(cluster.list_objects(kind.name(), None).await?);
    }
    let volumes = deployment::volumes_in_stores(cluster).await?.into_iter();
    let volumes = volumes.map(|(volume, meta_store)| AdminObject {
        name: volume.name,
        is: Some(volume_in(volume.block_store, meta_store)),
        ..AdminObject::default()
    });
    Ok(volumes.collect())
}

/// What operators say of a volume here.
pub(super) fn volume_in(block_store: String, meta_store: String) -> Is {
    Is::Volume(PlacedVolume {
        block_store,
        meta_store,
        ..PlacedVolume::default()
    })
}

/// Looks up one object.
///
/// # Errors
///
/// Those of [`all`], or [`ErrorKind::NotFound`].
pub async fn find(cluster: &Cluster, kind: Kind, name: &str) -> Result<AdminObject> {
    let found = all(cluster, kind)
        .await?
        .into_iter()
        .find(|it| it.name == name);
    let kind = kind.name();
    found.ok_or_else(|| {
        Error::new(format!("there is no {kind} `{name}`"))
            .with_kind(ErrorKind::NotFound)
            .hint(format!("`heliofs admin list {kind}` shows them"))
    })
}

/// Stores an object in place of its revision `replaces`, or creates it if that is 0. `progress` gets
/// a note for each meta store that could not be told.
///
/// # Errors
///
/// The cluster does not respond, the object is invalid, or its revision has changed.
pub async fn store(
    cluster: &Cluster,
    object: AdminObject,
    replaces: u64,
    progress: &dyn Progress,
) -> Result<PutObjectResponse> {
    let stored = cluster.put_object(object, replaces).await?;
    warn_of(&stored.unaware, progress);
    Ok(stored)
}

/// Deletes an object. Deleting an access token revokes it.
///
/// # Errors
///
/// The cluster does not respond or rejects the request, or the object is a volume of this cluster.
pub async fn delete(cluster: &Cluster, kind: Kind, name: &str, progress: &dyn Progress) -> Result {
    if kind == Kind::Volume
        && cluster
            .list_volumes()
            .await?
            .iter()
            .any(|it| it.name == name)
    {
        return Err(Error::new(format!("the volume `{name}` may hold files"))
            .hint("`heliofs destroy` removes a volume and its data"));
    }
    warn_of(
        &cluster.delete_object(kind.name(), name).await?.unaware,
        progress,
    );
    Ok(())
}

fn warn_of(unaware: &[String], progress: &dyn Progress) {
    for store in unaware {
        progress.note(&format!(
            "warning: the meta store {store} continues without this change until it can be reached"
        ));
    }
}
