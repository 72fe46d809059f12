//! The bytes of a backup's files, and of the compressed pieces in them.

use std::io::Read;

use blockstore::AgeKey;
use blockstore::keys::envelope;
use bytes::Bytes;
use prost::Message;

use crate::error::{Error, Result};
use crate::index::Name;

const MAGIC: &[u8] = b"HELIOBAK";
const VERSION: u16 = 1;

/// The leader compresses while it serves clients. Higher levels save little on records.
const ZSTD_LEVEL: i32 = 1;

/// A window of 4 MiB covers a whole piece of the log, in which a database's pages recur.
const ZSTD_WINDOW_LOG: u32 = 22;

/// Pieces are written at a few MiB. This bounds what a forged one can allocate.
const PIECE_BYTES_MAX: u64 = 256 << 20;

const PIECE_CONTEXT: &[u8] = b"heliofs backup piece 1";

/// It covers the name too, which says which positions the content is of.
fn checksum(name: Name, content: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(name.to_string().as_bytes());
    hasher.update(content);
    hasher.finalize().to_le_bytes()
}

pub(crate) fn encode_file(name: Name, body: &impl Message) -> Bytes {
    let mut file = [MAGIC, &VERSION.to_le_bytes(), &body.encode_to_vec()].concat();
    file.extend(checksum(name, &file));
    file.into()
}

pub(crate) fn decode_file<M: Message + Default>(name: Name, file: &Bytes) -> Result<M> {
    let damaged = || Error::damage(format!("the file {name} is truncated or corrupt"));
    let (content, sum) = file.split_last_chunk().ok_or_else(damaged)?;
    let checked = content.strip_prefix(MAGIC);
    let checked = checked.filter(|_| checksum(name, content) == *sum);
    let (version, body) = checked
        .and_then(<[u8]>::split_first_chunk)
        .ok_or_else(damaged)?;
    match u16::from_le_bytes(*version) {
        VERSION => M::decode(file.slice_ref(body)).map_err(|_| damaged()),
        other => Err(Error::Newer(format!("{name} has format version {other}"))),
    }
}

fn compress(data: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
    compressor.window_log(ZSTD_WINDOW_LOG)?;
    compressor.long_distance_matching(true)?;
    compressor.compress(data)
}

/// Compresses `message`, and encrypts it if there is a `key`. Blocks.
pub(crate) fn encode_piece(message: &impl Message, key: Option<&AgeKey>) -> Result<Bytes> {
    let packed = compress(&message.encode_to_vec()).map_err(Error::local)?;
    Ok(match key {
        Some(key) => envelope::seal(std::slice::from_ref(key), PIECE_CONTEXT, packed)?.into(),
        None => packed.into(),
    })
}

/// Decodes a piece of the file `name`. Blocks.
pub(crate) fn decode_piece<M: Message + Default>(
    name: Name,
    piece: &[u8],
    key: Option<&AgeKey>,
) -> Result<M> {
    let damaged = || Error::damage(format!("the file {name} cannot be decoded"));
    let opened = key.map(|key| envelope::open(key, PIECE_CONTEXT, piece).ok_or_else(damaged));
    let opened = opened.transpose()?;
    let decoder = zstd::Decoder::with_buffer(opened.as_deref().unwrap_or(piece));
    let mut limited = decoder.map_err(Error::local)?.take(PIECE_BYTES_MAX);
    let mut plain = Vec::new();
    limited.read_to_end(&mut plain).map_err(|_| damaged())?;
    M::decode(Bytes::from(plain)).map_err(|_| damaged())
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::{BackupManifest, BackupRecords, StoredRecord};

    use super::*;
    use crate::index::tests::checkpoint;

    #[test]
    fn every_flipped_bit_every_truncation_and_another_name_are_damage() {
        let (name, manifest) = (
            checkpoint(0, 5),
            BackupManifest {
                parts: 3,
                end: None,
            },
        );
        let file = encode_file(name, &manifest);
        let read = |name, file: Bytes| decode_file::<BackupManifest>(name, &file);
        let is_damage = |name, file| matches!(read(name, file), Err(Error::Damaged { .. }));
        assert_eq!(read(name, file.clone()).unwrap(), manifest);
        assert!(is_damage(checkpoint(0, 6), file.clone()));
        for bit in 0..file.len() * 8 {
            let mut flipped = file.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(is_damage(name, flipped.into()), "bit {bit}");
            assert!(is_damage(name, file.slice(..bit / 8)), "length {}", bit / 8);
        }
    }

    #[test]
    fn a_reader_with_a_key_accepts_only_pieces_that_were_encrypted_for_it() {
        let records = BackupRecords {
            records: vec![StoredRecord {
                key: "name".into(),
                value: "content".into(),
            }],
        };
        let key = AgeKey::derive(b"secret", b"test");
        let read = |piece: &[u8], key| decode_piece::<BackupRecords>(checkpoint(0, 1), piece, key);
        let plain = encode_piece(&records, None).unwrap();
        let sealed = encode_piece(&records, Some(&key)).unwrap();
        assert_eq!(read(&plain, None).unwrap(), records);
        assert_eq!(read(&sealed, Some(&key)).unwrap(), records);
        assert!(read(&sealed, None).is_err() && read(&plain, Some(&key)).is_err());
    }
}
