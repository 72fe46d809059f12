//! Returns the volumes of further meta stores to those, and links the stores to the first one again.

use heliofs_proto::v1::{self, AdminObject, BackupSecrets, admin_object::Is};
use heliofs_sdk::internal::meta_store_at;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;

use super::search::{Backups, is_same};
use crate::backup::origin::Found;
use crate::progress::Progress;
use crate::volume::load::expect_current_nodes;

const KIND: &str = "meta-store";

/// The name of the further meta store that wrote a catalog, and the id of its first one.
pub(super) fn home(secrets: &BackupSecrets) -> Option<(&str, u32)> {
    secrets.objects.iter().find_map(|object| match &object.is {
        Some(Is::Deployment(first)) => Some((object.name.as_str(), first.cluster_id)),
        _ => None,
    })
}

/// A further meta store of the deployment that is being recovered.
pub(super) struct Store {
    pub(super) cluster: Cluster,
    name: String,
    /// The id of the first meta store.
    first: u32,
}

impl Store {
    /// The store that a volume belongs in. `None` means the cluster `first` itself.
    pub(super) async fn of(
        first: &Cluster,
        found: &Found,
        backups: &Backups,
        progress: &dyn Progress,
    ) -> Result<Option<Self>> {
        let Some((name, former)) = found.secrets.as_ref().and_then(home) else {
            return Ok(None);
        };
        let stores = first.list_objects(KIND, None).await?;
        let addresses = stores.into_iter().find_map(|object| match object.is {
            Some(Is::MetaStore(store)) if object.name == name => Some(store.addresses),
            _ => None,
        });
        if let Some(addresses) = addresses {
            let cluster = meta_store_at(first, addresses);
            expect_current_nodes(&cluster, true).await?;
            return Ok(Some(Self {
                cluster,
                name: name.to_owned(),
                first: first.status().await?.cluster_id,
            }));
        }
        let knows_it = |it: &BackupSecrets| {
            let is_store = |it: &AdminObject| matches!(it.is, Some(Is::MetaStore(_)));
            it.cluster_id == former || it.objects.iter().any(|it| is_store(it) && it.name == name)
        };
        if backups.secrets.iter().any(knows_it) {
            let why = format!("it belongs in the meta store `{name}`, which this cluster lacks");
            return Err(Error::new(why)
                .hint("give the META-URL of the deployment's first meta store, without a volume"));
        }
        progress.note(&format!(
            "note: no backup describes the deployment of the meta store `{name}`, so {} is restored \
             into this cluster itself",
            found.volume.name
        ));
        Ok(None)
    }

    /// The objects to load with a volume. Its tokens come from the first store once the two are
    /// linked, which is with the last volume: the first store forgets those that are missing then.
    pub(super) fn objects(
        &self,
        found: &Found,
        backups: &Backups,
        existing: &[v1::Volume],
    ) -> Vec<AdminObject> {
        let mut objects = backups.objects(found, false);
        objects.retain(|it| !matches!(it.is, Some(Is::Token(_) | Is::VolumeProxyGroup(_))));
        let is_here = |it: &&BackupSecrets| home(it).is_some_and(|(name, _)| name == self.name);
        let mut siblings = backups
            .secrets
            .iter()
            .filter(is_here)
            .flat_map(|it| &it.volume);
        let loaded = || existing.iter().chain([&found.volume]);
        if siblings.all(|sibling| loaded().any(|it| is_same(it, sibling))) {
            let first = v1::Deployment {
                cluster_id: self.first,
                ..v1::Deployment::default()
            };
            objects.push(AdminObject {
                name: self.name.clone(),
                is: Some(Is::Deployment(first)),
                ..AdminObject::default()
            });
        }
        objects
    }
}

/// Hands the current tokens to every further store, including one that has outlived the first.
pub(super) async fn link_all(first: &Cluster, progress: &dyn Progress) -> Result<()> {
    for store in first.list_objects(KIND, None).await? {
        let (name, revision) = (store.name.clone(), store.revision);
        if let Err(error) = first.put_object(store, revision).await {
            progress.note(&format!(
                "warning: the meta store `{name}` is not linked yet: {error}. If it was lost too, \
                 recover all of its volumes"
            ));
        }
    }
    Ok(())
}
