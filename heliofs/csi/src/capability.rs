//! Checks how a volume is to be used: its access mode, mount options and attributes.

use std::collections::BTreeMap;

use heliofs_sdk::internal::units;
use tonic::Status;

use crate::status::Outcome;
use crate::wire::csi::VolumeCapability;
use crate::wire::csi::volume_capability::AccessType;
use crate::wire::csi::volume_capability::access_mode::Mode;

/// The mount options that a volume may set. The others name files or ports of the node, choose
/// another directory, or keep synced data on a node that Kubernetes may remove at any time.
#[rustfmt::skip]
const OPTIONS: &[&str] = &[
    "ro", "rw", "suid", "nosuid", "dev", "nodev", "exec", "noexec", "symfollow", "nosymfollow",
    "noatime", "relatime", "strictatime", "sync", "dirsync", "dir-sync", "close-sync",
    "cache-size", "cache-large-writes", "free-space-ratio", "buffer-size", "max-readahead",
    "max-uploads", "max-downloads", "segment-size", "upload-limit", "download-limit", "io-timeout",
    "flush-age", "threads", "no-bgjob", "proxy-group", "no-proxy-group", "follow-promotion",
    "mirror-read", "sync-interval",
];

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
        let read_only = read_only || options.iter().any(|option| option == "ro");
        options.retain(|option| option != "ro" && option != "rw");
        Ok(Self {
            read_only,
            options,
            group,
        })
    }
}

/// Splits comma-separated lists into options, and rejects those that a volume may not set.
pub(crate) fn split_options(lists: &[String]) -> Outcome<Vec<String>> {
    let options = lists.iter().flat_map(|list| list.split(','));
    let check = |option: &str| {
        // The value is not quoted, because somebody may have put a secret there.
        let name = option.split_once('=').map_or(option, |(name, _)| name);
        match OPTIONS.contains(&name) {
            true => Ok(option.to_owned()),
            false => Err(Status::invalid_argument(format!(
                "the mount option `{name:.40}` is not allowed; these are: {}",
                OPTIONS.join(", ")
            ))),
        }
    };
    options.filter(|it| !it.is_empty()).map(check).collect()
}

/// The memory that a mount with these options may need.
pub(crate) fn memory_bytes(options: &[String]) -> Outcome<u64> {
    let mut sizes = options
        .iter()
        .filter_map(|it| it.strip_prefix("buffer-size="));
    let buffer = match sizes.next_back() {
        Some(size) => units::parse_large_size(size)
            .map_err(|why| Status::invalid_argument(format!("buffer-size: {why}")))?,
        None => heliofs_sdk::Config::default().buffer_size,
    };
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
