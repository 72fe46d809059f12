//! Whether the volume that a mirror finds at its source continues the mirror's history.

use crate::ids::Position;
use crate::v1;

/// What a mirror has.
pub struct Mirrored<'a> {
    /// Its cluster's id.
    pub cluster: u32,
    /// Its last position.
    pub head: Position,
    /// The first position of each of its epochs, if they are known.
    pub epochs: Option<&'a [v1::Position]>,
    /// The source that it was loaded from.
    pub of: &'a v1::MirrorOf,
    /// The source that a promotion or `mirror rejoin` has named since.
    pub recorded: Option<&'a v1::RecordedSource>,
}

/// The verdict on a volume at a mirror's source. Only the first two may replace what the mirror has,
/// which can be the last copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// It is the volume that was loaded.
    Same,
    /// It is in another cluster, which has taken the volume over.
    Successor,
    /// It has continued from this position without the mirror's last changes.
    Forked(Position),
    /// It is a mirror of this one, and has nothing more. Neither accepts writes.
    Circular,
    /// It is in another cluster, which has not taken the volume over.
    Unrelated,
}

/// The start of the first epoch that only one of the histories has. They share all entries before
/// its sequence number, and none from there on.
pub fn parting(ours: &[v1::Position], theirs: &[v1::Position]) -> Option<Position> {
    let only_theirs = theirs.iter().filter(|it| !ours.contains(it));
    let only_ours = ours.iter().filter(|it| !theirs.contains(it));
    let first = only_theirs.chain(only_ours).min_by_key(|it| it.seq);
    first.copied().map(Position::from)
}

/// Whether `theirs` follows the mirror of `cluster`, and is not ahead of its `head`. That happens
/// when a promoted region is restored from an image of its time as a mirror.
pub fn is_circular(theirs: &v1::Volume, cluster: u32, head: Position) -> bool {
    let follows = |it: &v1::MirrorOf| !it.was_handed_over() && it.source_cluster == cluster;
    theirs.mirror.as_ref().is_some_and(follows)
        && Position::from(theirs.position.unwrap_or_default()) <= head
}

impl Mirrored<'_> {
    /// Judges `theirs`, which is in the cluster `cluster`.
    pub fn judge(&self, theirs: &v1::Volume, cluster: u32) -> Source {
        let (epoch, ours) = (theirs.position.unwrap_or_default().epoch, self.head.epoch.0);
        if is_circular(theirs, self.cluster, self.head) {
            return Source::Circular;
        }
        if let Some(fork) = self.fork(theirs) {
            return Source::Forked(fork);
        }
        // Earlier releases did not record the cluster.
        let is_unknown = self.of.source_cluster == 0 && self.recorded.is_none();
        if is_unknown || cluster == self.of.source_cluster {
            return Source::Same;
        }
        let named = self.recorded.filter(|it| it.by_operator);
        let is_named = named
            .and_then(|it| it.address.as_ref())
            .is_some_and(|it| it.cluster_id == cluster);
        let was_promoted = epoch > self.of.source_epoch || epoch > ours;
        if epoch >= ours && (was_promoted || is_named) {
            Source::Successor
        } else {
            Source::Unrelated
        }
    }

    fn fork(&self, theirs: &v1::Volume) -> Option<Position> {
        let head = self.head;
        let mut begun = theirs.epochs.iter().copied().map(Position::from);
        let later = begun
            .clone()
            .find(|it| it.epoch > head.epoch && it.seq <= head.seq);
        // A source in an earlier epoch may only be behind.
        let parted = (self.epochs)
            .filter(|_| theirs.position.unwrap_or_default().epoch >= head.epoch.0)
            .and_then(|epochs| parting(epochs, &theirs.epochs))
            .filter(|it| it.seq <= head.seq);
        let reported = begun
            .next_back()
            .filter(|_| self.recorded.is_some_and(|it| it.forked));
        later.or(parted).or(reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_follows_only_what_continues_its_history() {
        let at = |epoch, seq| v1::Position { epoch, seq };
        let of = |source_cluster| v1::MirrorOf {
            source_cluster,
            ..v1::MirrorOf::default()
        };
        let judge = |cluster, epochs: &[v1::Position], head, mirror| {
            let theirs = v1::Volume {
                epochs: epochs.to_vec(),
                position: Some(head),
                mirror,
                ..v1::Volume::default()
            };
            let mirrored = Mirrored {
                cluster: 2,
                head: at(0, 30).into(),
                epochs: Some(&[at(0, 1)]),
                of: &of(1),
                recorded: None,
            };
            mirrored.judge(&theirs, cluster)
        };
        let (first, whole, short) = ([at(0, 1)], [at(0, 1), at(1, 31)], [at(0, 1), at(1, 30)]);
        assert_eq!(judge(1, &first, at(0, 40), None), Source::Same);
        assert_eq!(judge(3, &first, at(0, 40), None), Source::Unrelated);
        assert_eq!(judge(3, &whole, at(1, 40), None), Source::Successor);
        assert_eq!(
            judge(3, &short, at(1, 40), None),
            Source::Forked(at(1, 30).into())
        );
        assert_eq!(judge(1, &first, at(0, 30), Some(of(2))), Source::Circular);
        assert_eq!(judge(1, &whole, at(1, 40), Some(of(2))), Source::Same);
    }
}
