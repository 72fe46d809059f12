//! The steps that restore one volume from its backup.

use blockstore::object::backend::layout::{self, Layout};
use blockstore::{Bucket, StoreError};
use heliofs_backup::lineage::Owner;
use heliofs_backup::lineage::evidence::Survey;
use heliofs_backup::{Archive, Replica};
use heliofs_proto::v1::{self, AdminObject, StorageConfig};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Cluster;

use super::{RecoverOptions, Recovered};
use crate::backup::origin::{Found, Part};
use crate::backup::past::send;
use crate::backup::time::show_exact;
use crate::backup::workspace::Workspace;
use crate::backup::{At, ReadOptions, failure};
use crate::progress::Progress;
use crate::volume::load::source::{Former, Succession};
use crate::volume::load::{LoadMode, reachable_second, retained, sse};
use crate::volume::storage::{ServerSideEncryption, store_options};
use crate::volume::{ClusterAccess, Lazy, guard};

/// The recovery of one volume.
pub(super) struct Job<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) options: &'a RecoverOptions,
    /// The encryption of new objects in the bucket that has the backup.
    pub(super) sse: Option<&'a ServerSideEncryption>,
    pub(super) in_place: bool,
    pub(super) read: &'a ReadOptions,
    pub(super) found: &'a Found,
    pub(super) authority: guard::Authority,
    /// Admin access to the lost cluster, in case it is alive.
    pub(super) access: Lazy<ClusterAccess>,
    pub(super) progress: &'a dyn Progress,
}

/// The records of the chosen moment.
pub(super) struct Replayed {
    pub(super) replica: Replica,
    /// The public key of an encrypted backup.
    recipient: String,
    _workspace: Workspace,
}

impl Job<'_> {
    /// Restores the volume into a cluster that lacks it.
    pub(super) async fn run(&self, objects: Vec<AdminObject>) -> Result<Recovered> {
        let (options, found) = (self.options, self.found);
        let drill = options.mode == LoadMode::Drill;
        if found.secrets.is_none() && !options.without_tokens && !drill {
            let why = "the token was not an admin token of the lost cluster, so it does not unlock \
                       the backup's tokens and proxy groups";
            return Err(Error::new(why).with_kind(ErrorKind::PermissionDenied).hint(
                "pass one with --source-token-file, or recover only the files with --without-tokens",
            ));
        }
        let (part, bucket) = self.open().await?;
        let survey = self.survey(&found.volume, &part).await;
        let is_outdated = self.check_location(&survey, &part, options.without_tokens || drill);
        let former = self.former(&part);
        let mut succession =
            Succession::begin(options.mode, former, survey, &bucket, self.cluster).await?;
        let objects = if is_outdated? || drill {
            Vec::new()
        } else {
            objects
        };
        let replayed = self.replay().await?;
        let begin = v1::LoadBegin {
            objects,
            ..self.describe(&part, &bucket).await?
        };
        succession.take_fence(&found.volume, self.progress).await?;
        self.load(begin, replayed, part.contents.retention(), succession)
            .await
    }

    /// The newest part of the backup, and the volume's own bucket.
    pub(super) async fn open(&self) -> Result<(Part, Bucket)> {
        let part = self.found.current().await.map_err(failure)?;
        let storage = sse::apply(self.own_sse(&part), self.found.storage())?;
        let bucket = Bucket::open(&storage, self.found.prefix(), &store_options())?;
        match bucket.check_owner().await {
            Err(error @ StoreError::Invalid(_)) if bucket.moved_to().await?.is_some() => {
                Err(Error::from(error).hint("recover it from that bucket"))
            }
            checked => Ok(checked.map(|()| (part, bucket))?),
        }
    }

    /// What `part` and the buckets and the fence store of `volume` say about the lineage.
    pub(super) async fn survey(&self, volume: &v1::Volume, part: &Part) -> Survey {
        let mut asked = volume.clone();
        asked
            .fence
            .take_if(|_| self.options.mode == LoadMode::Drill);
        let mut survey = Survey::of(&asked, None).await;
        survey.lineage.prefer(part.lineage());
        if let Some(saved) = self.found.secrets.as_ref().filter(|_| !part.is_set()) {
            let url = format!("helio://{}", saved.nodes.join(","));
            let owner = Owner {
                cluster: saved.cluster_id,
                url,
            };
            survey
                .lineage
                .saw_epoch(part.contents.epoch().0, Some(owner));
        }
        survey
    }

    /// Returns whether the backup has continued in another bucket than that of `part`. Such a part
    /// lacks later commits and revocations, so it serves only a named moment, and no tokens.
    pub(super) fn check_location(
        &self,
        survey: &Survey,
        part: &Part,
        without_tokens: bool,
    ) -> Result<bool> {
        let uuid = part.uuid.as_deref().unwrap_or_default();
        let Some(place) = survey
            .lineage
            .backup_outside(&[uuid])
            .filter(|_| !part.is_set())
        else {
            return Ok(false);
        };
        let why = format!("the backup has moved to {}", place.bucket);
        if without_tokens && self.options.at != At::Latest {
            self.progress.note(&format!(
                "warning: {why}, and its later commits are only there"
            ));
            return Ok(true);
        }
        let last = part.contents.windows().pop().map_or(0, |it| it.last.time);
        Err(Error::new(why).hint(format!(
            "name that bucket too. If it is lost, `--at {} --without-tokens` restores the last \
             moment of this one, whose tokens may have been revoked since",
            show_exact(last)
        )))
    }

    /// The cluster that wrote `part`.
    pub(super) fn former(&self, part: &Part) -> Former {
        let found = self.found;
        Former {
            name: found.volume.name.clone(),
            uuid: found.storage().uuid,
            epoch: part.contents.epoch().0,
            nodes: match &found.secrets {
                Some(secrets) => secrets.nodes.clone(),
                None => part.contents.catalog.nodes.clone(),
            },
            mirrors: part.contents.catalog.mirrors.clone(),
            // Anyone who can write to the bucket can choose the addresses in the clear catalog.
            access: found.secrets.as_ref().map(|_| self.access.clone()),
        }
    }

    pub(super) async fn replay(&self) -> Result<Replayed> {
        let key = self.found.key(self.read)?;
        let workspace = Workspace::create(self.read.scratch.as_deref())?;
        let rewound = self
            .found
            .rewind(&self.options.at, key.clone(), &workspace, self.progress);
        let (replica, _) = rewound.await?;
        Ok(Replayed {
            replica,
            recipient: key.map(|key| key.recipient()).unwrap_or_default(),
            _workspace: workspace,
        })
    }

    /// The encryption that was chosen for the volume's own bucket.
    fn own_sse(&self, part: &Part) -> Option<&ServerSideEncryption> {
        self.sse.filter(|_| !part.contents.catalog.separate_bucket)
    }

    /// The separate bucket that has `part`. Its encryption is not tested, because an immutable
    /// bucket would not let the test object go. The backup's status reports a wrong one.
    fn separate_bucket(&self, part: &Part, saved: Option<&StorageConfig>) -> Result<StorageConfig> {
        let mut named = StorageConfig {
            uuid: part.uuid.clone().unwrap_or_default(),
            ..part.bucket.clone()
        };
        if let Some(saved) = saved.filter(|it| it.storage == named.storage) {
            named.sse.clone_from(&saved.sse);
            named.sse_kms_key.clone_from(&saved.sse_kms_key);
        }
        ServerSideEncryption::set(self.sse.cloned(), &mut named, None)?;
        if self.sse.is_none() && self.options.mode != LoadMode::Drill {
            let command = "heliofs backup create --bucket";
            if let Some(saved) = saved {
                sse::report(saved, &named, command, self.progress);
            } else if named.storage != layout::FILE {
                self.progress.note(&format!(
                    "warning: the backup's server-side encryption is not known without an admin \
                     token of the lost cluster, so new objects get the bucket's default; \
                     `{command}` sets one with --sse"
                ));
            }
        }
        Ok(named)
    }

    /// The volume's buckets, as the backup knows them. This may store a test object in its own
    /// `bucket`, so the takeover must have been allowed.
    pub(super) async fn describe(&self, part: &Part, bucket: &Bucket) -> Result<v1::LoadBegin> {
        let found = self.found;
        let saved = found.secrets.clone().unwrap_or_default();
        let mut backup_store = None;
        if part.contents.catalog.separate_bucket {
            let named = self.separate_bucket(part, saved.store.as_ref())?;
            backup_store = Some(self.to_store(named, saved.store).await?);
        }
        let (wanted, drill) = (self.own_sse(part), self.options.mode == LoadMode::Drill);
        let storage = sse::apply(wanted, found.storage())?;
        if !drill {
            let recorded = saved
                .volume
                .clone()
                .unwrap_or_else(|| part.contents.volume());
            let recorded = recorded.storage.unwrap_or_default();
            sse::check(
                wanted,
                &recorded,
                &storage,
                bucket,
                self.in_place,
                self.progress,
            )
            .await?;
        }
        let own = self.to_store(storage, saved.volume.and_then(|it| it.storage));
        Ok(v1::LoadBegin {
            volume: found.volume.id,
            name: found.volume.name.clone(),
            storage: Some(own.await?),
            second: reachable_second(found.second().cloned(), found.prefix(), self.progress).await,
            backup_store,
            block_store: found.volume.block_store.clone(),
            prefix: found.prefix().to_owned(),
            drill,
            ..v1::LoadBegin::default()
        })
    }

    /// Loads the records with the `newest` retention, so that every moment stays restorable.
    pub(super) async fn load(
        &self,
        mut begin: v1::LoadBegin,
        replayed: Replayed,
        newest: v1::Retention,
        succession: Succession<'_>,
    ) -> Result<Recovered> {
        let Replayed {
            mut replica,
            recipient,
            _workspace,
        } = replayed;
        let recorded = replica.retention().map_err(failure)?;
        for hold in &recorded.holds {
            if !newest.holds.iter().any(|it| it.name == hold.name) {
                self.progress.note(&format!(
                    "note: the hold `{}` is restored too; release it if you no longer need it",
                    hold.name
                ));
            }
        }
        let mut retention = retained::merge(recorded, newest, &recipient);
        retention.recovered_epoch = succession.epoch;
        replica.set_retention(retention).map_err(failure)?;
        (begin.epoch, begin.fence) = (succession.epoch, succession.fence.clone());
        let (at, inodes) = (replica.at(), replica.inodes().map_err(failure)?);
        let (volume, objects) = (begin.name.clone(), begin.objects.len());
        send(self.cluster, begin, replica).await?;
        let dropped_commits = succession.report_dropped(&volume, at.position, self.progress);
        succession
            .complete(self.authority, &volume, self.progress)
            .await?;
        Ok(Recovered {
            volume,
            time: at.time,
            position: at.position,
            inodes,
            objects,
            dropped_commits,
        })
    }

    /// The bucket with the credentials that the cluster is to store: the saved ones while they work,
    /// because an operator's own may allow much more.
    async fn to_store(
        &self,
        used: StorageConfig,
        saved: Option<StorageConfig>,
    ) -> Result<StorageConfig> {
        let service = |it: &StorageConfig| Layout::of(&it.storage).service.to_owned();
        let why = match saved.filter(|it| service(it) == service(&used)) {
            None => "has no saved credentials that could be read",
            Some(saved) => {
                let kept = StorageConfig {
                    access_key: saved.access_key,
                    secret_key: saved.secret_key,
                    ..used.clone()
                };
                // Without credentials, each host uses its own identity.
                if kept == used || kept.secret_key.is_empty() {
                    return Ok(kept);
                }
                let bucket = Bucket::open(&kept, self.found.prefix(), &Archive::options())?;
                match bucket.check_owner().await {
                    Err(StoreError::Denied { .. }) => "rejects the saved credentials",
                    checked => return Ok(checked.map(|()| kept)?),
                }
            }
        };
        if !used.secret_key.is_empty() {
            self.progress.note(&format!(
                "note: {} {why}, so the cluster stores the given ones. `heliofs config` changes them",
                used.bucket
            ));
        }
        Ok(used)
    }
}
