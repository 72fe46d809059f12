//! Encrypts a message for public keys, so that its writer cannot read it again.
//!
//! An envelope is the number of recipients (2 bytes), a random key wrapped for each of them, and the
//! message encrypted with that key by AES-256-GCM.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

use super::AgeKey;
use crate::StoreError;

/// An ephemeral public key, the key, and its authentication tag.
const WRAPPED_BYTES: usize = 32 + 32 + 16;

/// Each key encrypts one message, so the nonce can be fixed.
fn cipher(key: &[u8; 32]) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&AES_256_GCM, key).expect("32 bytes are the cipher's key");
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    (LessSafeKey::new(key), nonce)
}

/// Encrypts `message` so that any of `recipients` can open it with the same `context`.
///
/// Errors: `Invalid` for a key that is not valid, or for too many of them.
pub fn seal(
    recipients: &[AgeKey],
    context: &[u8],
    mut message: Vec<u8>,
) -> Result<Vec<u8>, StoreError> {
    let too_large = || StoreError::Invalid("the envelope would be too large".to_owned());
    let count = u16::try_from(recipients.len()).map_err(|_| too_large())?;
    let key = Zeroizing::new(rand::random::<[u8; 32]>());
    let mut envelope = count.to_le_bytes().to_vec();
    for recipient in recipients {
        envelope.extend(recipient.wrap(&key, context)?);
    }
    let (cipher, nonce) = cipher(&key);
    let sealed = cipher.seal_in_place_append_tag(nonce, Aad::from(context), &mut message);
    sealed.map_err(|_| too_large())?;
    envelope.append(&mut message);
    Ok(envelope)
}

/// Returns `None` if the envelope was changed, or is for other keys or another context.
pub fn open(identity: &AgeKey, context: &[u8], envelope: &[u8]) -> Option<Vec<u8>> {
    let (count, rest) = envelope.split_first_chunk()?;
    let count = usize::from(u16::from_le_bytes(*count));
    let (wrapped, sealed) = rest.split_at_checked(count * WRAPPED_BYTES)?;
    let mut wrapped = wrapped.chunks(WRAPPED_BYTES);
    let key = wrapped.find_map(|each| identity.open(each, context))?;
    let ((cipher, nonce), mut message) = (cipher(&key), sealed.to_vec());
    let opened = cipher.open_in_place(nonce, Aad::from(context), &mut message);
    let length = opened.ok()?.len();
    message.truncate(length);
    Some(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recipient_opens_an_unchanged_envelope_in_its_context() {
        let key = |secret: &[u8]| AgeKey::derive(secret, b"test");
        let public = |secret| AgeKey::from_text(&key(secret).recipient()).unwrap();
        let sealed = seal(&[public(b"a"), public(b"b")], b"here", b"message".to_vec()).unwrap();
        assert_eq!(open(&key(b"a"), b"here", &sealed).unwrap(), b"message");
        assert_eq!(open(&key(b"b"), b"here", &sealed).unwrap(), b"message");
        assert_eq!(open(&key(b"c"), b"here", &sealed), None);
        assert_eq!(open(&public(b"a"), b"here", &sealed), None);
        assert_eq!(open(&key(b"a"), b"there", &sealed), None);
        let other_purpose = AgeKey::derive(b"a", b"other");
        assert_eq!(open(&other_purpose, b"here", &sealed), None);
        for length in 0..sealed.len() {
            assert_eq!(open(&key(b"a"), b"here", &sealed[..length]), None);
        }
    }
}
