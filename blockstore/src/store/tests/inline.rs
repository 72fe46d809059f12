//! The encryption of data that is stored in the metadata.

use heliofs_proto::inline::ENCRYPTION_OVERHEAD;
use heliofs_proto::v1::Extent;

use super::codec::{key, over};
use super::*;
use crate::segment::codec::FrameEncoder;
use crate::{Kind, Passphrase, VolumeKey};

fn store(key: Option<Arc<VolumeKey>>) -> Arc<SegmentStore> {
    let encoder = FrameEncoder {
        key,
        ..FrameEncoder::default()
    };
    over(&Rig::new(1, Rates::default()), &encoder, bare())
}

fn plain() -> Extent {
    Extent {
        offset: 7,
        length: 10,
        seq: 3,
        inline_bytes: Bytes::from_static(b"classified"),
        ..Extent::default()
    }
}

#[tokio::test]
async fn an_encrypted_extent_can_be_cut_and_moved_without_the_key() {
    assert_eq!(store(None).encrypt_inline(plain()).unwrap(), plain());
    let store = store(Some(key()));
    let block = store.encrypt_inline(plain()).unwrap();
    assert!(block.is_encrypted_inline());
    assert_eq!(block.inline_bytes.len(), 10 + ENCRYPTION_OVERHEAD);
    let again = store.encrypt_inline(plain()).unwrap();
    assert_ne!(block.inline_bytes[25..35], again.inline_bytes[25..35]);
    assert_eq!(store.encrypt_inline(block.clone()).unwrap(), block);
    assert_eq!(store.decrypt_inline(block.clone()).unwrap(), plain());
    assert_eq!(store.decrypt_inline(plain()).unwrap(), plain());
    let part = Extent {
        offset: 9000,
        length: 4,
        frame_offset: 1,
        ..block
    };
    assert_eq!(store.decrypt_inline(part).unwrap().inline_bytes, "lass");
}

#[tokio::test]
async fn a_damaged_block_or_another_key_gives_an_error() {
    let own = store(Some(key()));
    let block = own.encrypt_inline(plain()).unwrap();
    let mut damaged = vec![
        Extent {
            frame_offset: 1,
            ..block.clone()
        },
        Extent {
            length: u64::MAX,
            ..block.clone()
        },
    ];
    for at in 0..block.inline_bytes.len() {
        let mut flipped = block.inline_bytes.to_vec();
        flipped[at] ^= 1;
        for inline_bytes in [block.inline_bytes.slice(..at), flipped.into()] {
            damaged.push(Extent {
                inline_bytes,
                ..block.clone()
            });
        }
    }
    for extent in damaged {
        assert_eq!(
            own.decrypt_inline(extent).unwrap_err().kind(),
            Kind::Corrupt
        );
    }
    let (other, _) = VolumeKey::create(&Passphrase::new("other".to_owned()).into()).unwrap();
    for key in [None, Some(Arc::new(other))] {
        let error = store(key).decrypt_inline(block.clone()).unwrap_err();
        assert_eq!(error.kind(), Kind::Corrupt);
    }
}
