//! Compares the histories of two regions by the first positions of their epochs. Pure.

use heliofs_proto::ids::Position;
use heliofs_proto::v1;

/// The start of the first epoch that only one of the histories has. They share all entries before
/// its sequence number, and none from there on.
pub fn parting(ours: &[v1::Position], theirs: &[v1::Position]) -> Option<Position> {
    heliofs_proto::lineage::parting(ours, theirs)
}

/// The position of the entry before `seq` in a history with these epochs.
pub fn before(epochs: &[v1::Position], seq: u64) -> Position {
    let epoch = epochs
        .iter()
        .rfind(|it| it.seq < seq)
        .map_or(0, |it| it.epoch);
    let seq = seq.saturating_sub(1);
    v1::Position { epoch, seq }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histories_part_at_the_first_epoch_that_only_one_has() {
        let at = |epoch, seq| v1::Position { epoch, seq };
        let ours = [at(0, 1), at(1, 30)];
        let later = [at(0, 1), at(1, 30), at(2, 45), at(3, 90)];
        assert_eq!(parting(&ours, &later), Some(at(2, 45).into()));
        assert_eq!(parting(&ours, &ours), None);
        assert_eq!(
            parting(&ours, &[at(0, 1), at(2, 80)]),
            Some(at(1, 30).into())
        );
        assert_eq!(
            parting(&ours, &[at(0, 1), at(1, 20)]),
            Some(at(1, 20).into())
        );
        assert_eq!(before(&ours, 30), at(0, 29).into());
    }
}
