//! Room on the disks of the metadata. What makes files or stores data is refused with ENOSPC before a majority of the logs can't be
//! written any more: a node whose log can't be written stops.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, command::Op};

use crate::NodeContext;

/// Kept free of a disk: write buffers that are still in memory, a compaction, and the log of what makes room.
const RESERVE_BYTES: u64 = 256 << 20;
/// … but no more than this part of it.
const RESERVE_PART: u64 = 8;

/// What this node knows of its disk and of the others'; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Room {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    short: AtomicBool,
    shut: AtomicBool,
    /// The free bytes of this node's disk beyond the reserve.
    spare: AtomicU64,
    /// The same for the disks that commits depend on. Known to the leader.
    quorum_spare: parking_lot::Mutex<Option<Sample>>,
}

/// The spare bytes at one moment. A fast replay uses much of them before the next sample.
#[derive(Debug)]
struct Sample {
    spare: u64,
    /// The inline bytes that each mirror kept when it first asked.
    kept: HashMap<VolumeId, u64>,
}

impl Sample {
    fn of(spare: u64) -> Self {
        let kept = HashMap::new();
        Self { spare, kept }
    }

    /// What is left of it, now that a mirror keeps so many inline bytes.
    fn left(&mut self, volume: VolumeId, kept: u64) -> u64 {
        let added = kept.saturating_sub(*self.kept.entry(volume).or_insert(kept));
        // They are in the log and in the state.
        self.spare.saturating_sub(2 * added)
    }
}

// `Room` is public and stays unwind safe. Nothing panics under the lock.
impl std::panic::RefUnwindSafe for Shared {}

impl Room {
    /// Whether less than the reserve is free on this node's disk.
    pub fn is_short(&self) -> bool {
        self.shared.short.load(Ordering::Acquire)
    }

    /// Whether too many disks are short of room for the volumes to grow. Known to the leader.
    pub fn is_shut(&self) -> bool {
        self.shared.shut.load(Ordering::Acquire)
    }

    pub(crate) fn spare_bytes(&self) -> u64 {
        self.shared.spare.load(Ordering::Acquire)
    }

    pub(crate) fn set_quorum_spare(&self, bytes: Option<u64>) {
        *self.shared.quorum_spare.lock() = bytes.map(Sample::of);
    }

    /// Says how the disks are; `true`: it was not so before.
    pub(crate) fn set_shut(&self, shut: bool) -> bool {
        self.shared.shut.swap(shut, Ordering::AcqRel) != shut
    }

    /// Looks at the disk of `data_dir`; how much is free, if that has just become too little or enough.
    pub(crate) fn look(&self, data_dir: &Path) -> Option<u64> {
        let disk = nix::sys::statvfs::statvfs(data_dir).ok()?;
        let unit = disk.fragment_size();
        let free = disk.blocks_available().saturating_mul(unit);
        let size = disk.blocks().saturating_mul(unit);
        let spare = free.saturating_sub(reserve(size));
        self.shared.spare.store(spare, Ordering::Release);
        let was = self.is_short();
        let short = is_short(free, size, was);
        self.shared.short.store(short, Ordering::Release);
        (short != was).then_some(free)
    }
}

impl NodeContext {
    /// Whether the disks of the metadata have free space.
    pub fn room(&self) -> &Room {
        &self.raft.room
    }

    /// Whether a mirror must not replay, because its disks are nearly full, or the inline data that it
    /// keeps takes more space than is left. The other half is for the cluster's own volumes, and for
    /// compacting that data.
    pub fn replay_needs_space(&self, volume: VolumeId) -> bool {
        let room = &self.raft.room;
        let copies = self.state.copy_state(volume);
        let kept = copies.map_or(0, |it| it.kept_inline_bytes);
        let fits = |sample: &mut Sample| kept <= sample.left(volume, kept);
        if !room.is_shut() && room.shared.quorum_spare.lock().as_mut().is_none_or(fits) {
            return false;
        }
        // Copying releases the data, but it starts only once the mirror has caught up.
        let kept_from = self.state.mirror(volume).and_then(|it| it.kept_from);
        kept_from.is_none_or(|from| self.state.position(volume) >= Some(from.into()))
    }
}

fn reserve(size: u64) -> u64 {
    RESERVE_BYTES.min(size / RESERVE_PART)
}

fn is_short(free: u64, size: u64, was: bool) -> bool {
    let reserve = reserve(size);
    // A quarter more, so that it does not come and go.
    free < if was { reserve / 4 * 5 } else { reserve }
}

/// Whether an error, as the system or RocksDB words it, says that a disk is full. Nothing is wrong with the node then.
pub fn is_full(error: &str) -> bool {
    error.contains("No space left on device") || error.contains("Disk quota exceeded")
}

/// What the leader knows about a voter.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Voter {
    /// Its disk was nearly full when it last responded.
    pub is_short: bool,
    /// It has not responded for a long time.
    pub is_silent: bool,
    /// Its free bytes beyond the reserve, if it has told them.
    pub spare: Option<u64>,
}

/// The spare bytes that a majority of the voters has. `None` if too few have told theirs.
pub(crate) fn quorum_spare(voters: &[Voter]) -> Option<u64> {
    let responding = voters.iter().filter(|it| !it.is_silent);
    let mut spare: Vec<u64> = responding.filter_map(|it| it.spare).collect();
    spare.sort_unstable();
    spare.into_iter().rev().nth(voters.len() / 2)
}

/// Whether commits depend on a nearly full disk.
///
/// A silent voter cannot stand in for one that is short of space. Silence that leaves no quorum
/// says nothing about disks, though: operations wait for the quorum, and must then succeed.
pub(crate) fn must_shut(voters: &[Voter]) -> bool {
    let majority = |is: fn(&&Voter) -> bool| voters.iter().filter(is).count() > voters.len() / 2;
    match majority(|voter| !voter.is_silent) {
        true => !majority(|voter| !voter.is_silent && !voter.is_short),
        false => !majority(|voter| !voter.is_short),
    }
}

/// Whether a command makes the metadata larger. What was answered ahead is not refused: it would be lost.
pub(crate) fn grows(command: &v1::Command) -> bool {
    match &command.op {
        Some(Op::Put(put)) => !put.remove,
        // Without extents it changes only attributes.
        Some(Op::Commit(commit)) => commit.files.iter().any(|file| !file.extents.is_empty()),
        op => matches!(
            op,
            Some(
                Op::Create(_)
                    | Op::Link(_)
                    | Op::SetXattr(_)
                    | Op::CopyRange(_)
                    | Op::CloneFiles(_)
                    | Op::ShareExtents(_)
            )
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_disk_has_a_small_reserve() {
        assert!(!is_short(300 << 20, 1 << 40, false));
        assert!(is_short(300 << 20, 1 << 40, true));
        assert!(is_short(255 << 20, 1 << 40, false));
        assert!(!is_short(255 << 20, 1 << 30, false));
        assert!(is_short(127 << 20, 1 << 30, false));
    }

    #[test]
    fn what_a_mirror_adds_after_a_sample_counts_against_it() {
        let mut sample = Sample::of(100);
        let left = [20, 30, 10, 90].map(|kept| sample.left(VolumeId(1), kept));
        assert_eq!(left, [100, 80, 100, 0]);
    }

    #[test]
    fn attributes_can_be_committed_when_there_is_no_room() {
        let commit = |extents| v1::Command {
            op: Some(Op::Commit(v1::Commit {
                segments: Vec::new(),
                files: vec![v1::FileCommit {
                    extents: vec![v1::Extent::default(); extents],
                    attributes: Some(v1::BufferedAttributes::default()),
                    ..v1::FileCommit::default()
                }],
            })),
            ..v1::Command::default()
        };
        assert!(grows(&commit(1)) && !grows(&commit(0)));
    }

    #[test]
    fn objects_can_be_removed_when_there_is_no_room() {
        let put = |remove| v1::Command {
            op: Some(Op::Put(v1::Put {
                remove,
                ..v1::Put::default()
            })),
            ..v1::Command::default()
        };
        assert!(grows(&put(false)) && !grows(&put(true)));
    }

    /// One letter for each voter: `.` is healthy, `f` full, `s` silent, and `b` both.
    fn shuts(voters: &str) -> bool {
        let voter = |letter| Voter {
            is_short: matches!(letter, 'f' | 'b'),
            is_silent: matches!(letter, 's' | 'b'),
            spare: None,
        };
        must_shut(&voters.chars().map(voter).collect::<Vec<_>>())
    }

    #[test]
    fn a_majority_must_have_room() {
        for voters in [".", "..f", "..s", "..b", "...ff", "...fs"] {
            assert!(!shuts(voters), "{voters}");
        }
        for voters in ["f", ".ff", ".fs", ".bb", "..fff", "..fss"] {
            assert!(shuts(voters), "{voters}");
        }
    }

    #[test]
    fn a_silent_voter_does_not_lend_its_spare_bytes() {
        let mut voters = [30, 10, 20].map(|spare| Voter {
            spare: Some(spare),
            ..Voter::default()
        });
        assert_eq!(quorum_spare(&voters), Some(20));
        voters[0].is_silent = true;
        assert_eq!(quorum_spare(&voters), Some(10));
        voters[1].spare = None;
        assert_eq!(quorum_spare(&voters), None);
    }

    #[test]
    fn a_lost_quorum_is_not_taken_for_full_disks() {
        for voters in [".s", ".ss", "fss", ".sb", "..sss", ".fsss"] {
            assert!(!shuts(voters), "{voters}");
        }
    }
}
