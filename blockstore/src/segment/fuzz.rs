//! Decoding of whatever bytes: no panic, and nothing but an error or data of the right length. `make fuzz` runs a million
//! rounds; `FUZZ_ITERATIONS` says how many otherwise.

use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::codec::{FrameEncoder, FrameHead};
use super::layout::{PAGE_BYTES, PAGE_HEADER_BYTES, TRAILER_BYTES};
use super::object::{check_header, check_object, decode_footer, decode_trailer};
use super::page::{Compression, PageIdentity, take_page, take_pages};
use super::{EncodedSegment, SegmentBuilder};
use crate::{Passphrase, VolumeKey};

const VOLUME: VolumeId = VolumeId(3);
const SEGMENT: SegmentId = SegmentId(0x42);

/// A kind of damage that tends to find bugs in decoders.
#[derive(Clone, Debug)]
enum Damage {
    FlipBit(u8),
    SetByte(u8),
    SetNumber(u32),
    Truncate,
    Copy { length: usize, to: Index },
    Insert(u8),
}

fn damages() -> impl Strategy<Value = Vec<(Index, Damage)>> {
    let damage = prop_oneof![
        (0..8_u8).prop_map(Damage::FlipBit),
        select(&[0, 1, 0x7f, 0x80, 0xff][..]).prop_map(Damage::SetByte),
        select(&[0, 1, 65_536, 1 << 31, u32::MAX][..]).prop_map(Damage::SetNumber),
        Just(Damage::Truncate),
        (0..64_usize, any::<Index>()).prop_map(|(length, to)| Damage::Copy { length, to }),
        any::<u8>().prop_map(Damage::Insert),
    ];
    vec((any::<Index>(), damage), 1..=4)
}

fn inflict(damages: Vec<(Index, Damage)>, bytes: &mut Vec<u8>) {
    for (at, damage) in damages {
        if bytes.is_empty() {
            return;
        }
        let at = at.index(bytes.len());
        match damage {
            Damage::FlipBit(bit) => bytes[at] ^= 1 << bit,
            Damage::SetByte(byte) => bytes[at] = byte,
            Damage::SetNumber(number) => {
                let end = (at + 4).min(bytes.len());
                bytes[at..end].copy_from_slice(&number.to_le_bytes()[..end - at]);
            }
            Damage::Truncate => bytes.truncate(at),
            Damage::Copy { length, to } => {
                let length = length.min(bytes.len() - at);
                let to = to.index(bytes.len() - length + 1);
                bytes.copy_within(at..at + length, to);
            }
            Damage::Insert(byte) => bytes.insert(at, byte),
        }
    }
}

fn config() -> ProptestConfig {
    let cases = std::env::var("FUZZ_ITERATIONS");
    ProptestConfig {
        cases: cases.map_or(20_000, |cases| cases.parse().expect("a number")),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

fn encoders() -> Vec<FrameEncoder> {
    let (key, _) = VolumeKey::create(&Passphrase::new("fuzz".to_owned()).into()).unwrap();
    let key = Arc::new(key);
    let mut encoders = Vec::new();
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
        for key in [None, Some(Arc::clone(&key))] {
            encoders.push(FrameEncoder { compression, key });
        }
    }
    encoders
}

/// Small objects of every codec, some frames with two blocks.
fn corpus(encoders: &[FrameEncoder]) -> Vec<EncodedSegment> {
    encoders
        .iter()
        .map(|encoder| {
            let mut builder = SegmentBuilder::encoding(VOLUME, SEGMENT, encoder.clone());
            for length in [1, 300, PAGE_BYTES + 500] {
                let data: Vec<u8> = b"fuzz and more fuzz "
                    .iter()
                    .copied()
                    .cycle()
                    .take(length)
                    .collect();
                builder.add_frame(vec![Bytes::from(data)]).unwrap();
            }
            builder.finish()
        })
        .collect()
}

#[test]
fn objects_of_any_bytes_are_refused_or_read() {
    let encoders = encoders();
    let corpus: Vec<Vec<u8>> = corpus(&encoders)
        .iter()
        .map(|it| it.to_bytes().to_vec())
        .collect();
    // Those that are short for most rounds: a long one takes its time to sum.
    let mut short = corpus.clone();
    short.retain(|object| object.len() < 4096);
    assert!(short.len() >= 2);
    let original = prop_oneof![
        8 => vec(any::<u8>(), 0..300),
        55 => select(short),
        1 => select(corpus),
    ];
    proptest!(config(), |(mut bytes in original, damages in damages(), resum in any::<bool>())| {
        inflict(damages, &mut bytes);
        // Half of the footers get a checksum that is right, so that what lies behind it is reached.
        if resum && bytes.len() > TRAILER_BYTES {
            let end = bytes.len() - 12;
            if let Ok(trailer) = decode_trailer(&bytes)
                && let Some(from) = (bytes.len() as u64).checked_sub(trailer.footer_bytes)
            {
                let sum = crc32fast::hash(&bytes[from as usize..end]);
                bytes[end..end + 4].copy_from_slice(&sum.to_le_bytes());
            }
        }
        let object = Bytes::from(bytes);
        // What they answer is checked by the property tests; here they must answer at all.
        let _header = check_header(&object, VOLUME, SEGMENT);
        let _footer = decode_footer(&object, VOLUME, SEGMENT);
        let checked = check_object(&object, VOLUME, SEGMENT);
        if let Ok(frames) = checked {
            assert!(
                frames
                    .iter()
                    .all(|entry| entry.frame.start() < object.len() as u64)
            );
        }
    });
}

#[test]
fn pages_and_frames_of_any_bytes_are_refused_or_read() {
    let encoders = encoders();
    let corpus = corpus(&encoders);
    let objects: Vec<Bytes> = corpus.iter().map(EncodedSegment::to_bytes).collect();
    // The long frame is rare because it is slow to decode.
    let frame = prop_oneof![31 => 0..2_usize, 1 => Just(2)];
    proptest!(config(), |(
        which in 0..corpus.len(),
        frame in frame,
        damages in damages(),
        resum in any::<bool>(),
        pages in 1..=5_u32,
        filler in any::<u8>(),
    )| {
        let (segment, encoder) = (&corpus[which], &encoders[which]);
        let entry = segment.frames[frame];
        let identity: PageIdentity = entry.identity(VOLUME);
        let from = entry.frame.start() as usize;
        let until =
            from + PAGE_HEADER_BYTES + (entry.stored_bytes as usize).min(entry.codec.page_bytes());
        let mut page = objects[which][from..until].to_vec();
        inflict(damages, &mut page);
        if resum && page.len() > PAGE_HEADER_BYTES {
            let mut sum = crc32fast::Hasher::new();
            sum.update(&page[PAGE_HEADER_BYTES..]);
            sum.update(&page[..28]);
            page[28..32].copy_from_slice(&sum.finalize().to_le_bytes());
        }
        let mut rest = Bytes::from(page.clone());
        let taken = take_page(&mut rest, &identity, 0);
        let mut rest = Bytes::from(page);
        let _several = take_pages(&mut rest, &identity, 0, pages);
        let Ok(page) = taken else { return Ok(()) };
        if page.codec.is_plain() {
            return Ok(());
        }
        let key = encoder.key.as_deref();
        let parsed = FrameHead::parse(&page.data, identity, page.codec, page.frame_bytes, key);
        let Ok(head) = parsed else { return Ok(()) };
        let blocks = 0..head.blocks();
        let range = head.stored_range(blocks.clone());
        assert_eq!(range.end, page.frame_bytes);
        // What the page does not have is whatever bytes, too.
        let mut stored = page.data.to_vec();
        if range.end as usize > stored.len() + (1 << 20) {
            return Ok(());
        }
        stored.resize(range.end as usize, filler);
        for data in head
            .decode(blocks, &stored[range.start as usize..])
            .into_iter()
            .flatten()
        {
            assert!((1..=PAGE_BYTES).contains(&data.len()));
        }
    });
}
