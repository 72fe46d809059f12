//! Block stores: buckets that volumes are made in, with the keys that open them.

use std::path::{Path, PathBuf};

use blockstore::object::backend::layout::Layout;
use blockstore::object::backend::service_account;
use clap::Args;
use heliofs_admin::cluster::block_stores::{open_again, open_new};
use heliofs_admin::volume::storage::{StorageKind, WriteSettings};
use heliofs_proto::v1::{self, AdminObject, StorageConfig, Volume, admin_object::Is};
use meta_client::text;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Place, groups, input};
use crate::locate::passphrase::read_private;
use crate::locate::storage::{Keys, Storage, Writing, block_store, place, region_of};
use crate::show::failure::{Failure, Outcome, While};

/// A bucket that volumes are made in.
#[derive(Args)]
pub(crate) struct Create {
    #[command(flatten)]
    place: Place,
    /// The identifier by which commands refer to it.
    #[arg(long)]
    code: String,
    /// The type of object store [default: the one that the address implies, or `file` for a bare
    /// name].
    #[arg(long, alias = "apiCode", value_enum)]
    storage: Option<Storage>,
    /// A directory, or an address as for `heliofs format --bucket`. It is created if it does not exist.
    #[arg(long)]
    bucket: String,
    /// Spread each volume over N buckets, at most 64. `%d` in --bucket stands for the numbers from
    /// 0 to N-1. You cannot change N later.
    #[arg(long, default_value_t = 1, value_name = "N")]
    shards: u32,
    #[command(flatten)]
    writing: Writing,
    /// The bucket's region, if its URL does not include it.
    #[arg(long, default_value = "")]
    region: String,
    /// File with the access key and the secret key on separate lines, or with the JSON key of a GCS
    /// service account. Only its owner and group may read it. `-` is standard input [default: from the environment, as for `heliofs format`].
    #[arg(long, value_name = "FILE")]
    keys_file: Option<PathBuf>,
    /// The region that it belongs to (see `heliofs admin create region`).
    #[arg(long, alias = "regionCode")]
    region_code: Option<String>,
    #[command(flatten)]
    provider: groups::OfProvider,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

/// What to change of a block store.
#[derive(Args)]
pub(crate) struct Update {
    #[command(flatten)]
    place: Place,
    /// The block store.
    code: String,
    /// The bucket's new address. It must be the same bucket: `heliofs config --bucket` moves a volume to another one.
    #[arg(long)]
    bucket: Option<String>,
    /// The bucket's region, if its URL does not include it.
    #[arg(long)]
    region: Option<String>,
    /// File with the new credentials, as for `create`, or `-` for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "keys_env")]
    keys_file: Option<PathBuf>,
    /// Read the new credentials from the environment, as `create` does.
    #[arg(long)]
    keys_env: bool,
    #[command(flatten)]
    writing: Writing,
    /// The region that it belongs to.
    #[arg(long, alias = "regionCode")]
    region_code: Option<String>,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

/// Access key and secret key, each on its line.
fn read_keys(file: &Path) -> Outcome<(String, String)> {
    let text = match file == Path::new("-") {
        true => Zeroizing::new(text::read(input(file)).while_("read standard input")?),
        false => read_private(file, "keys")?,
    };
    if service_account(&text).is_some() {
        return Keys::of_secret(text.trim()).find();
    }
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    match (lines.next(), lines.next(), lines.next()) {
        (Some(access), Some(secret), None) => Keys::of(access, secret).find(),
        _ => Err(Failure::new(format!(
            "{} does not have exactly two lines",
            file.display()
        ))
        .hint("write the access key on the first line, and the secret key on the second")),
    }
}

impl Create {
    pub(super) async fn create(self, json: bool) -> Outcome {
        let cluster = self.place.cluster()?;
        let region = self.region_code.as_deref();
        self.provider.check(&cluster, region).await?;
        let kind = Storage::infer_new(self.storage, &self.bucket, self.keys_file.is_some())?;
        let (access_key, secret_key) = match (kind, &self.keys_file) {
            (StorageKind::File, Some(_)) => {
                return Err(Failure::usage("a directory needs no credentials"));
            }
            (_, Some(file)) => read_keys(file)?,
            (_, None) => Keys::default().find_for(kind)?,
        };
        let mut storage = StorageConfig {
            storage: kind.with_shards(self.shards, &self.bucket)?,
            bucket: place(kind.name(), &self.bucket)?,
            region: bucket_region(kind, &self.bucket, &self.region),
            access_key,
            secret_key,
            ..StorageConfig::default()
        };
        self.writing.settings()?.apply(&mut storage)?;
        WriteSettings::expect_supported(&cluster, &storage).await?;
        let object = AdminObject {
            name: self.code,
            note: self.name.unwrap_or_default(),
            is: Some(Is::BlockStore(v1::BlockStore {
                region: self.region_code.unwrap_or_default(),
                storage: Some(open_new(storage).await?),
            })),
            ..AdminObject::default()
        };
        groups::put(&cluster, object, 0, json).await
    }
}

/// The region of a bucket, as `format` finds it.
fn bucket_region(kind: StorageKind, bucket: &str, given: &str) -> String {
    match kind {
        StorageKind::File => String::new(),
        _ => region_of(kind, bucket, given),
    }
}

impl Update {
    pub(super) async fn update(self, json: bool) -> Outcome {
        let cluster = self.place.cluster()?;
        let (mut object, before) = block_store(&cluster, &self.code).await?;
        let mut storage = before.clone();
        let kind = StorageKind::known(&before.storage)?;
        if let Some(bucket) = &self.bucket {
            storage.bucket = place(&storage.storage, bucket)?;
            storage.region = bucket_region(kind, bucket, "");
        }
        if let Some(region) = self.region {
            storage.region = region;
        }
        if let Some(file) = &self.keys_file {
            (storage.access_key, storage.secret_key) = read_keys(file)?;
        } else if self.keys_env {
            (storage.access_key, storage.secret_key) = Keys::default().find_for(kind)?;
        }
        let write = self.writing.settings()?;
        write.apply(&mut storage)?;
        if write != WriteSettings::default() {
            WriteSettings::expect_supported(&cluster, &storage).await?;
        }
        if storage != before {
            storage = open_again(&cluster, &self.code, &before, storage).await?;
        }
        if let Some(Is::BlockStore(store)) = &mut object.is {
            store.storage = Some(WriteSettings::for_update(storage, &before));
            if let Some(region) = self.region_code {
                store.region = region;
            }
        }
        if let Some(name) = self.name {
            object.note = name;
        }
        let revision = object.revision;
        groups::put(&cluster, object, revision, json).await
    }
}

/// What a block store says beside its name and note, and which volumes it has.
pub(super) fn fields(
    code: &str,
    store: &v1::BlockStore,
    volumes: &[Volume],
) -> Vec<(&'static str, Value)> {
    let storage = store.storage.clone().unwrap_or_default();
    let or_null = |text: String| match text.is_empty() {
        true => Value::Null,
        false => json!(text),
    };
    let volumes = volumes.iter().filter(|volume| volume.block_store == code);
    let volumes: Vec<&String> = volumes.map(|volume| &volume.name).collect();
    let layout = Layout::of(&storage.storage);
    vec![
        ("region", or_null(store.region.clone())),
        ("storage", json!(layout.service)),
        ("bucket", json!(storage.bucket)),
        (
            "shards",
            json!((layout.shards > 1).then_some(layout.shards)),
        ),
        ("sse", or_null(storage.sse)),
        ("sse_kms_key", or_null(storage.sse_kms_key)),
        ("storage_class", or_null(storage.storage_class)),
        ("bucket_region", or_null(storage.region)),
        ("access_key", or_null(storage.access_key)),
        ("volumes", json!(volumes)),
    ]
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn keys_are_read_as_editors_save_them() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys");
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
            read_keys(&file)
        };
        let keys = ("access".to_owned(), "se:cret".to_owned());
        for text in [
            "access\nse:cret",
            "\u{feff}access\r\nse:cret\r\n\r\n",
            " access\t\n\nse:cret ",
        ] {
            assert_eq!(read(text).ok().unwrap(), keys, "{text:?}");
        }
        for text in ["", "access", "access\nsecret\nmore"] {
            assert!(read(text).is_err(), "{text:?}");
        }
    }
}
