//! Secrets at rest: log entries, and records that hold keys, are encrypted with a key that lies outside the data directory.
//!
//! A sealed value is [`MAGIC`], the key's id, a random nonce, and AES-256-GCM-SIV of the plain value, bound to its record's key. SIV,
//! since a log gets more entries than plain GCM allows random nonces.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, IteratorMode};

use super::local::KeyRange;
use super::state::without_wal;
use super::{OpenError, bounded, io_error};

/// No plain value begins so: a protobuf message begins with no zero, also behind an entry's checksum.
const MAGIC: &[u8] = b"\0\0\0\0\0hs1";

/// The record that lists the ids of the keys that a database needs.
const NEEDED: &[u8] = b"sealed";

/// In that list: values are being sealed anew, and files may still hold them as they were.
const UNFINISHED: KeyId = [0; 4];

/// Shorter keys could be guessed: the text is used as it is, without a slow hash.
const KEY_BYTES_MIN: usize = 32;

type KeyId = [u8; 4];

/// The text is no list of keys.
#[derive(Debug, thiserror::Error)]
#[error("each line must be a key of at least {KEY_BYTES_MIN} random characters without spaces")]
pub struct BadSealKey;

/// A node's keys: the first one seals, all of them open. By default there are none, and values stay plain. Cheap to clone.
#[derive(Clone, Default)]
pub struct Seal {
    keys: Arc<[(KeyId, LessSafeKey)]>,
}

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Seal({} keys)", self.keys.len())
    }
}

impl Seal {
    /// From a key on each line.
    pub fn parse(text: &str) -> Result<Self, BadSealKey> {
        let keys = text.split_whitespace().map(|text| {
            let secret = hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes());
            let id = *hmac::sign(&secret, b"heliofs seal id")
                .as_ref()
                .first_chunk()?;
            let key = hmac::sign(&secret, b"heliofs seal key");
            let key = UnboundKey::new(&AES_256_GCM_SIV, key.as_ref()).ok()?;
            (text.len() >= KEY_BYTES_MIN).then(|| (id, LessSafeKey::new(key)))
        });
        let seal = keys.collect::<Option<_>>().map(|keys| Self { keys });
        seal.filter(Self::is_on).ok_or(BadSealKey)
    }

    pub(super) fn is_on(&self) -> bool {
        !self.keys.is_empty()
    }

    fn key(&self, id: &[u8]) -> Option<&LessSafeKey> {
        let found = self.keys.iter().find(|(known, _)| known == id);
        found.map(|(_, key)| key)
    }

    /// The value as it is stored under the key `record`.
    pub(super) fn close<'v>(&self, record: &[u8], value: &'v [u8]) -> Cow<'v, [u8]> {
        let Some((id, key)) = self.keys.first() else {
            return Cow::Borrowed(value);
        };
        let (nonce, mut body) = (rand::random::<[u8; NONCE_LEN]>(), value.to_vec());
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(record),
            &mut body,
        )
        .expect("values are far shorter than the cipher's limit");
        Cow::Owned([MAGIC, id, &nonce, &body].concat())
    }

    /// The plain form of a stored value. Errors: it is damaged.
    pub(super) fn open<'v>(
        &self,
        record: &[u8],
        value: &'v [u8],
    ) -> Result<Cow<'v, [u8]>, &'static str> {
        let Some(sealed) = value.strip_prefix(MAGIC) else {
            return Ok(Cow::Borrowed(value));
        };
        let plain = || {
            let (id, rest): (&KeyId, _) = sealed.split_first_chunk()?;
            let (nonce, body) = rest.split_first_chunk()?;
            let (nonce, mut body) = (Nonce::assume_unique_for_key(*nonce), body.to_vec());
            let length = self
                .key(id)?
                .open_in_place(nonce, Aad::from(record), &mut body)
                .ok()?
                .len();
            body.truncate(length);
            Some(Cow::Owned(body))
        };
        plain().ok_or("it cannot be decrypted")
    }

    /// Sees to it that the values in `ranges` are sealed with the first key, and that no file holds them in an earlier form. For a
    /// database that nobody else uses yet. Blocks.
    ///
    /// Errors: `Sealed` if a key is missing; nothing was changed then.
    pub(super) fn renew(
        &self,
        db: &DB,
        family: &ColumnFamily,
        ranges: &[KeyRange],
    ) -> Result<(), OpenError> {
        let failed = |error| OpenError::io("seal the secrets")(io_error(error));
        let needed = db
            .get_cf(family, NEEDED)
            .map_err(failed)?
            .unwrap_or_default();
        let mut ids = needed.chunks(UNFINISHED.len());
        if ids.any(|id| id != UNFINISHED && self.key(id).is_none()) {
            return Err(OpenError::Sealed);
        }
        let Some((id, _)) = self.keys.first().filter(|(id, _)| needed != id) else {
            return Ok(());
        };
        let put = |key: &[u8], value: &[u8]| db.put_cf_opt(family, key, value, &without_wal());
        put(NEEDED, &[&needed[..], &UNFINISHED, id].concat()).map_err(failed)?;
        for (from, to) in ranges {
            let options = bounded(from.clone(), to.clone());
            for item in db.iterator_cf_opt(family, options, IteratorMode::Start) {
                let (key, value) = item.map_err(failed)?;
                // Whoever reads a damaged value reports it.
                if let Ok(plain) = self.open(&key, &value) {
                    put(&key, &self.close(&key, &plain)).map_err(failed)?;
                }
            }
        }
        db.flush_cf(family).map_err(failed)?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &options);
        put(NEEDED, id)
            .and_then(|()| db.flush_cf(family))
            .map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_whole_in_its_place_and_with_its_key() {
        let [old, new] = ["a", "b"].map(|letter| letter.repeat(KEY_BYTES_MIN));
        let sealed = Seal::parse(&old).unwrap().close(b"here", b"secret");
        let both = Seal::parse(&format!("{new}\r\n{old}\r\n")).unwrap();
        assert_eq!(&*both.open(b"here", &sealed).unwrap(), b"secret");
        assert_eq!(&*both.open(b"here", b"plain").unwrap(), b"plain");
        assert!(both.open(b"there", &sealed).is_err());
        assert!(Seal::parse(&new).unwrap().open(b"here", &sealed).is_err());
        for at in MAGIC.len()..sealed.len() {
            let mut flipped = sealed.to_vec();
            flipped[at] ^= 1;
            assert!(both.open(b"here", &flipped).is_err(), "{at}");
            assert!(both.open(b"here", &sealed[..at]).is_err(), "{at}");
        }
        for wrong in ["", "short", &format!("{old}\nshort")] {
            assert!(Seal::parse(wrong).is_err(), "{wrong}");
        }
    }
}
