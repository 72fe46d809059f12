//! Whether a cluster is current, behind or succeeded, and what it would drop by going on.

use std::fmt;

use heliofs_proto::ids::Position;

use super::{Lineage, Owner};
use crate::error::show_time;
use crate::index::Point;

/// What a cluster has of a volume. Read it *after* the evidence, because a current cluster is
/// never behind anything that was stored earlier.
#[derive(Clone, Copy, Debug, Default)]
pub struct Claim {
    /// The cluster's id, if it is the writer of this history and not a mirror.
    pub cluster: Option<u32>,
    /// Its last commit.
    pub head: Position,
    /// When it committed the position of [`Lineage::to_compare`], if its log still has that.
    pub committed: Option<i64>,
}

impl Claim {
    /// The claim of a history of which only the last position is known.
    pub fn at(head: Position) -> Self {
        Self {
            head,
            ..Self::default()
        }
    }
}

/// How the text of [`Standing::Behind`] begins.
const BEHIND: &str = "this cluster is behind, as if its disks were rolled back";

/// The verdict on a [`Claim`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Nothing shows a later history.
    Current,
    /// The cluster has lost commits that it once had. The text says what shows that.
    Behind(String),
    /// Another cluster has continued the volume.
    Succeeded {
        /// That cluster's epoch.
        epoch: u32,
        /// That cluster, if it is known.
        owner: Option<Owner>,
    },
}

impl Standing {
    /// What the operator can do about it.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Current => "nothing needs to be done",
            Self::Behind(_) => {
                "to keep the newer commits, roll the volume forward with `heliofs backup recover \
                 --in-place`; to drop them, run `heliofs mirror promote --force \
                 --i-know-the-source-is-dead` here"
            }
            Self::Succeeded { .. } => {
                "use the volume there, and make this cluster its mirror with `heliofs mirror \
                 rejoin`; if that cluster is gone or was a test, run `heliofs mirror promote \
                 --force --i-know-the-source-is-dead --even-if-superseded` here"
            }
        }
    }

    /// Whether a volume that was demoted with this [objection](Self::objection) was behind.
    #[doc(hidden)]
    pub fn says_behind(objection: &str) -> bool {
        objection.starts_with(BEHIND)
    }

    /// Why the volume must be read-only and what to do, unless it is current.
    pub fn objection(&self) -> Option<String> {
        (*self != Self::Current).then(|| format!("{self}; {}", self.advice()))
    }
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Current => f.write_str("this cluster has the volume's newest history"),
            Self::Behind(proof) => write!(f, "{BEHIND}: {proof}"),
            Self::Succeeded { epoch, owner } => {
                write!(
                    f,
                    "another cluster has continued the volume in epoch {epoch}"
                )?;
                (owner.iter()).try_for_each(|owner| write!(f, ", at {:.200}", owner.url))
            }
        }
    }
}

/// The commits of a backup that another history lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dropped {
    /// How many there are.
    pub commits: u64,
    /// The last of them.
    pub last: Point,
    /// Whether `commits` is only a lower bound, because the fork point is not known.
    is_minimum: bool,
}

impl Dropped {
    /// Tells the operator of a step that drops them how to get them back.
    pub fn warning(&self) -> String {
        let at = show_time(self.last.time);
        format!(
            "this drops {self}. Until the retention period ends, `heliofs restore --at {at}` copies \
             files from that state, and `heliofs backup recover --in-place --at {at}` returns to it"
        )
    }
}

impl fmt::Display for Dropped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.commits == 1 { "" } else { "s" };
        let bound = if self.is_minimum { "at least " } else { "" };
        write!(
            f,
            "{bound}{} commit{plural} that the backup has",
            self.commits
        )
    }
}

impl Lineage {
    /// The commit that both the backup and a history up to `head` should have. A cluster that went
    /// on after a rollback has another commit at that position.
    pub fn to_compare(&self, head: Position) -> Option<Position> {
        let newest = self.newest?.position;
        (newest.epoch == head.epoch && newest <= head).then_some(newest)
    }

    /// Whether the cluster may write the volume and delete its objects.
    pub fn standing(&self, claim: Claim) -> Standing {
        let (ours, epoch) = (claim.head.epoch.0, self.latest_epoch());
        let latest = self.epochs.get(&epoch).cloned().unwrap_or_default();
        let is_own = (latest.cluster().zip(claim.cluster)).map(|(owner, asking)| owner == asking);
        if epoch > ours && is_own != Some(true) || epoch == ours && is_own == Some(false) {
            let owner = latest.owner;
            return Standing::Succeeded { epoch, owner };
        }
        let later_place = (latest.backup).filter(|it| epoch == ours && it.seq > claim.head.seq);
        Standing::Behind(if let Some(bucket) = &self.moved_to {
            format!("the volume and its backup have since moved to {bucket}")
        } else if let Some(place) = later_place {
            format!("the backup has later commits in {}", place.bucket)
        } else if let Some(dropped) = self.dropped(claim) {
            format!("it lacks {dropped}")
        } else if epoch > ours {
            format!("it had already begun epoch {epoch}")
        } else {
            return Standing::Current;
        })
    }

    /// What the volume would lose of the backup's newest history by continuing from `claim`.
    pub fn dropped(&self, claim: Claim) -> Option<Dropped> {
        let (last, from) = (self.newest?, claim.head);
        let is_rewritten = claim.committed.is_some_and(|time| time > last.time);
        let shared = self.ancestry(last.position).find_map(|theirs| {
            let ours = self.ancestry(from).find(|it| it.epoch == theirs.epoch)?;
            Some(ours.seq.min(theirs.seq))
        });
        let commits = last.position.seq.saturating_sub(shared.unwrap_or(from.seq));
        (last.position > from || is_rewritten).then_some(Dropped {
            commits: commits.max(1),
            last,
            is_minimum: shared.is_none() || is_rewritten,
        })
    }
}
