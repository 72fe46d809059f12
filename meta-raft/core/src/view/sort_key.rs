//! A record's key in a form that is cheap to compare.

/// Volume, tag and two numbers take 21 bytes, so only names and a few rare keys are longer.
const INLINE_BYTES: usize = 23;

/// Sorts as the bytes of the key do. Most comparisons take two integers, where those of byte
/// strings follow two pointers and call `memcmp`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SortKey {
    /// The first bytes, padded with zeros, and then their number, which sorts a key before the same
    /// key with zeros appended.
    head: (u64, u64, u64),
    tail: Option<Box<[u8]>>,
}

impl SortKey {
    pub(super) fn of(key: &[u8]) -> Self {
        let (head, tail) = key.split_at(key.len().min(INLINE_BYTES));
        let mut words = [[0_u8; 8]; 3];
        let padded = words.as_flattened_mut();
        padded[..head.len()].copy_from_slice(head);
        padded[INLINE_BYTES] = head.len() as u8;
        Self {
            head: words.map(u64::from_be_bytes).into(),
            tail: (!tail.is_empty()).then(|| tail.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_every_length_sort_as_their_bytes_do() {
        let endings: [&[u8]; 5] = [&[], &[0], &[1], &[1, 0], &[0xff]];
        let mut keys = Vec::new();
        for length in 0..INLINE_BYTES + 3 {
            for byte in [0, 1, 0xff] {
                keys.extend(endings.map(|end| [&vec![byte; length], end].concat()));
            }
        }
        for a in &keys {
            for b in &keys {
                assert_eq!(SortKey::of(a).cmp(&SortKey::of(b)), a.cmp(b), "{a:?} {b:?}");
            }
        }
    }
}
