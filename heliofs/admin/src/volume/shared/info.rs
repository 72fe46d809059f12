//! [`VolumeInfo`]: a volume's settings and usage, without its secrets.

use blockstore::object::backend::layout::Layout;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::Volume;
use serde::{Serialize, Serializer};

use crate::volume::serialize;

/// A volume's settings and usage, without its secrets.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct VolumeInfo {
    /// The volume's id, which its objects record.
    pub id: u32,
    /// The volume's name.
    pub name: String,
    /// Identifies the volume in its bucket's marker.
    pub uuid: String,
    /// The kind of bucket: `file`, `s3`, `azure` or `gcs`.
    pub storage: String,
    /// The bucket's address.
    pub bucket: String,
    /// The bucket's region. It is empty if none was set.
    pub region: String,
    /// The number of buckets. With more than one, `%d` in `bucket` stands for 0, 1 and so on.
    pub shards: u32,
    /// The server-side encryption of new objects: `AES256` or `aws:kms`.
    pub sse: Option<String>,
    /// The KMS key, or the encryption scope on Azure.
    pub sse_kms_key: Option<String>,
    /// The storage class or access tier of new segments.
    pub storage_class: Option<String>,
    /// Whether read-only tokens and mirrors get separate bucket credentials.
    pub read_only_credentials: bool,
    /// The block store that the volume was created in.
    pub block_store: Option<String>,
    /// The largest size of a data object.
    pub segment_bytes: u64,
    /// The codec for new objects. `None` means that no object was ever compressed.
    #[serde(serialize_with = "or_none")]
    pub compress: Option<String>,
    /// The cipher of an encrypted volume.
    #[serde(serialize_with = "or_none")]
    pub encrypt: Option<String>,
    /// The position of the latest change.
    #[serde(serialize_with = "serialize::position")]
    pub position: Position,
    /// The bytes that count against `capacity_bytes`.
    pub used_bytes: u64,
    /// The number of files and directories.
    pub used_inodes: u64,
    /// The number of segments that files refer to.
    pub segments: u64,
    /// The number of segments in the deletion queue.
    pub deletions_waiting: u64,
    /// Whether objects are due for deletion while no client runs background jobs.
    pub lacks_maintenance: bool,
    /// The number of segments that proxies have not uploaded yet.
    pub dirty_segments: u64,
    /// The limit of `used_bytes`. 0 means no limit.
    pub capacity_bytes: u64,
    /// The limit of `used_inodes`. 0 means no limit.
    pub inodes: u64,
    /// How many days deleted files stay in the trash.
    pub trash_days: u32,
    /// How long an unreferenced object stays in the bucket.
    pub deletion_grace_seconds: u64,
    /// The feature version.
    pub core_level: u32,
    /// The address of the fence store.
    pub fence_store: Option<String>,
    /// The server-side encryption in the fence store: `AES256` or `aws:kms`.
    pub fence_sse: Option<String>,
    /// The fence store's KMS key, or its encryption scope on Azure.
    pub fence_sse_kms_key: Option<String>,
    /// Why the volume is fenced in this cluster.
    pub read_only_because: Option<String>,
    /// The bucket's access key. It is empty if each mount finds its own credentials.
    #[serde(skip)]
    pub access_key: String,
    /// The access key for read-only tokens and mirrors. It is empty if there is none.
    #[serde(skip)]
    pub read_only_access_key: String,
    /// Why the volume cannot be changed in this cluster: it is fenced, a mirror or a drill copy.
    #[serde(skip)]
    pub not_writable_because: Option<String>,
}

fn or_none<S: Serializer>(name: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(name.as_deref().unwrap_or("none"))
}

fn unless_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

impl From<&Volume> for VolumeInfo {
    fn from(volume: &Volume) -> Self {
        let storage = volume.storage.clone().unwrap_or_default();
        let settings = volume.settings.unwrap_or_default();
        let fence = volume.fence.clone().map(|it| it.store.unwrap_or_default());
        let layout = Layout::of(&storage.storage);
        Self {
            id: volume.id,
            name: volume.name.clone(),
            uuid: storage.uuid,
            storage: layout.service.to_owned(),
            shards: layout.shards,
            sse: unless_empty(&storage.sse),
            sse_kms_key: unless_empty(&storage.sse_kms_key),
            storage_class: unless_empty(&storage.storage_class),
            bucket: storage.bucket,
            region: storage.region,
            read_only_credentials: storage.read_only_credentials.is_some()
                || storage.write_withheld,
            block_store: unless_empty(&volume.block_store),
            segment_bytes: storage.segment_bytes,
            compress: unless_empty(&storage.compress),
            encrypt: storage.encryption.map(|encryption| encryption.cipher),
            position: volume.position.unwrap_or_default().into(),
            used_bytes: volume.used_bytes,
            used_inodes: volume.used_inodes,
            segments: volume.segments,
            deletions_waiting: volume.deletions_waiting,
            lacks_maintenance: volume.lacks_maintenance,
            dirty_segments: volume.dirty_segments,
            capacity_bytes: settings.capacity_bytes_max,
            inodes: settings.inodes_max,
            trash_days: settings.trash_days,
            deletion_grace_seconds: settings.deletion_grace_seconds,
            core_level: settings.core_level,
            fence_sse: fence.as_ref().and_then(|it| unless_empty(&it.sse)),
            fence_sse_kms_key: fence.as_ref().and_then(|it| unless_empty(&it.sse_kms_key)),
            fence_store: fence.map(|it| it.bucket),
            read_only_because: unless_empty(&volume.fenced),
            access_key: storage.access_key,
            read_only_access_key: storage.read_only_credentials.unwrap_or_default().access_key,
            not_writable_because: unless_empty(&read_only_because(volume)),
        }
    }
}

/// Why nobody can change the volume here; empty: it can be changed.
fn read_only_because(volume: &Volume) -> String {
    match &volume.mirror {
        Some(mirror) if mirror.drill => "it is a drill copy".to_owned(),
        Some(mirror) if volume.fenced.is_empty() => {
            format!("it is written at {}", mirror.source_url())
        }
        _ => volume.fenced.clone(),
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::{self, MirrorOf, StorageConfig};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_json_form_has_the_released_fields_and_no_credentials() {
        let volume = Volume {
            id: 3,
            name: "photos".to_owned(),
            position: Some(v1::Position { epoch: 1, seq: 42 }),
            storage: Some(StorageConfig {
                access_key: "access".to_owned(),
                secret_key: "secret".to_owned(),
                ..StorageConfig::default()
            }),
            ..Volume::default()
        };
        assert_eq!(
            serde_json::to_value(VolumeInfo::from(&volume)).unwrap(),
            json!({
                "id": 3, "name": "photos", "uuid": "", "storage": "", "bucket": "", "region": "",
                "read_only_credentials": false, "block_store": null, "segment_bytes": 0,
                "compress": "none", "encrypt": "none", "position": "1:42", "used_bytes": 0,
                "used_inodes": 0, "segments": 0, "deletions_waiting": 0, "lacks_maintenance": false, "dirty_segments": 0,
                "capacity_bytes": 0, "inodes": 0, "trash_days": 0, "deletion_grace_seconds": 0,
                "core_level": 0, "fence_store": null, "read_only_because": null,
                "shards": 1, "sse": null, "sse_kms_key": null, "storage_class": null,
                "fence_sse": null, "fence_sse_kms_key": null,
            })
        );
    }

    #[test]
    fn a_mirror_says_where_it_is_written() {
        let mirror = MirrorOf {
            source: "helio://a:7870".to_owned(),
            volume: "photos".to_owned(),
            ..MirrorOf::default()
        };
        let mut volume = Volume {
            mirror: Some(mirror),
            ..Volume::default()
        };
        assert_eq!(
            read_only_because(&volume),
            "it is written at helio://a:7870/photos"
        );
        volume.mirror = None;
        assert_eq!(read_only_because(&volume), "");
    }
}
