//! The marker that says that a bucket may still lack objects of the one that the volume comes from.
//!
//! The cluster forgets the former bucket when it switches, so only this marker lets a move resume.
//! It has that bucket's credentials, and any mount could write another address into it. Both are
//! therefore encrypted and authenticated with a key that is derived from the admin's token.

use blockstore::keys::envelope;
pub(super) use blockstore::object::marker::MOVE_NAME as NAME;
use blockstore::object::marker::{MOVE_BYTES, checksum};
use blockstore::{AgeKey, Bucket};
use heliofs_proto::v1::StorageConfig;
use heliofs_sdk::{Error, Result};
use prost::Message;
use serde::{Deserialize, Serialize};

const CONTEXT: &[u8] = b"heliofs bucket move 1";

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    /// The address, for people.
    from: String,
    /// An envelope with the `StorageConfig`, in hexadecimal.
    sealed: String,
}

/// The key of an admin with this token.
pub(super) fn key(token: &str) -> AgeKey {
    AgeKey::derive(token.as_bytes(), CONTEXT)
}

/// The query of an Azure address may be a SAS token.
pub(super) fn address(storage: &StorageConfig) -> &str {
    storage.bucket.split('?').next().unwrap_or_default()
}

/// Marks each shard of `to` whose counterpart among the `shards` of `from` can be read.
pub(super) async fn write_all(
    to: &Bucket,
    shards: &[super::Shard],
    from: &StorageConfig,
    key: &AgeKey,
) -> Result<()> {
    for (shard, to) in shards.iter().zip(to.shards()) {
        if shard.is_ok() {
            write(&to, from, key).await?;
        }
    }
    Ok(())
}

async fn write(to: &Bucket, from: &StorageConfig, key: &AgeKey) -> Result<()> {
    let sealed = envelope::seal(std::slice::from_ref(key), CONTEXT, from.encode_to_vec())?;
    let stored = Stored {
        format: 1,
        from: address(from).to_owned(),
        sealed: hex::encode(sealed),
    };
    Ok(to.put(NAME, checksum::encode(&stored)).await?)
}

pub(super) async fn read(bucket: &Bucket) -> Result<Option<bytes::Bytes>> {
    Ok(bucket.get_optional(NAME, MOVE_BYTES).await?)
}

/// The bucket that a marker names.
pub(super) fn source(marker: &[u8], key: &AgeKey) -> Result<StorageConfig> {
    let stored: Stored = checksum::decode(marker)
        .map_err(|error| Error::new(format!("the marker `{NAME}` is damaged: {error}")))?;
    let sealed = hex::decode(&stored.sealed).ok();
    let opened = sealed.and_then(|sealed| envelope::open(key, CONTEXT, &sealed));
    let source = opened.and_then(|plain| StorageConfig::decode(&plain[..]).ok());
    source.ok_or_else(|| {
        let from = stored.from.escape_debug();
        Error::new(format!("the move from {from} was begun with another token"))
    })
}

#[cfg(test)]
mod tests {
    use blockstore::StoreOptions;

    use super::*;

    #[tokio::test]
    async fn only_the_token_that_began_a_move_gets_its_source() {
        let from = StorageConfig {
            storage: "memory".to_owned(),
            bucket: "unfinished-move".to_owned(),
            secret_key: "former-secret".to_owned(),
            ..StorageConfig::default()
        };
        let bucket = Bucket::open(&from, "vol", &StoreOptions::default()).unwrap();
        write(&bucket, &from, &key("admin")).await.unwrap();
        let marker = read(&bucket).await.unwrap().unwrap();
        assert!(source(&marker, &key("admin")).unwrap() == from);
        let error = source(&marker, &key("other")).err().unwrap();
        assert!(error.message().contains("unfinished-move"), "{error}");
        assert!(!String::from_utf8_lossy(&marker).contains("former-secret"));
    }
}
