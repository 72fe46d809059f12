//! Checksums for the small JSON objects that decide who may write and delete.
//!
//! The checksum is one more member, `crc32`. Earlier releases ignore it when they read a marker and
//! drop it when they rewrite one, so a marker without it is valid.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

const MEMBER: &str = "crc32";

type Members = BTreeMap<String, Value>;

fn compact(members: &Members) -> Vec<u8> {
    serde_json::to_vec(members).expect("JSON values serialize")
}

/// Covers the members that this release does not know as well.
fn checksum(members: &Members) -> Value {
    format!("{:08x}", crc32fast::hash(&compact(members))).into()
}

/// Encodes `marker` with its checksum.
///
/// Panics if `marker` does not serialize to a JSON object.
pub fn encode(marker: &impl Serialize) -> Bytes {
    let mut members: Members = serde_json::to_value(marker)
        .and_then(serde_json::from_value)
        .expect("a marker is a struct of plain fields");
    members.insert(MEMBER.to_owned(), checksum(&members));
    compact(&members).into()
}

/// Decodes a marker and verifies its checksum, if it has one.
///
/// Errors: the bytes are not such a marker, or the checksum does not match.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
    let mut members: Members = serde_json::from_slice(bytes)?;
    match members.remove(MEMBER) {
        Some(stored) if stored != checksum(&members) => {
            Err(serde::de::Error::custom("its checksum does not match"))
        }
        _ => serde_json::from_slice(bytes),
    }
}
