//! Finds the backups in some buckets, and the newest tokens and proxy groups in them.

use blockstore::object::backend::layout;
use heliofs_backup::catalog::Contents;
use heliofs_backup::lineage::evidence;
use heliofs_proto::v1::{AdminObject, BackupSecrets, StorageConfig, Volume, admin_object::Is};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, Token};

use super::{Failed, RecoverOptions, stores};
use crate::backup::origin::{Found, first_bucket};
use crate::backup::{Origin, ReadOptions, failure};
use crate::cluster::tokens::hash;
use crate::volume::lookup;
use crate::volume::storage::store_options;

/// What the buckets have.
#[derive(Default)]
pub(super) struct Backups {
    /// The wanted volumes. Of one that has several backups, it is the one that reaches furthest.
    pub(super) volumes: Vec<Found>,
    /// The wanted volumes whose backup cannot be read.
    pub(super) failed: Vec<Failed>,
    /// What the token has unlocked in any catalog, also of a volume that is not wanted.
    pub(super) secrets: Vec<BackupSecrets>,
    /// The wanted prefixes that have a volume's marker but no backup.
    without: Vec<Failed>,
}

/// Why the volume at a prefix without a backup cannot be recovered. `None`: no volume is there.
async fn why_skipped(bucket: &StorageConfig, prefix: &str) -> Result<Option<Error>> {
    let bucket = evidence::open(bucket, prefix)?;
    let Some(uuid) = bucket.owner().await? else {
        return Ok(None);
    };
    let lineage = evidence::markers(&bucket).await?;
    let elsewhere = lineage.backup_outside(&[&uuid]).map(|it| it.bucket.clone());
    Ok(Some(match elsewhere.or(bucket.moved_to().await?) {
        Some(address) => {
            Error::new(format!("its backup is in {address}")).hint("name that bucket too")
        }
        None => Error::new("it has no backup in this bucket")
            .hint("use `heliofs load` or `heliofs mirror promote`"),
    }))
}

/// Whether both are the same volume, in any of its regions.
pub(super) fn is_same(one: &Volume, other: &Volume) -> bool {
    one.origin() == other.origin()
}

/// A cluster that is behind its backup may have a former passphrase, and other outdated settings.
/// The address and the credentials stay, because they have just worked.
fn take_later_settings(found: &mut Found, contents: &Contents) {
    let sealed = found.secrets.as_ref().and_then(|it| it.volume.clone());
    let has_secrets = sealed.is_some();
    let later = sealed.unwrap_or_else(|| contents.volume()).storage;
    let (Some(ours), Some(later)) = (&mut found.volume.storage, later) else {
        return;
    };
    if ours.uuid != later.uuid {
        return;
    }
    let former = std::mem::replace(ours, later);
    (ours.bucket, ours.region) = (former.bucket, former.region);
    (ours.access_key, ours.secret_key) = (former.access_key, former.secret_key);
    if !has_secrets {
        ours.read_only_credentials = former.read_only_credentials;
    }
}

impl Backups {
    /// The backups of the named volumes, wherever their cluster says.
    pub(super) async fn of_cluster(
        cluster: &Cluster,
        options: &RecoverOptions,
        token: &Token,
    ) -> Result<Self> {
        if options.volumes.is_empty() {
            return Err(Error::usage("no volume was named").hint(
                "write META-URL/VOLUME, or name the buckets to recover all of their volumes",
            ));
        }
        let mut backups = Self::default();
        for name in &options.volumes {
            let mut found = Found::through(&lookup::target(cluster, name).located().await).await?;
            let part = found.current().await.map_err(failure)?;
            found.secrets = part.contents.secrets(&hash(token.secret()));
            let head = found.volume.position.unwrap_or_default().into();
            if (part.contents.windows().pop()).is_some_and(|it| it.last.position > head) {
                take_later_settings(&mut found, &part.contents);
            }
            backups.volumes.push(found);
        }
        Ok(backups)
    }

    /// The volumes in the buckets that have no backup in any of them, and are not `in_use`.
    pub(super) fn skipped(&self, in_use: &[Volume]) -> Vec<Failed> {
        let known = || {
            in_use
                .iter()
                .chain(self.volumes.iter().map(|it| &it.volume))
        };
        let is_missing = |it: &&Failed| known().all(|known| lookup::prefix(known) != it.volume);
        self.without.iter().filter(is_missing).cloned().collect()
    }

    pub(super) async fn search(options: &RecoverOptions, read: &ReadOptions) -> Result<Self> {
        let is_wanted =
            |name: &str| options.volumes.is_empty() || options.volumes.iter().any(|it| it == name);
        let mut backups = Self::default();
        let mut wanted = Vec::new();
        for location in &options.buckets {
            let bucket = first_bucket(location)?;
            if layout::lacks_directory(&bucket) {
                let why = format!("the bucket directory {} does not exist", bucket.bucket);
                return Err(Error::new(why)
                    .with_kind(ErrorKind::NotFound)
                    .hint("check the path"));
            }
            let prefixes = match blockstore::object::prefixes(&bucket, &store_options()).await {
                // Credentials may be limited to the prefix of one volume.
                Err(blockstore::StoreError::Denied { .. }) if !options.volumes.is_empty() => {
                    options.volumes.clone()
                }
                listed => listed?,
            };
            for volume in prefixes {
                let origin = Origin::Bucket {
                    location: location.clone(),
                    volume: volume.clone(),
                };
                let opened = async {
                    let found = Found::locate(&origin, read).await?;
                    let part = found.current().await.map_err(failure)?;
                    let last = part.contents.windows().pop().map(|it| it.last.position);
                    // After a move, the bucket that was left can reach just as far.
                    let is_left =
                        part.uuid.is_some() && part.archive.bucket().moved_to().await?.is_some();
                    let written = found.secrets.as_ref().map(|it| it.time);
                    Ok::<_, Error>(((!is_left, last, written), found))
                };
                match opened.await {
                    Ok((last, found)) => {
                        backups.secrets.extend(found.secrets.clone());
                        if is_wanted(&volume) || is_wanted(&found.volume.name) {
                            wanted.push((last, found));
                        }
                    }
                    Err(_) if !is_wanted(&volume) => {}
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        let why = why_skipped(&bucket, &volume).await.unwrap_or_else(Some);
                        backups
                            .without
                            .extend(why.map(|error| Failed { volume, error }));
                    }
                    Err(error) => backups.failed.push(Failed { volume, error }),
                }
            }
        }
        wanted.sort_by_key(|(last, _)| std::cmp::Reverse(*last));
        for (_, found) in wanted {
            match (backups.volumes.iter_mut()).find(|it| is_same(&it.volume, &found.volume)) {
                Some(newest) => newest.include(found),
                None => backups.volumes.push(found),
            }
        }
        // The first meta store knows where the others are.
        let is_further = |found: &Found| found.secrets.as_ref().and_then(stores::home).is_some();
        (backups.volumes).sort_by_key(|found| (is_further(found), found.volume.id));
        backups.expect(&options.volumes).map(|()| backups)
    }

    fn expect(&self, names: &[String]) -> Result<()> {
        let is_known = |name: &String| {
            (self.volumes.iter()).any(|it| it.prefix() == name || it.volume.name == *name)
                || self.failed.iter().any(|it| it.volume == *name)
        };
        let missing = match names.iter().find(|name| !is_known(name)) {
            Some(name) => format!("there is no backup of `{name}` in that bucket"),
            None if self.volumes.is_empty() && self.failed.is_empty() => {
                "there is no backup in that bucket".to_owned()
            }
            None => return Ok(()),
        };
        let reasons = self
            .without
            .iter()
            .map(|it| format!("; {}: {}", it.volume, it.error));
        let missing = missing + &reasons.collect::<String>();
        Err(Error::new(missing).with_kind(ErrorKind::NotFound).hint(
            "give the address that `heliofs backup status` showed, without the volume's name. \
             Without a backup, use `heliofs load` or `heliofs mirror promote`",
        ))
    }

    /// The objects to restore with a volume, from the newest catalog of its cluster, so that a
    /// revoked token stays revoked. `with_shared` adds the tokens and stores of the whole cluster.
    pub(super) fn objects(&self, found: &Found, with_shared: bool) -> Vec<AdminObject> {
        let cluster = found.secrets.as_ref().map(|it| it.cluster_id);
        let of_cluster = (self.secrets.iter()).filter(|it| Some(it.cluster_id) == cluster);
        let newest = of_cluster.max_by_key(|it| it.time);
        // Volumes of further meta stores have numbers with the highest bit set.
        let is_for = |id: u32| id == found.volume.id || with_shared && (id == 0 || id >> 31 == 1);
        let is_restored = |object: &&AdminObject| match &object.is {
            Some(Is::Token(token)) => is_for(token.volume),
            Some(Is::VolumeProxyGroup(of)) => is_for(of.volume),
            // The volume may refer to these.
            Some(Is::Provider(_) | Is::Region(_) | Is::ProxyGroup(_) | Is::BlockStore(_)) => true,
            Some(Is::MetaStore(_) | Is::Volume(_)) => with_shared,
            // It names the lost cluster.
            Some(Is::Deployment(_)) | None => false,
        };
        let objects = newest.iter().flat_map(|it| &it.objects);
        objects.filter(is_restored).cloned().collect()
    }
}
