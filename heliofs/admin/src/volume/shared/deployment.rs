//! Volumes and meta stores of a whole deployment, as its first meta store knows them.

use heliofs_proto::v1::{AdminObject, StorageConfig, Volume, admin_object::Is};
use heliofs_sdk::internal::meta_store_at;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError};

/// The volumes of further meta stores. The first one asks them anew, so that it knows of one that was just made or destroyed.
pub async fn placed(first: &Cluster) -> Result<Vec<AdminObject>> {
    Ok(first.list_objects("volume", None).await?)
}

/// All volumes, under the ids that objects have for them, each with the name of its meta store; empty: the first one. Of those in
/// further stores only that is known, and where their objects are.
pub async fn volumes_in_stores(first: &Cluster) -> Result<Vec<(Volume, String)>> {
    let own = first.list_volumes().await?.into_iter();
    let placed = placed(first).await?.into_iter().filter_map(|object| {
        let Some(Is::Volume(placed)) = object.is else {
            return None;
        };
        let volume = Volume {
            id: placed.number,
            name: object.name,
            block_store: placed.block_store,
            prefix: placed.prefix,
            storage: Some(StorageConfig {
                uuid: placed.uuid,
                ..StorageConfig::default()
            }),
            ..Volume::default()
        };
        Some((volume, placed.meta_store))
    });
    Ok(own.map(|it| (it, String::new())).chain(placed).collect())
}

/// As [`volumes_in_stores`], without the stores.
pub async fn volumes(first: &Cluster) -> Result<Vec<Volume>> {
    let all = volumes_in_stores(first).await?.into_iter();
    Ok(all.map(|(volume, _)| volume).collect())
}

/// The id that objects have for a volume.
pub async fn volume_id(first: &Cluster, name: &str) -> Result<u32> {
    let found = volumes(first).await?.into_iter().find(|it| it.name == name);
    Ok(found.ok_or_else(|| Error::no_volume(name))?.id)
}

/// The further meta store in which a volume is to be made.
///
/// Errors: there is no such store, or the volume's name is taken in any.
pub(crate) async fn store_for_new(first: &Cluster, store: &str, volume: &str) -> Result<Cluster> {
    let found = match first.list_objects("meta-store", Some(store)).await {
        Err(ClusterError::NotFound(_)) => None,
        found => found?.pop().and_then(|object| object.is),
    };
    let Some(Is::MetaStore(found)) = found else {
        return Err(Error::new(format!("there is no meta-store `{store}`")).with_kind(ErrorKind::NotFound)
            .hint("`heliofs admin list meta-store` lists them; without --meta-store the volume is created in the first one"));
    };
    if volumes(first).await?.iter().any(|it| it.name == volume) {
        return Err(
            Error::new(format!("the deployment already has a volume `{volume}`"))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("choose another name; `heliofs admin list volume` lists the names in use"),
        );
    }
    Ok(meta_store_at(first, found.addresses))
}
