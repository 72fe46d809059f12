//! Checks how a volume is to be used: its access mode, mount options and attributes.

use std::collections::BTreeMap;

use heliofs_sdk::internal::mount_options::{Given, Item, Scope, Settings, definitions, split};
use tonic::Status;

use crate::status::Outcome;
use crate::wire::csi::VolumeCapability;
use crate::wire::csi::volume_capability::AccessType;
use crate::wire::csi::volume_capability::access_mode::Mode;

/// What a mount needs beside its two buffers; see the production checklist.
const OVERHEAD_BYTES: u64 = 100 << 20;

/// A valid capability.
#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) read_only: bool,
    /// One option each, without `ro` and `rw`.
    pub(crate) options: Vec<String>,
    /// The pod's `fsGroup`.
    pub(crate) group: Option<u32>,
}

impl Usage {
    pub(crate) fn of(capability: &VolumeCapability) -> Outcome<Self> {
        let invalid = |why: &str| Err(Status::invalid_argument(why));
        let mount = match &capability.access_type {
            Some(AccessType::Mount(mount)) => mount,
            Some(AccessType::Block(_)) => {
                return invalid("block volumes are not supported: use volumeMode Filesystem");
            }
            None => return invalid("the access type is missing"),
        };
        let read_only = match capability.access_mode.unwrap_or_default().mode() {
            Mode::Unknown => return invalid("the access mode is missing"),
            mode => matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly),
        };
        if !matches!(mount.fs_type.as_str(), "" | "heliofs" | "fuse.heliofs") {
            return invalid("fsType must be empty or `heliofs`");
        }
        let group = match mount.volume_mount_group.as_str() {
            "" => None,
            text => match text.parse() {
                Ok(group) => Some(group),
                Err(_) => return invalid("the mount group must be a numeric group ID"),
            },
        };
        let mut options = split_options(&mount.mount_flags)?;
        let modes: Vec<_> = options.extract_if(.., |it| is_access_mode(it)).collect();
        let read_only = read_only || settings(&modes)?.config.read_only;
        Ok(Self {
            read_only,
            options,
            group,
        })
    }
}

/// Whether this option is `ro` or `rw`, in any spelling.
pub(crate) fn is_access_mode(option: &str) -> bool {
    split(option).any(|item| matches!(item.for_kernel(), Some("ro" | "rw")))
}

/// Splits comma-separated lists into options. Rejects invalid values, and the options that a volume
/// may not set.
pub(crate) fn split_options(lists: &[String]) -> Outcome<Vec<String>> {
    let check = |item: Item<'_>| {
        if !item.is_for_pods() {
            let allowed = definitions().filter(|it| it.is_for_pods);
            // The value is not quoted, because somebody may have put a secret there.
            return Err(Status::invalid_argument(format!(
                "the mount option `{:.40}` is not allowed; these are: {}",
                item.name,
                allowed.map(|it| it.name).collect::<Vec<_>>().join(", ")
            )));
        }
        item.check().map_err(invalid_option)?;
        Ok(item.text.to_owned())
    };
    lists.iter().flat_map(|it| split(it)).map(check).collect()
}

/// What a mount makes of these options.
pub(crate) fn settings(options: &[String]) -> Outcome<Settings> {
    let mut given = Given::default();
    let added = given.add_list(&options.join(","), Scope::Mount);
    added
        .and_then(|()| given.settings())
        .map_err(invalid_option)
}

fn invalid_option(error: heliofs_sdk::Error) -> Status {
    Status::invalid_argument(format!("invalid mount options: {}", error.message()))
}

/// The memory that a mount with these options may need.
pub(crate) fn memory_bytes(options: &[String]) -> Outcome<u64> {
    let buffer = settings(options)?.config.buffer_size;
    Ok(buffer.saturating_mul(2).saturating_add(OVERHEAD_BYTES))
}

/// Whether Kubernetes or a sidecar added this parameter or attribute.
pub(crate) fn is_from_kubernetes(key: &str) -> bool {
    key.starts_with("csi.storage.k8s.io/") || key.starts_with("storage.kubernetes.io/")
}

/// Volumes have no attributes. Ignoring one such as `subPath` would show a pod more than its
/// author meant to.
pub(crate) fn check_attributes(attributes: &BTreeMap<String, String>) -> Outcome {
    if attributes
        .get("csi.storage.k8s.io/ephemeral")
        .is_some_and(|it| it == "true")
    {
        return Err(Status::invalid_argument(
            "inline volumes are not supported: use a PersistentVolumeClaim",
        ));
    }
    match attributes.keys().find(|key| !is_from_kubernetes(key)) {
        Some(key) => Err(Status::invalid_argument(format!(
            "the volume attribute `{key:.80}` is unknown: name the directory in volumeHandle, as \
             VOLUME/PATH, and put options in mountOptions"
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::csi::volume_capability::{AccessMode, MountVolume};

    fn usage(mode: Mode, list: &str) -> Outcome<Usage> {
        let mount = MountVolume {
            mount_flags: vec![list.to_owned()],
            ..MountVolume::default()
        };
        Usage::of(&VolumeCapability {
            access_type: Some(AccessType::Mount(mount)),
            access_mode: Some(AccessMode { mode: mode.into() }),
        })
    }

    #[test]
    fn every_spelling_of_read_only_counts_and_none_lifts_the_access_mode() {
        for (list, read_only) in [
            ("ro,rw", true),
            ("read-only", true),
            ("ro=true", true),
            ("ro=false", false),
            ("rw", false),
        ] {
            let writer = usage(Mode::SingleNodeWriter, list).unwrap();
            assert_eq!(writer.read_only, read_only, "{list}");
            let reader = usage(Mode::MultiNodeReaderOnly, list).unwrap();
            assert!(reader.read_only && reader.options.is_empty(), "{list}");
        }
    }

    #[test]
    fn a_volume_gets_valid_values_and_no_access_to_the_node() {
        let usage = |list| usage(Mode::SingleNodeWriter, list);
        usage("sync,no-close-sync,bgjob,suid,atime=relatime,writeback=false,_netdev").unwrap();
        for list in ["cache-size=much", "close-sync=maybe", "threads"] {
            assert!(usage(list).unwrap_err().message().contains(list));
        }
        let forbidden = "writeback no-writeback=false cache-dir=/hush log-file=/hush subdir=/hush \
            encrypt-rsa-key=/hush bucket=/hush at=hush token=hush metrics=127.0.0.1:1 keeper=0 \
            background=false remount colour=hush";
        for list in forbidden.split(' ') {
            let error = usage(list).unwrap_err();
            assert!(error.message().contains("not allowed"), "{list}");
            assert!(!error.message().contains("hush"), "{list}");
        }
    }
}
