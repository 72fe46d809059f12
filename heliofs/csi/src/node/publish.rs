//! Makes volumes appear at the kubelet's target paths, and removes them again.
//!
//! The pods of a node share one mount of a volume through bind mounts, and the last one to leave
//! ends it. The mount table is the only record of who uses what. There is no staging step, because
//! the kubelet would not repeat it for a mount that has died.

use std::fs;
use std::path::{Path, PathBuf};

use meta_client::url::show_list;
use nix::mount::{MsFlags, mount};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::fs_group;
use crate::backend::Backend;
use crate::capability::{Usage, memory_bytes, settings};
use crate::credentials::Credentials;
use crate::mount_table::{self, MountTable, is_dead};
use crate::serve::ignore_missing;
use crate::state_dir::StateDir;
use crate::status::{Outcome, internal, status};
use crate::volume_id::{VolumeId, fingerprint};
use crate::wire::mounter::mounter_client::MounterClient;
use crate::wire::mounter::{LimitsRequest, MountRequest, UnmountRequest};

/// A checked request to publish a volume.
pub(super) struct Publication {
    /// The id as it was given, with its label.
    pub(super) handle: String,
    pub(super) id: VolumeId,
    pub(super) target: PathBuf,
    pub(super) usage: Usage,
    pub(super) credentials: Credentials,
}

#[derive(Clone)]
pub(super) struct Publisher {
    pub(super) state: StateDir,
    pub(super) mounter: MounterClient<Channel>,
    /// The options of every mount. A volume's own options override them.
    pub(super) options: Vec<String>,
}

impl Publisher {
    /// How many volumes with the default options the mounter admits. 0 means no known limit.
    pub(super) async fn volumes_max(&self) -> Outcome<i64> {
        let limit = match self.mounter.clone().get_limits(LimitsRequest {}).await {
            Err(status) if status.code() == Code::Unimplemented => 0,
            limits => limits.map_err(from_mounter)?.into_inner().memory_bytes,
        };
        if limit == 0 {
            return Ok(0);
        }
        Ok((limit / memory_bytes(&self.options)?).max(1).cast_signed())
    }

    pub(super) async fn publish(&self, wanted: &Publication) -> Outcome {
        let table = MountTable::read()?;
        if let Some(entry) = table.at(&wanted.target) {
            // The kubelet repeats the call while a pod runs, with the current secrets.
            if entry.volume().is_none() || !is_dead(&wanted.target).await {
                let name = self.source(&table, &wanted.handle, &wanted.target)?;
                let name = name.filter(|_| entry.is_read_only == wanted.usage.read_only);
                let Some(name) = name else {
                    return Err(Status::already_exists(format!(
                        "{} is already mounted with another volume or access mode",
                        wanted.target.display()
                    )));
                };
                return self.mount(wanted, name, true).await;
            }
        }
        let backend = Backend::open(&wanted.credentials, &wanted.id.volume).await?;
        let prepared = self.prepare(&backend, wanted).await;
        let uuid = backend.session.storage().uuid;
        let root = backend.close(prepared).await?;

        // Pods share a mount only if it is exactly what each would have mounted. The same handle
        // means another directory with another token or cluster, or after the path was replaced.
        let (usage, credentials) = (&wanted.usage, wanted.credentials.fingerprint());
        let options = [self.options.join(","), usage.options.join(",")].join(",");
        let variant = format!("{uuid} {root} {credentials} {} {options}", usage.read_only);
        let name = format!("{}-{}", fingerprint(&wanted.handle), fingerprint(&variant));
        let source = self.state.mount_point(&name);
        let published = self.mount(wanted, name, false).await;
        let published = published.and_then(|()| bind(&source, &wanted.target));
        match &published {
            Ok(()) => {
                let target = wanted.target.display();
                tracing::info!(volume = wanted.handle, %target, "published a volume");
            }
            Err(_) => self.release(&wanted.handle).await?,
        }
        published
    }

    /// Rejects whatever would give a pod a mount that it cannot use, and applies its `fsGroup`.
    /// Returns the inode of the volume's directory.
    async fn prepare(&self, backend: &Backend, wanted: &Publication) -> Outcome<u64> {
        let Publication { id, usage, .. } = wanted;
        let root = backend.require(id).await?;
        if usage.read_only {
            return Ok(root);
        }
        if backend.token_is_read_only() {
            return Err(Status::permission_denied(format!(
                "cannot mount {id} read-write, because the access token is read-only: set \
                 readOnly on the pod's volume"
            )));
        }
        let config = settings(&[&self.options[..], &usage.options[..]].concat())?.config;
        match (backend.read_only_reason(), usage.group) {
            (Some(_), _) if config.follow_promotion => Ok(root),
            (Some(why), _) => Err(Status::failed_precondition(format!(
                "cannot mount {id} read-write: {why}; set readOnly on the pod's volume, or add the \
                 mount option follow-promotion to let it become writable after a promotion"
            ))),
            (None, Some(group)) => fs_group::apply(backend, root, group)
                .await
                .map(|()| root)
                .map_err(status),
            (None, None) => Ok(root),
        }
    }

    async fn mount(&self, wanted: &Publication, name: String, refresh_only: bool) -> Outcome {
        // A pod must not gain privileges on the node through a file that another pod has made.
        let mut options = vec!["nosuid".to_owned(), "nodev".to_owned()];
        options.extend(self.options.iter().chain(&wanted.usage.options).cloned());
        options.extend(wanted.usage.read_only.then(|| "ro".to_owned()));
        let mut flags = vec!["-o".to_owned(), options.join(",")];
        if !wanted.id.path.is_empty() {
            flags.push(format!("--subdir={}", wanted.id.directory()));
        }
        let request = MountRequest {
            name,
            url: show_list(&wanted.credentials.urls(&wanted.id.volume)?),
            flags,
            files: wanted.credentials.files(),
            environment: wanted.credentials.environment(),
            memory_bytes: memory_bytes(&options)?,
            refresh_only,
            handle: wanted.handle.clone(),
        };
        let mounted = self.mounter.clone().mount(request).await;
        mounted.map(drop).map_err(from_mounter)
    }

    pub(super) async fn unpublish(&self, handle: &str, target: &Path) -> Outcome {
        loop {
            let table = MountTable::read()?;
            let Some(entry) = table.at(target) else {
                break;
            };
            // The source may be gone, so it is enough that it is not another volume's.
            let (mut others, prefix) = (self.state.names()?, fingerprint(handle));
            others.retain(|name| !name.starts_with(&prefix));
            if entry.volume().is_none() || self.bound(&table, others, target).is_some() {
                return Err(Status::failed_precondition(format!(
                    "something other than {handle} is mounted at {}",
                    target.display()
                )));
            }
            mount_table::detach(target)?;
            tracing::info!(volume = handle, target = %target.display(), "unpublished a volume");
        }
        ignore_missing(fs::remove_dir(target))
            .map_err(internal(format!("remove {}", target.display())))?;
        self.release(handle).await
    }

    /// Ends the volume's mounts that no pod uses. If one cannot flush its data, it keeps running and
    /// the call fails, so that the kubelet repeats it.
    async fn release(&self, handle: &str) -> Outcome {
        for name in self.names(handle)? {
            let table = MountTable::read()?;
            // The state directory itself may be visible at several paths.
            let is_used = table
                .at(&self.state.mount_point(&name))
                .is_some_and(|source| {
                    let mut same = table.0.iter().filter(|it| it.device == source.device);
                    same.any(|it| !it.mount_point.ends_with(&name))
                });
            if !is_used {
                let unmounted = self.mounter.clone().unmount(UnmountRequest { name }).await;
                unmounted.map_err(from_mounter)?;
            }
        }
        Ok(())
    }

    /// The names of the volume's mounts.
    fn names(&self, handle: &str) -> Outcome<Vec<String>> {
        let (mut names, prefix) = (self.state.names()?, fingerprint(handle));
        names.retain(|name| name.starts_with(&prefix));
        Ok(names)
    }

    /// The name of the volume's mount that is bound to `target`.
    pub(super) fn source(
        &self,
        table: &MountTable,
        handle: &str,
        target: &Path,
    ) -> Outcome<Option<String>> {
        Ok(self.bound(table, self.names(handle)?, target))
    }

    fn bound(&self, table: &MountTable, names: Vec<String>, target: &Path) -> Option<String> {
        let device = |path: &Path| table.at(path).map(|entry| entry.device.clone());
        let bound = Some(device(target)?);
        names
            .into_iter()
            .find(|name| device(&self.state.mount_point(name)) == bound)
    }
}

/// The bind mount inherits the flags of its source, including `ro`.
fn bind(source: &Path, target: &Path) -> Outcome {
    let table = MountTable::read()?;
    // Without mount propagation, the pod would write to the node's disk.
    if table.at(source).is_none_or(|it| it.volume().is_none()) {
        return Err(Status::internal(
            "the mounter's mount is not visible to the node plugin: both need the state directory \
             with bidirectional mount propagation",
        ));
    }
    // A dead mount goes only now, for the same reason.
    if table.at(target).is_some() {
        mount_table::detach(target)?;
    }
    fs::create_dir_all(target).map_err(internal(format!("create {}", target.display())))?;
    mount(
        Some(source),
        target,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )
    .map_err(internal(format!("mount {}", target.display())))
}

/// Explains the errors of the connection. The mounter's own errors need no explanation.
pub(super) fn from_mounter(status: Status) -> Status {
    match status.code() {
        Code::Unavailable | Code::Unknown | Code::Cancelled => Status::unavailable(format!(
            "the mounter on this node does not respond: {}",
            status.message()
        )),
        _ => status,
    }
}
