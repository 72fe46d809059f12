//! Finds and reads the Secrets that a StorageClass names.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Secret, SecretReference,
};
use kube::{Api, Client, ResourceExt};
use tonic::Status;

use super::plan;
use crate::credentials::Secrets;
use crate::status::{Outcome, internal};

// A volume remembers its Secret, because its StorageClass may be deleted first.
pub(super) const DELETION_NAME: &str = "volume.kubernetes.io/provisioner-deletion-secret-name";
pub(super) const DELETION_NAMESPACE: &str =
    "volume.kubernetes.io/provisioner-deletion-secret-namespace";

/// The Secret for `purpose`, such as `node-publish`, with the claim's names filled in.
pub(super) fn of_class(
    parameters: &BTreeMap<String, String>,
    purpose: &str,
    claim: &PersistentVolumeClaim,
) -> Outcome<Option<SecretReference>> {
    let find = |prefix: &str| {
        let get = |part| parameters.get(&format!("csi.storage.k8s.io/{prefix}secret-{part}"));
        Some((get("name"), get("namespace"))).filter(|it| *it != (None, None))
    };
    let fill = |template: &str| {
        let filled = template.replace("${pvc.namespace}", &claim.namespace().unwrap_or_default());
        filled.replace("${pv.name}", &plan::new_volume_name(claim))
    };
    let (name, namespace) = match find(&format!("{purpose}-")).or_else(|| find("")) {
        None => return Ok(None),
        // The author of a claim chooses its name, and must not choose a namespace with it.
        Some((Some(name), Some(namespace))) => (
            fill(name).replace("${pvc.name}", &claim.name_any()),
            fill(namespace),
        ),
        Some(_) => Default::default(),
    };
    if [&name, &namespace]
        .iter()
        .any(|it| it.is_empty() || it.contains('$'))
    {
        return Err(Status::invalid_argument(format!(
            "the StorageClass must give both the name and the namespace of the {purpose} Secret, \
             with no variables but ${{pv.name}}, ${{pvc.namespace}} and, in the name, ${{pvc.name}}"
        )));
    }
    Ok(Some(SecretReference {
        name: Some(name),
        namespace: Some(namespace),
    }))
}

/// The Secret that a volume was provisioned with.
pub(super) fn of_volume(volume: &PersistentVolume) -> Option<SecretReference> {
    let get = |key| {
        volume
            .annotations()
            .get(key)
            .filter(|it| !it.is_empty())
            .cloned()
    };
    Some(SecretReference {
        name: Some(get(DELETION_NAME)?),
        namespace: get(DELETION_NAMESPACE),
    })
}

/// The entries of the Secret. Without a reference there are none, and the defaults apply.
pub(super) async fn read(client: &Client, reference: Option<&SecretReference>) -> Outcome<Secrets> {
    let Some(SecretReference { name, namespace }) = reference else {
        return Ok(Secrets::new());
    };
    let (name, namespace) = (
        name.as_deref().unwrap_or_default(),
        namespace.as_deref().unwrap_or_default(),
    );
    let secret = Api::<Secret>::namespaced(client.clone(), namespace)
        .get(name)
        .await;
    // Other errors may quote the response.
    let secret = secret.map_err(|error| match error {
        kube::Error::Api(status) => status.message,
        _ => "the request failed".to_owned(),
    });
    let secret = secret.map_err(internal(format!("read the Secret {namespace}/{name}")))?;
    let entries = secret.data.unwrap_or_default().into_iter();
    let secrets: Secrets = entries
        .filter_map(|(key, value)| Some((key, String::from_utf8(value.0).ok()?)))
        .collect();
    match secrets.is_empty() {
        true => Err(Status::invalid_argument(format!(
            "the Secret {namespace}/{name} is empty"
        ))),
        false => Ok(secrets),
    }
}
