//! Encrypts the file data that an encrypted volume stores in its metadata.
//!
//! A block is a version byte, a random salt, the ciphertext and an AES-256-GCM tag. Each block has
//! its own key, derived from the volume's key and the salt. Random nonces under one key would be
//! safe for only 2^32 blocks.
//!
//! A block is not bound to an inode or an offset, because the cluster clones and cuts extents
//! without the key.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::inline::{ENCRYPTED_SEGMENT, ENCRYPTION_OVERHEAD};
use heliofs_proto::v1;

use super::SegmentStore;
use crate::{StoreError, VolumeKey};

const VERSION: u8 = 1;
const SALT_BYTES: usize = 24;
const HEADER_BYTES: usize = 1 + SALT_BYTES;
const TAG_BYTES: usize = 16;
const _: () = assert!(HEADER_BYTES + TAG_BYTES == ENCRYPTION_OVERHEAD);

impl SegmentStore {
    /// Encrypts a plain inline extent if the volume is encrypted. Other extents stay as they are.
    ///
    /// Errors: `Invalid` if the system gives no random numbers.
    pub fn encrypt_inline(&self, extent: v1::Extent) -> Result<v1::Extent, StoreError> {
        let (0, Some(key)) = (extent.segment, &self.shared.encoder.key) else {
            return Ok(extent);
        };
        Ok(v1::Extent {
            segment: ENCRYPTED_SEGMENT,
            frame_offset: 0,
            inline_bytes: encrypt(key, &extent.inline_bytes)?,
            ..extent
        })
    }

    /// Turns an encrypted inline extent into a plain one. Other extents stay as they are.
    ///
    /// Errors: `Corrupt` if the block is damaged, has another key or is shorter than the extent.
    pub fn decrypt_inline(&self, extent: v1::Extent) -> Result<v1::Extent, StoreError> {
        if !extent.is_encrypted_inline() {
            return Ok(extent);
        }
        let corrupt = |why: &str| StoreError::Corrupt {
            volume: self.shared.volume,
            segment: SegmentId(0),
            frame: 0,
            page: 0,
            detail: format!("the inline data at offset {} {why}", extent.offset),
        };
        let Some(key) = &self.shared.encoder.key else {
            return Err(corrupt("is encrypted, but the volume has no key"));
        };
        let data = decrypt(key, &extent.inline_bytes).map_err(corrupt)?;
        let end = extent.length.saturating_add(extent.frame_offset.into());
        if end > data.len() as u64 {
            return Err(corrupt("is shorter than its extent"));
        }
        Ok(v1::Extent {
            segment: 0,
            frame_offset: 0,
            inline_bytes: data.slice(extent.frame_offset as usize..end as usize),
            ..extent
        })
    }
}

fn encrypt(key: &VolumeKey, data: &[u8]) -> Result<Bytes, StoreError> {
    let mut header = [VERSION; HEADER_BYTES];
    aws_lc_rs::rand::fill(&mut header[1..]).map_err(|_| {
        StoreError::Invalid("the system's random number generator failed".to_owned())
    })?;
    let mut block = Vec::with_capacity(data.len() + ENCRYPTION_OVERHEAD);
    block.extend_from_slice(&header);
    block.extend_from_slice(data);
    let (key, nonce) = block_key(key, &header);
    let tag = key
        .seal_in_place_separate_tag(nonce, Aad::from(header), &mut block[HEADER_BYTES..])
        .expect("a block is far shorter than the cipher's limit");
    block.extend_from_slice(tag.as_ref());
    Ok(block.into())
}

fn decrypt(key: &VolumeKey, block: &[u8]) -> Result<Bytes, &'static str> {
    let (header, rest) = block
        .split_first_chunk::<HEADER_BYTES>()
        .ok_or("is truncated")?;
    let (data, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or("is truncated")?;
    if header[0] != VERSION {
        return Err("has a format that this release does not support");
    }
    let mut data = data.to_vec();
    let (key, nonce) = block_key(key, header);
    key.open_in_place_separate_tag(nonce, Aad::from(header), tag, &mut data)
        .map_err(|_| "cannot be decrypted")?;
    Ok(data.into())
}

/// The key encrypts only one block, so the nonce can be constant.
fn block_key(key: &VolumeKey, header: &[u8; HEADER_BYTES]) -> (LessSafeKey, Nonce) {
    let derived = key.derive(&header[1..]);
    let okm = derived
        .expand(&[b"heliofs inline 1"], &AES_256_GCM)
        .expect("the key is as long as the cipher wants it");
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    (LessSafeKey::new(UnboundKey::from(okm)), nonce)
}
