//! The file `notes`, by which a mount of an earlier release told its own commits after a crash. It is only read.
//!
//! Notes have 32 bytes; the last 4 are the CRC32 of the others. Reading ends at a wrong one.
//!
//! | at | bytes | before a commit, for each place | after its answer |
//! |---|---|---|---|
//! | 0 | 8 | inode | inode |
//! | 8 | 8 | segment | 0 |
//! | 16 | 4 | frame | 0 |
//! | 20 | 8 | offset in the file less offset in the frame, wrapping | the file's `data_seq` |
//!
//! An answer ends the inode's earlier notes. A change was that mount's if its seq is the noted one, or if all its extents lie in places
//! noted since. Inline bytes were not noted: equal bytes of others can't be told apart.

use std::collections::HashMap;

use bytes::Buf;
use heliofs_proto::v1;

/// Segment, frame, and the shift between frame and file: the same for all extents that are left of one.
type Place = (u64, u32, u64);

/// What is noted of one inode.
#[derive(Debug, Default)]
pub struct Notes {
    reached: u64,
    proposed: Vec<Place>,
}

/// The notes in a file's bytes, by inode.
pub(super) fn read(bytes: &[u8]) -> HashMap<u64, Notes> {
    let mut all: HashMap<u64, Notes> = HashMap::new();
    for note in bytes.as_chunks::<32>().0 {
        let (mut note, sum) = note.split_at(28);
        if crc32fast::hash(note).to_le_bytes() != sum {
            break;
        }
        let notes = all.entry(note.get_u64_le()).or_default();
        match (note.get_u64_le(), note.get_u32_le(), note.get_u64_le()) {
            (0, _, reached) => (notes.reached, notes.proposed) = (reached, Vec::new()),
            place => notes.proposed.push(place),
        }
    }
    all
}

impl Notes {
    /// Whether the change at `seq` was that mount's, when the file has these extents.
    pub fn made(&self, seq: u64, extents: &[v1::Extent]) -> bool {
        let place = |it: &v1::Extent| {
            let shift = it.offset.wrapping_sub(it.frame_offset.into());
            (it.segment, it.frame, shift)
        };
        let brought = extents.iter().filter(|it| it.seq == seq && it.segment != 0);
        let mut places = brought.map(place).peekable();
        seq == self.reached
            || places.peek().is_some() && places.all(|it| self.proposed.contains(&it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(ino: u64, (segment, frame, shift): Place) -> Vec<u8> {
        let [ino, segment, shift] = [ino, segment, shift].map(u64::to_le_bytes);
        let note = [&ino[..], &segment, &frame.to_le_bytes(), &shift].concat();
        [&note[..], &crc32fast::hash(&note).to_le_bytes()].concat()
    }

    #[test]
    fn a_change_is_known_by_its_answer_or_by_all_its_places() {
        let extent = |segment, offset| v1::Extent {
            seq: 80,
            segment,
            frame: 4,
            offset,
            frame_offset: 100,
            ..v1::Extent::default()
        };
        let mut bytes = [(10, 4, 900), (0, 0, 77), (11, 4, 900), (12, 4, 900)]
            .map(|it| note(1, it))
            .concat();
        *bytes.last_mut().unwrap() ^= 1;
        let notes = &read(&bytes)[&1];
        assert!(notes.made(77, &[]) && notes.made(80, &[extent(11, 1000)]));
        assert!(!notes.made(80, &[]), "nothing proves it");
        assert!(
            !notes.made(80, &[extent(10, 1000)]),
            "a copy of what was answered"
        );
        assert!(
            !notes.made(80, &[extent(11, 1000), extent(11, 5000)]),
            "a copy elsewhere"
        );
        assert!(!notes.made(80, &[extent(12, 1000)]), "its note is torn");
    }
}
