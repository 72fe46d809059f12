//! Limits on the names, addresses and durations that operators store in a cluster.
//!
//! Every node keeps these values in memory, and lists of them must fit into one message. They are
//! checked before a change is proposed and never when the log is applied. A value that a change
//! leaves as it was is exempt, so records from releases without limits can still be edited.

use std::time::Duration;

use crate::v1::{AdminObject, StorageConfig, VolumeSettings, admin_object::Is};

/// The limit for a display name or a note.
pub const NOTE_BYTES_MAX: usize = 1024;

/// The limit for a host name, as in DNS.
pub const HOST_BYTES_MAX: usize = 253;

/// A host name with a port and a weight.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// The limit for a path, a URL or a credential. It is Linux's `PATH_MAX`.
pub const TEXT_BYTES_MAX: usize = 4096;

/// 100 years. A time this far ahead still fits into 64 bits of nanoseconds since 1970.
pub const DURATION_MAX: Duration = Duration::from_secs(DAYS_MAX * 86_400);

const DAYS_MAX: u64 = 36_525;

/// Names become parts of bucket keys and host labels.
pub const NAME_BYTES_MAX: usize = 63;

/// The limit for the addresses of a group and the networks of a token.
const LIST_ENTRIES_MAX: usize = 1024;

/// A value exceeds its limit. The message omits the value, which may be huge or secret.
#[derive(Debug, thiserror::Error)]
#[error("the {what} exceeds the limit of {limit} {unit} (it has {found})")]
pub struct OverLimit {
    what: &'static str,
    found: u64,
    limit: u64,
    unit: &'static str,
}

impl From<OverLimit> for tonic::Status {
    fn from(error: OverLimit) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

fn at_most(
    what: &'static str,
    found: u64,
    limit: u64,
    unit: &'static str,
) -> Result<(), OverLimit> {
    if found > limit {
        return Err(OverLimit {
            what,
            found,
            limit,
            unit,
        });
    }
    Ok(())
}

/// Checks that `text` has at most `limit` bytes. `what` names it in the error.
pub fn check_text(what: &'static str, text: &str, limit: usize) -> Result<(), OverLimit> {
    at_most(what, text.len() as u64, limit as u64, "bytes")
}

/// A stored value with its name.
#[derive(PartialEq)]
enum Field<'a> {
    Text(&'static str, &'a str, usize),
    Addresses(&'static str, &'a [String]),
}

fn storage_fields(storage: &StorageConfig) -> Vec<Field<'_>> {
    let mut fields = vec![
        Field::Text("storage type", &storage.storage, NAME_BYTES_MAX),
        Field::Text("codec", &storage.compress, NAME_BYTES_MAX),
        Field::Text("bucket region", &storage.region, NAME_BYTES_MAX),
        Field::Text("bucket address", &storage.bucket, TEXT_BYTES_MAX),
        Field::Text("bucket id", &storage.uuid, TEXT_BYTES_MAX),
        Field::Text("access key", &storage.access_key, TEXT_BYTES_MAX),
        Field::Text("secret key", &storage.secret_key, TEXT_BYTES_MAX),
    ];
    if let Some(reader) = &storage.read_only_credentials {
        fields.extend([
            Field::Text("read-only access key", &reader.access_key, TEXT_BYTES_MAX),
            Field::Text("read-only secret key", &reader.secret_key, TEXT_BYTES_MAX),
        ]);
    }
    fields
}

fn object_fields(object: &AdminObject) -> Vec<Field<'_>> {
    let code = |what, text| Field::Text(what, text, NAME_BYTES_MAX);
    let servers = |region, addresses| {
        vec![
            code("region code", region),
            Field::Addresses("list of addresses", addresses),
        ]
    };
    let mut fields = match &object.is {
        Some(Is::Token(token)) => vec![
            Field::Text("directory", &token.path, TEXT_BYTES_MAX),
            Field::Addresses("list of networks", &token.networks),
        ],
        Some(Is::Region(region)) => vec![code("provider code", region.provider.as_str())],
        Some(Is::ProxyGroup(group)) => servers(group.region.as_str(), group.addresses.as_slice()),
        Some(Is::MetaStore(store)) => servers(store.region.as_str(), store.addresses.as_slice()),
        Some(Is::VolumeProxyGroup(of)) => vec![code("proxy group code", of.group.as_str())],
        Some(Is::BlockStore(store)) => {
            let storage = store.storage.iter().flat_map(storage_fields);
            storage
                .chain([code("region code", store.region.as_str())])
                .collect()
        }
        Some(Is::Provider(_) | Is::Volume(_) | Is::Deployment(_)) | None => Vec::new(),
    };
    fields.push(Field::Text("name or note", &object.note, NOTE_BYTES_MAX));
    fields
}

fn check_changed(fields: &[Field<'_>], before: &[Field<'_>]) -> Result<(), OverLimit> {
    for field in fields.iter().filter(|field| !before.contains(field)) {
        match *field {
            Field::Text(what, text, limit) => check_text(what, text, limit)?,
            Field::Addresses(what, list) => {
                at_most(what, list.len() as u64, LIST_ENTRIES_MAX as u64, "entries")?;
                for address in list {
                    check_text("address", address, ADDRESS_BYTES_MAX)?;
                }
            }
        }
    }
    Ok(())
}

/// Checks the values in which `object` differs from the one that it replaces.
pub fn check_object(object: &AdminObject, before: Option<&AdminObject>) -> Result<(), OverLimit> {
    check_changed(
        &object_fields(object),
        &before.map(object_fields).unwrap_or_default(),
    )
}

/// Checks the values in which `storage` differs from the one that it replaces.
pub fn check_storage(
    storage: &StorageConfig,
    before: Option<&StorageConfig>,
) -> Result<(), OverLimit> {
    check_changed(
        &storage_fields(storage),
        &before.map(storage_fields).unwrap_or_default(),
    )
}

/// Checks the values in which `settings` differ from the ones that they replace.
pub fn check_settings(
    settings: &VolumeSettings,
    before: Option<VolumeSettings>,
) -> Result<(), OverLimit> {
    let before = before.unwrap_or_default();
    if settings.trash_days != before.trash_days {
        at_most(
            "trash retention",
            settings.trash_days.into(),
            DAYS_MAX,
            "days",
        )?;
    }
    let grace = settings.deletion_grace_seconds;
    if grace != before.deletion_grace_seconds {
        at_most("deletion grace", grace, DURATION_MAX.as_secs(), "seconds")?;
    }
    Ok(())
}
