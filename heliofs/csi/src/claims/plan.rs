//! Decides from a claim's or a volume's state what the controller has to do for it.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim,
};
use kube::ResourceExt;

use super::quantity;

// These names are those of the standard provisioner, so that either can take over from the other.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
pub(super) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

/// Whether Kubernetes waits for `driver` to provision the claim. It sets the annotation only once a
/// pod needs the claim, if the StorageClass says so.
pub(super) fn awaits_volume(claim: &PersistentVolumeClaim, driver: &str) -> bool {
    claim.metadata.deletion_timestamp.is_none()
        && volume_name(claim).is_none()
        && claim
            .annotations()
            .get(PROVISIONER)
            .is_some_and(|it| it == driver)
}

pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim
        .spec
        .as_ref()?
        .volume_name
        .as_deref()
        .filter(|it| !it.is_empty())
}

/// The name of the PersistentVolume that is provisioned for a claim. It is never used twice.
pub(super) fn new_volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid().unwrap_or_default())
}

/// The requested capacity, as it is written and in bytes.
pub(super) fn requested(claim: &PersistentVolumeClaim) -> Option<(&str, i64)> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    let text = requests.get("storage")?.0.as_str();
    Some((text, quantity::bytes(text)?))
}

/// Whether a bound claim requests more than it has.
pub(super) fn awaits_expansion(claim: &PersistentVolumeClaim) -> bool {
    let capacity = || quantity::bytes(&claim.status.as_ref()?.capacity.as_ref()?.get("storage")?.0);
    matches!((requested(claim), capacity()), (Some((_, wanted)), Some(has)) if wanted > has)
}

/// The CSI part of a volume of `driver`.
pub(super) fn source<'v>(
    volume: &'v PersistentVolume,
    driver: &str,
) -> Option<&'v CSIPersistentVolumeSource> {
    volume
        .spec
        .as_ref()?
        .csi
        .as_ref()
        .filter(|csi| csi.driver == driver)
}

pub(super) fn is_provisioned(volume: &PersistentVolume, driver: &str) -> bool {
    source(volume, driver).is_some()
        && volume
            .annotations()
            .get(PROVISIONED_BY)
            .is_some_and(|it| it == driver)
}

/// Anybody can name any volume in a claim. Only the volume's reference proves that they are bound.
pub(super) fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let reference = volume.spec.as_ref().and_then(|it| it.claim_ref.as_ref());
    reference.is_some_and(|it| it.uid.is_some() && it.uid == claim.metadata.uid)
}

/// What is left to do for a volume that no claim uses.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reclaim {
    /// Delete the data, and then the object.
    Delete,
    /// Let the object go, and keep the data.
    Retain,
}

pub(super) fn reclaim(volume: &PersistentVolume, driver: &str) -> Option<Reclaim> {
    if !is_provisioned(volume, driver) {
        return None;
    }
    let policy = volume
        .spec
        .as_ref()?
        .persistent_volume_reclaim_policy
        .as_deref();
    let is_going = volume.metadata.deletion_timestamp.is_some();
    let is_held = volume.finalizers().iter().any(|it| it == FINALIZER);
    match (volume.status.as_ref()?.phase.as_deref()?, policy) {
        _ if is_going && !is_held => None,
        ("Released", Some("Delete")) => Some(Reclaim::Delete),
        ("Bound", _) => None,
        _ => is_going.then_some(Reclaim::Retain),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn data_is_deleted_only_for_a_released_volume_that_this_driver_provisioned_with_that_policy() {
        let decide = |by: &str, phase: &str, policy: &str, is_going: bool| {
            let volume = json!({
                "metadata": {
                    "annotations": { PROVISIONED_BY: by },
                    "finalizers": [FINALIZER],
                    "deletionTimestamp": is_going.then_some("2000-01-01T00:00:00Z"),
                },
                "spec": {
                    "csi": { "driver": "own", "volumeHandle": "data/a/data" },
                    "persistentVolumeReclaimPolicy": policy,
                },
                "status": { "phase": phase },
            });
            reclaim(&from_value(volume).unwrap(), "own")
        };
        for is_going in [false, true] {
            let retain = || is_going.then_some(Reclaim::Retain);
            assert_eq!(
                decide("own", "Released", "Delete", is_going),
                Some(Reclaim::Delete)
            );
            assert_eq!(decide("other", "Released", "Delete", is_going), None);
            assert_eq!(decide("own", "Bound", "Delete", is_going), None);
            assert_eq!(decide("own", "Released", "Retain", is_going), retain());
            assert_eq!(decide("own", "Available", "Delete", is_going), retain());
        }
    }

    #[test]
    fn a_claim_that_merely_names_a_volume_is_not_bound_to_it() {
        let volume = from_value(json!({ "spec": { "claimRef": { "uid": "owner" } } })).unwrap();
        let claim = |uid: &str| from_value(json!({ "metadata": { "uid": uid } })).unwrap();
        assert!(is_bound_to(&volume, &claim("owner")));
        assert!(!is_bound_to(&volume, &claim("other")));
    }
}
