//! Tracks which buffered bytes were appended, and so belong at the file's end wherever that is.

use heliofs_proto::v1;

/// Where one version of a file's committed content ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct End {
    pub(crate) size: u64,
    pub(crate) data_seq: u64,
}

impl End {
    pub(crate) fn of(attr: &v1::Attr) -> Self {
        Self {
            size: attr.size,
            data_seq: attr.data_seq,
        }
    }
}

/// The appended run at the end of a file's buffer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tail {
    /// All buffered bytes from this offset on were appended, and have no gap.
    pub(super) from: Option<u64>,
    /// The end of the bytes in a commit that has had no reply. They may be stored already, so
    /// moving them could store them twice.
    unanswered_to: Option<u64>,
    /// The latest known end, which outlasts an invalidation of the cached content.
    pub(crate) end: End,
    /// Some were buffered without the delegation, so one that is granted later does not prove that
    /// they are at the end.
    pub(crate) is_shared: bool,
    /// A commit was rejected because another client had changed the file.
    pub(crate) is_contended: bool,
}

impl Tail {
    /// Whether a buffer that begins at `start` holds only appends.
    pub(super) fn covers(&self, start: u64) -> bool {
        self.from.is_some_and(|from| from <= start)
    }

    /// Whether the offsets of some appends are not certain before their commit.
    pub(crate) fn is_floating(&self) -> bool {
        self.is_shared && self.from.is_some()
    }

    pub(crate) fn is_unanswered(&self) -> bool {
        self.unanswered_to.is_some()
    }

    /// The bytes that are buffered now keep their offsets.
    pub(crate) fn pin(&mut self) {
        self.from = None;
    }

    /// A commit of the bytes before `to` is sent. Those of an unanswered one keep their offsets.
    pub(crate) fn sent(&mut self, to: u64) {
        if let Some(doubtful) = self.unanswered_to.replace(to) {
            self.from = self.from.map(|from| from.max(doubtful));
        }
    }

    /// The last commit was accepted or rejected.
    pub(crate) fn answered(&mut self) {
        self.unanswered_to = None;
    }
}

/// A move of the whole buffer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shift {
    pub(super) from: u64,
    pub(super) to: u64,
}

impl Shift {
    /// The new offset of a buffered byte.
    pub(crate) fn apply(self, offset: u64) -> u64 {
        offset - self.from + self.to
    }
}

#[cfg(test)]
mod tests {
    use crate::file::buffer::pieces::{Pieces, SentPiece};

    fn commit_all_but(pieces: &mut Pieces, later: &[u8]) {
        let batches = pieces.freeze(100, 10, false, || 1);
        pieces.append(pieces.end(), later, 100);
        assert_eq!(pieces.appended_at(), None);
        pieces.commit(1, &SentPiece::of_frames(1, &batches[0].1));
    }

    #[test]
    fn a_write_at_an_offset_or_a_truncation_pins_only_the_earlier_appends() {
        let changes: [fn(&mut Pieces); 2] = [
            |pieces| assert_eq!(pieces.write(11, b"x", 100), 3),
            |pieces| pieces.cut(13..u64::MAX),
        ];
        for change in changes {
            let mut pieces = Pieces::default();
            pieces.append(10, b"abc", 100);
            assert_eq!(pieces.appended_at(), Some(10));
            change(&mut pieces);
            commit_all_but(&mut pieces, b"de");
            assert_eq!(pieces.appended_at(), Some(13));
        }
    }

    #[test]
    fn appends_stay_in_place_after_an_unanswered_commit_even_if_the_next_is_rejected() {
        let mut pieces = Pieces::default();
        pieces.append(10, b"abc", 100);
        pieces.tail.sent(13);
        assert!(pieces.tail.is_unanswered());
        pieces.tail.sent(13);
        pieces.tail.answered();
        commit_all_but(&mut pieces, b"de");
        pieces.move_appends(2);
        assert_eq!((pieces.appended_at(), pieces.end()), (Some(2), 4));
    }
}
