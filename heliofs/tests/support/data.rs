//! Makes and searches test data.
//!
//! Tests compile without optimization, where an iterator costs several calls for each item. These
//! functions therefore use `while` loops over slices, or copy whole blocks.

use bytes::Bytes;

/// Bytes that nothing compresses and that repeat nowhere; the same for the same seed.
pub fn noise(length: usize, seed: u64) -> Bytes {
    const ODD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let count = length.div_ceil(16);
    let mut blocks = vec![[0u8; 16]; count];
    let slice = blocks.as_mut_slice();
    // Each block is a bijective function of the seed and its position, so no two are equal.
    let mut state = (u128::from(seed) << 64).wrapping_mul(ODD);
    let mut at = 0;
    while at < count {
        state = state.wrapping_add(ODD);
        let mixed = (state ^ (state >> 64)).wrapping_mul(ODD);
        slice[at] = (mixed ^ (mixed >> 64)).to_le_bytes();
        at += 1;
    }
    let mut bytes = blocks.into_flattened();
    bytes.truncate(length);
    Bytes::from(bytes)
}

/// Bytes that compress by about a quarter: [`noise`] with zeros at the end of every 4 KiB.
pub fn compressible(length: usize, seed: u64) -> Vec<u8> {
    let mut bytes = Vec::from(noise(length, seed));
    for page in bytes.as_chunks_mut::<4096>().0 {
        page[3072..].copy_from_slice(&[0; 1024]);
    }
    bytes
}

/// `period` again and again. It is much cheaper than computing each byte.
pub fn repeated(period: &[u8], length: usize) -> Vec<u8> {
    let mut bytes = period.repeat(length.div_ceil(period.len().max(1)));
    bytes.truncate(length);
    bytes
}

/// Truncates `bytes`, or extends them with zeros. `Vec::resize` writes one byte at a time.
pub fn resize(bytes: &mut Vec<u8>, length: usize) {
    let mut zeros = vec![0; length.saturating_sub(bytes.len())];
    bytes.append(&mut zeros);
    bytes.truncate(length);
}

/// Whether all of `bytes` are `value`.
pub fn is_filled(bytes: &[u8], value: u8) -> bool {
    bytes == repeated(&[value], bytes.len())
}

/// Whether `wanted`, which must not be empty, occurs in `bytes`.
pub fn contains(bytes: &[u8], wanted: &[u8]) -> bool {
    let (mut at, end, first) = (0, bytes.len(), wanted[0]);
    while at < end {
        if bytes[at] == first && bytes[at..].starts_with(wanted) {
            return true;
        }
        at += 1;
    }
    false
}
