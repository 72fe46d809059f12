//! Creates and deletes the snapshots of VolumeSnapshotContents, in place of the standard sidecar.
//!
//! The cluster's snapshot controller creates a content for each VolumeSnapshot, binds the two, and
//! protects the source claim meanwhile. Only it and administrators can write contents.

use std::time::SystemTime;

use k8s_openapi::api::core::v1::SecretReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tonic::{Request, Status};

use super::actions::{Actions, failed};
use super::secrets;
use crate::controller::snapshot_id;
use crate::status::Outcome;
use crate::volume_id::VolumeId;
use crate::wire::csi;
use crate::wire::csi::controller_server::Controller;

pub(super) const GROUP: &str = "snapshot.storage.k8s.io";
pub(super) const SNAPSHOT: &str = "VolumeSnapshot";
pub(super) const CONTENT: &str = "VolumeSnapshotContent";

// The snapshot controller sets these.
const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
const SECRET_NAME: &str = "snapshot.storage.kubernetes.io/deletion-secret-name";
const SECRET_NAMESPACE: &str = "snapshot.storage.kubernetes.io/deletion-secret-namespace";

const OWNER: &str = "/spec/volumeSnapshotRef/uid";
const SOURCE_VOLUME: &str = "/spec/source/volumeHandle";
/// The handle of an existing snapshot that an administrator imports.
const IMPORTED: &str = "/spec/source/snapshotHandle";
const HANDLE: &str = "/status/snapshotHandle";

pub(super) fn kind(name: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", name))
}

pub(super) fn contents(client: &Client) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &kind(CONTENT))
}

fn text<'a>(object: &'a DynamicObject, pointer: &str) -> Option<&'a str> {
    object
        .data
        .pointer(pointer)?
        .as_str()
        .filter(|it| !it.is_empty())
}

fn is_ready(content: &DynamicObject) -> bool {
    content.data["status"]["readyToUse"].as_bool() == Some(true)
}

fn secret(content: &DynamicObject) -> Option<SecretReference> {
    Some(SecretReference {
        name: Some(content.annotations().get(SECRET_NAME)?.clone()),
        namespace: content.annotations().get(SECRET_NAMESPACE).cloned(),
    })
}

/// The name that the standard sidecar would choose, so that either can take over from the other.
fn snapshot_name(content: &DynamicObject) -> Option<String> {
    text(content, OWNER).map(|uid| format!("snapshot-{uid}"))
}

/// What is left to do for a content.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Create or import the snapshot.
    Create,
    /// Delete the data, and then let the object go.
    Delete,
    /// Let the object go, and keep the data.
    Retain,
}

pub(super) fn step(content: &DynamicObject, driver: &str) -> Option<Step> {
    if text(content, "/spec/driver") != Some(driver) {
        return None;
    }
    // A deleted content stays for as long as its VolumeSnapshot does.
    let is_unused =
        content.annotations().contains_key(BEING_DELETED) || text(content, OWNER).is_none();
    if content.metadata.deletion_timestamp.is_none() || !is_unused {
        return (!is_ready(content)).then_some(Step::Create);
    }
    let step = match text(content, "/spec/deletionPolicy") {
        Some("Delete") => Step::Delete,
        _ => Step::Retain,
    };
    content
        .finalizers()
        .iter()
        .any(|it| it == FINALIZER)
        .then_some(step)
}

/// Takes the next step for the content `name`. It reads it again, because the cache may be behind.
pub(super) async fn advance(actions: &Actions, name: &str) -> Outcome {
    let (api, params) = (contents(&actions.client), PatchParams::default());
    let content = api.get_opt(name).await;
    let Some(content) = content.map_err(failed("read the VolumeSnapshotContent"))? else {
        return Ok(());
    };
    match step(&content, &actions.driver) {
        None => return Ok(()),
        Some(Step::Create) => {
            let created = create(actions, &content).await;
            let patch = Patch::Merge(json!({ "status": status_of(&created) }));
            let patched = api.patch_status(name, &params, &patch).await;
            created?;
            return patched
                .map(drop)
                .map_err(failed("update the VolumeSnapshotContent"));
        }
        Some(Step::Delete) => delete(actions, &content).await?,
        Some(Step::Retain) => {}
    }
    let mut others = content.finalizers().to_vec();
    others.retain(|it| it != FINALIZER);
    // The version keeps the patch from dropping a finalizer that was added meanwhile.
    let metadata = json!({ "finalizers": others, "resourceVersion": content.resource_version() });
    let patch = Patch::Merge(json!({ "metadata": metadata }));
    let patched = api.patch(name, &params, &patch).await;
    patched
        .map(drop)
        .map_err(failed("remove the snapshot's finalizer"))
}

async fn create(actions: &Actions, content: &DynamicObject) -> Outcome<csi::Snapshot> {
    let secrets = secrets::read(&actions.client, secret(content).as_ref()).await?;
    if let Some(handle) = text(content, IMPORTED) {
        return actions.controller.find_snapshot(handle, secrets).await;
    }
    let request = Request::new(csi::CreateSnapshotRequest {
        source_volume_id: text(content, SOURCE_VOLUME).unwrap_or_default().to_owned(),
        name: snapshot_name(content).unwrap_or_default(),
        secrets,
        ..Default::default()
    });
    let created = actions.controller.create_snapshot(request).await?;
    Ok(created.into_inner().snapshot.unwrap_or_default())
}

/// The snapshot controller copies this status to the VolumeSnapshot, where its author sees it.
fn status_of(created: &Outcome<csi::Snapshot>) -> Value {
    match created {
        Ok(snapshot) => {
            let time = snapshot.creation_time.unwrap_or_default();
            json!({
                "snapshotHandle": snapshot.snapshot_id,
                "creationTime": time.seconds * 1_000_000_000 + i64::from(time.nanos),
                "restoreSize": snapshot.size_bytes,
                "readyToUse": true,
                "error": null,
            })
        }
        Err(status) => {
            let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
            json!({ "readyToUse": false, "error": { "time": now, "message": status.message() } })
        }
    }
}

async fn delete(actions: &Actions, content: &DynamicObject) -> Outcome {
    // The controller may have stopped before it recorded the handle.
    let derived = || {
        let source = VolumeId::parse(text(content, SOURCE_VOLUME)?).ok()?;
        let id = snapshot_id(&snapshot_name(content)?, &source).ok()?;
        Some(id.to_string())
    };
    let Some(handle) = text(content, HANDLE).map(str::to_owned).or_else(derived) else {
        return Ok(());
    };
    let request = Request::new(csi::DeleteSnapshotRequest {
        snapshot_id: handle,
        secrets: secrets::read(&actions.client, secret(content).as_ref()).await?,
    });
    actions.controller.delete_snapshot(request).await.map(drop)
}

/// The handle and the Secret of a VolumeSnapshot that a claim is restored from.
pub(super) async fn source(
    actions: &Actions,
    namespace: &str,
    name: &str,
) -> Outcome<(String, Option<SecretReference>)> {
    let unready = || {
        Status::failed_precondition(format!(
            "{name} is not a ready VolumeSnapshot of {}",
            actions.driver
        ))
    };
    let api =
        Api::<DynamicObject>::namespaced_with(actions.client.clone(), namespace, &kind(SNAPSHOT));
    let snapshot = api
        .get(name)
        .await
        .map_err(failed("read the data source"))?;
    let bound = text(&snapshot, "/status/boundVolumeSnapshotContentName").ok_or_else(unready)?;
    let content = contents(&actions.client).get(bound).await;
    let content = content.map_err(failed("read the VolumeSnapshotContent"))?;
    let handle = handle_for(&snapshot, &content, &actions.driver).ok_or_else(unready)?;
    Ok((handle.to_owned(), secret(&content)))
}

/// Anybody can name any content. Only the content's reference proves that the two are bound.
fn handle_for<'a>(
    snapshot: &DynamicObject,
    content: &'a DynamicObject,
    driver: &str,
) -> Option<&'a str> {
    let is_usable = text(content, OWNER)? == snapshot.metadata.uid.as_deref()?
        && text(content, "/spec/driver")? == driver
        && is_ready(content);
    text(content, HANDLE).filter(|_| is_usable)
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn content(metadata: Value, policy: &str, is_ready: bool) -> DynamicObject {
        let content = json!({
            "metadata": metadata,
            "spec": {
                "driver": "own",
                "deletionPolicy": policy,
                "volumeSnapshotRef": { "uid": "owner" },
            },
            "status": { "readyToUse": is_ready, "snapshotHandle": "handle" },
        });
        from_value(content).unwrap()
    }

    #[test]
    fn a_snapshot_is_deleted_only_with_both_of_its_objects_and_with_that_policy() {
        let decide = |metadata: &Value, policy: &str, is_ready: bool| {
            let content = content(metadata.clone(), policy, is_ready);
            assert_eq!(step(&content, "other"), None);
            step(&content, "own")
        };
        let mut metadata = json!({ "finalizers": [FINALIZER] });
        assert_eq!(decide(&metadata, "Delete", false), Some(Step::Create));
        assert_eq!(decide(&metadata, "Delete", true), None);
        metadata["deletionTimestamp"] = json!("2000-01-01T00:00:00Z");
        assert_eq!(decide(&metadata, "Delete", true), None);
        metadata["annotations"] = json!({ BEING_DELETED: "yes" });
        for is_ready in [false, true] {
            assert_eq!(decide(&metadata, "Delete", is_ready), Some(Step::Delete));
            assert_eq!(decide(&metadata, "Retain", is_ready), Some(Step::Retain));
        }
        metadata["deletionTimestamp"] = Value::Null;
        assert_eq!(decide(&metadata, "Delete", true), None);
    }

    #[test]
    fn a_claim_is_restored_only_from_a_ready_content_that_is_bound_to_its_snapshot() {
        let restores = |uid: &str, driver: &str, is_ready: bool| {
            let snapshot: DynamicObject =
                from_value(json!({ "metadata": { "uid": uid } })).unwrap();
            handle_for(&snapshot, &content(json!({}), "Delete", is_ready), driver).is_some()
        };
        assert!(restores("owner", "own", true));
        assert!(!restores("other", "own", true));
        assert!(!restores("owner", "other", true));
        assert!(!restores("owner", "own", false));
    }
}
