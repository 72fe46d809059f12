//! Provisions, expands and deletes PersistentVolumes with the Controller service.

use std::sync::Arc;
use std::time::SystemTime;

use k8s_openapi::api::core::v1::{
    Event, ObjectReference, PersistentVolume, PersistentVolumeClaim, SecretReference,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};
use tonic::{Request, Status};

use super::cache::explain;
use super::plan::{self, FINALIZER, PROVISIONED_BY, Reclaim};
use super::secrets::{self, DELETION_NAME, DELETION_NAMESPACE};
use super::snapshots;
use crate::controller::Service;
use crate::status::{Outcome, internal};
use crate::volume_id::fingerprint;
use crate::wire::csi::controller_server::Controller;
use crate::wire::csi::volume_capability::{AccessMode, AccessType, MountVolume, access_mode};
use crate::wire::csi::volume_content_source::{SnapshotSource, Type, VolumeSource};
use crate::wire::csi::{self, Empty};

/// Each action reads its object again, because the cached copy may be out of date.
pub(super) struct Actions {
    pub(super) client: Client,
    pub(super) driver: String,
    pub(super) controller: Arc<Service>,
}

pub(super) fn failed(doing: &'static str) -> impl FnOnce(kube::Error) -> Status {
    move |error| internal(doing)(explain(&error))
}

fn requested(claim: &PersistentVolumeClaim) -> Outcome<(&str, csi::CapacityRange)> {
    let (text, required_bytes) = plan::requested(claim)
        .ok_or_else(|| Status::invalid_argument("the requested capacity is out of range"))?;
    let range = csi::CapacityRange {
        required_bytes,
        limit_bytes: 0,
    };
    Ok((text, range))
}

/// The capacity as the user wrote it, unless the volume is larger.
fn shown(text: &str, range: csi::CapacityRange, bytes: i64) -> Value {
    match bytes > range.required_bytes {
        true => json!({ "storage": bytes.to_string() }),
        false => json!({ "storage": text }),
    }
}

impl Actions {
    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client.clone())
    }

    fn claims(&self, beside: &PersistentVolumeClaim) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.client.clone(), &beside.namespace().unwrap_or_default())
    }

    async fn current(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Outcome<Option<PersistentVolumeClaim>> {
        let found = self.claims(claim).get_opt(&claim.name_any()).await;
        Ok(found
            .map_err(failed("read the claim"))?
            .filter(|it| it.uid() == claim.uid()))
    }

    /// The volume of a bound claim and its handle, if this driver provisioned it.
    async fn volume_of(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Outcome<(PersistentVolume, String)> {
        let volume = match plan::volume_name(claim) {
            Some(name) => self
                .volumes()
                .get_opt(name)
                .await
                .map_err(failed("read the volume"))?,
            None => None,
        };
        let volume = volume
            .filter(|it| plan::is_bound_to(it, claim) && plan::is_provisioned(it, &self.driver));
        let found = volume.and_then(|volume| {
            let handle = plan::source(&volume, &self.driver)?.volume_handle.clone();
            Some((volume, handle))
        });
        found.ok_or_else(|| {
            Status::failed_precondition(format!(
                "the claim {} is not bound to a volume that {} provisioned",
                claim.name_any(),
                self.driver
            ))
        })
    }

    /// What the claim is to be a clone of. `secret` is the one for the new volume.
    async fn content_source(
        &self,
        claim: &PersistentVolumeClaim,
        secret: Option<&SecretReference>,
    ) -> Outcome<Option<csi::VolumeContentSource>> {
        // The API server copies `dataSource` into this field.
        let Some(wanted) = claim
            .spec
            .as_ref()
            .and_then(|it| it.data_source_ref.as_ref())
        else {
            return Ok(None);
        };
        let is_local = wanted.namespace.is_none() || wanted.namespace == claim.namespace();
        let group = wanted.api_group.as_deref().unwrap_or_default();
        let (source, own_secret) = match (group, wanted.kind.as_str()) {
            ("", "PersistentVolumeClaim") if is_local => {
                let source = self.claims(claim).get(&wanted.name).await;
                let source = source.map_err(failed("read the data source"))?;
                let (volume, volume_id) = self.volume_of(&source).await?;
                (
                    Type::Volume(VolumeSource { volume_id }),
                    secrets::of_volume(&volume),
                )
            }
            (snapshots::GROUP, snapshots::SNAPSHOT) if is_local => {
                let namespace = claim.namespace().unwrap_or_default();
                let (snapshot_id, secret) =
                    snapshots::source(self, &namespace, &wanted.name).await?;
                (Type::Snapshot(SnapshotSource { snapshot_id }), secret)
            }
            _ => {
                return Err(Status::invalid_argument(
                    "the data source must be a claim or a VolumeSnapshot in the same namespace",
                ));
            }
        };
        // With other credentials, the same handle may mean another directory.
        if own_secret.as_ref() != secret {
            return Err(Status::invalid_argument(
                "a clone must be provisioned with the same Secret as its source",
            ));
        }
        let r#type = Some(source);
        Ok(Some(csi::VolumeContentSource { r#type }))
    }

    /// Returns what it did, or `None` if nothing was left to do.
    pub(super) async fn provision(&self, claim: &PersistentVolumeClaim) -> Outcome<Option<String>> {
        let current = self.current(claim).await?;
        let Some(claim) = current.filter(|it| plan::awaits_volume(it, &self.driver)) else {
            return Ok(None);
        };
        let spec = claim.spec.clone().unwrap_or_default();
        let classes = Api::<StorageClass>::all(self.client.clone());
        let class = classes
            .get(&spec.storage_class_name.unwrap_or_default())
            .await;
        let class = class.map_err(failed("read the StorageClass"))?;
        // The claim's author can write the annotation too.
        if class.provisioner != self.driver {
            return Ok(None);
        }
        if spec.selector.is_some() || spec.volume_attributes_class_name.is_some() {
            return Err(Status::invalid_argument(
                "a claim with a selector or a VolumeAttributesClass cannot be provisioned",
            ));
        }
        let parameters = class.parameters.unwrap_or_default();
        let secret = secrets::of_class(&parameters, "provisioner", &claim)?;
        let publish_secret = secrets::of_class(&parameters, "node-publish", &claim)?;
        let expand_secret = secrets::of_class(&parameters, "controller-expand", &claim)?;
        let access_type = match spec.volume_mode.as_deref() {
            Some("Block") => AccessType::Block(Empty {}),
            _ => AccessType::Mount(MountVolume {
                mount_flags: class.mount_options.clone().unwrap_or_default(),
                ..MountVolume::default()
            }),
        };
        // A volume that supports this mode supports all of them.
        let mode = access_mode::Mode::MultiNodeMultiWriter.into();
        let (name, (text, range)) = (plan::new_volume_name(&claim), requested(&claim)?);
        let request = csi::CreateVolumeRequest {
            name: name.clone(),
            capacity_range: Some(range),
            volume_capabilities: vec![csi::VolumeCapability {
                access_type: Some(access_type),
                access_mode: Some(AccessMode { mode }),
            }],
            parameters,
            secrets: secrets::read(&self.client, secret.as_ref()).await?,
            volume_content_source: self.content_source(&claim, secret.as_ref()).await?,
        };
        let created = self.controller.create_volume(Request::new(request)).await?;
        let created = created.into_inner().volume.unwrap_or_default();

        // If the claim was deleted meanwhile, Kubernetes releases this volume, and it is reclaimed.
        let secret = secret.unwrap_or_default();
        let volume = json!({
            "metadata": {
                "name": name,
                "finalizers": [FINALIZER],
                "annotations": {
                    PROVISIONED_BY: self.driver,
                    DELETION_NAME: secret.name.unwrap_or_default(),
                    DELETION_NAMESPACE: secret.namespace.unwrap_or_default(),
                },
            },
            "spec": {
                "accessModes": spec.access_modes,
                "capacity": shown(text, range, created.capacity_bytes),
                "claimRef": claim.object_ref(&()),
                "storageClassName": class.metadata.name,
                "persistentVolumeReclaimPolicy": class.reclaim_policy,
                "mountOptions": class.mount_options,
                "csi": {
                    "driver": self.driver,
                    "volumeHandle": created.volume_id,
                    "nodePublishSecretRef": publish_secret,
                    "controllerExpandSecretRef": expand_secret,
                },
            },
        });
        let volume = serde_json::from_value(volume).map_err(internal("describe the volume"))?;
        match self.volumes().create(&PostParams::default(), &volume).await {
            Ok(_) => Ok(Some(format!("provisioned the volume {name}"))),
            Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(None),
            Err(error) => Err(failed("create the PersistentVolume")(error)),
        }
    }

    pub(super) async fn expand(&self, claim: &PersistentVolumeClaim) -> Outcome<Option<String>> {
        let Some(claim) = self.current(claim).await?.filter(plan::awaits_expansion) else {
            return Ok(None);
        };
        let (volume, volume_id) = self.volume_of(&claim).await?;
        let secret = plan::source(&volume, &self.driver)
            .and_then(|csi| csi.controller_expand_secret_ref.clone())
            .or_else(|| secrets::of_volume(&volume));
        let (text, range) = requested(&claim)?;
        let request = csi::ExpandRequest {
            volume_id,
            capacity_range: Some(range),
            secrets: secrets::read(&self.client, secret.as_ref()).await?,
            volume_capability: None,
        };
        let expanded = self
            .controller
            .controller_expand_volume(Request::new(request))
            .await?;
        let capacity = shown(text, range, expanded.into_inner().capacity_bytes);
        let params = PatchParams::default();
        let patch = Patch::Merge(json!({ "spec": { "capacity": capacity } }));
        let patched = self
            .volumes()
            .patch(&volume.name_any(), &params, &patch)
            .await;
        patched.map_err(failed("update the PersistentVolume"))?;
        let patch = Patch::Merge(json!({ "status": { "capacity": capacity } }));
        let patched = self
            .claims(&claim)
            .patch_status(&claim.name_any(), &params, &patch)
            .await;
        patched.map_err(failed("update the claim"))?;
        Ok(Some(format!("expanded the volume to {text}")))
    }

    pub(super) async fn reclaim(&self, name: &str) -> Outcome {
        let volume = self.volumes().get_opt(name).await;
        let Some(volume) = volume.map_err(failed("read the volume"))? else {
            return Ok(());
        };
        let (Some(step), Some(csi)) = (
            plan::reclaim(&volume, &self.driver),
            plan::source(&volume, &self.driver),
        ) else {
            return Ok(());
        };
        if step == Reclaim::Delete {
            let request = csi::DeleteVolumeRequest {
                volume_id: csi.volume_handle.clone(),
                secrets: secrets::read(&self.client, secrets::of_volume(&volume).as_ref()).await?,
            };
            self.controller.delete_volume(Request::new(request)).await?;
        }
        let patch = json!({ "metadata": { "$deleteFromPrimitiveList/finalizers": [FINALIZER] } });
        let (params, patch) = (PatchParams::default(), Patch::Strategic(patch));
        let patched = self.volumes().patch(name, &params, &patch).await;
        patched.map_err(failed("remove the volume's finalizer"))?;
        let params = DeleteParams::default().preconditions(Preconditions {
            uid: volume.uid(),
            resource_version: None,
        });
        let deleted = self.volumes().delete_opt(name, &params).await;
        deleted
            .map(drop)
            .map_err(failed("delete the PersistentVolume"))
    }

    /// Shows a message in `kubectl describe`. A repeated one only renews its event.
    pub(super) async fn report(
        &self,
        object: &ObjectReference,
        (kind, reason): (&str, &str),
        message: &str,
    ) -> Outcome {
        let namespace = object.namespace.as_deref().unwrap_or("default");
        let events = Api::<Event>::namespaced(self.client.clone(), namespace);
        let name = format!(
            "heliofs.{}",
            fingerprint(&format!("{:?} {message}", object.uid))
        );
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let event = json!({
            "metadata": { "name": name },
            "involvedObject": object,
            "type": kind,
            "reason": reason,
            "message": message,
            "source": { "component": self.driver },
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        });
        let event = serde_json::from_value(event).map_err(internal("describe the event"))?;
        let recorded = match events.create(&PostParams::default(), &event).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                let patch = Patch::Merge(json!({ "lastTimestamp": now }));
                events.patch(&name, &PatchParams::default(), &patch).await
            }
            created => created,
        };
        recorded.map(drop).map_err(failed("record an event"))
    }
}
