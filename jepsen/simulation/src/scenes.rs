//! Faults that seeds have found, written down: a seed means another schedule after almost any change of the code. Here it only
//! chooses delays and the options of mounts.

mod appends;
mod backlog;
mod conflict;
mod copies;
mod covered;
mod crash;
mod lapse;
mod leases;
mod locks;
mod long_open;
mod missing;
mod order;
mod outage;
mod repeats;
mod reports;
mod shared;
mod space;
mod staged;
mod terms;
mod tree_changes;
mod trees;
mod vanishing;
mod worker;
mod writers;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use heliofs_vfs::{Errno, FsResult};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::invariants::{broken, open_files};
use crate::machine::pause;
use crate::mount::Mount;
use crate::programs::checkpoint::Method;
use crate::records::file_commits;

/// See the module.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Scene {
    /// The answer to a create is lost, and repeated after another mount has written to the file.
    RepeatedCreate,
    /// A file is made, written and closed before its mount learns that it exists. Meanwhile another mount writes to it.
    /// The first one may also cut the file short.
    EarlyClose,
    /// A mount that is alone saves a file and renames it over another one, before the cluster has made it.
    QuickSave,
    /// A mount answers a removal and is cut off; another mount only lists the directory.
    LateRemoval,
    /// The same, but the other mount writes to the file, and may hold that back.
    RemovalOfWritten,
    /// Another mount has listed a directory and left. The first one empties it; meanwhile the other one comes back to a file by its number,
    /// and the leader may change.
    AloneAgain,
    /// A mount has closed a file, or removed one, when the leader dies. It finds the next one seconds later than another mount does.
    SlowReturn,
    /// A mount answers changes of names, of which some reach the leader, and is cut off until its session is over.
    LostSession,
    /// A mount has a file open twice. The answer to its commit is lost, and then its session.
    LostAnswer,
    /// A mount opens a file in its private directory and is cut off. Another mount removes the file.
    OpenAndSilent,
    /// A mount writes to an old file of its private directory. Another mount looks, by name or by number; the leader may have changed.
    Reopened,
    /// The same, but the first mount is cut off, and the other one writes, too.
    ReopenedAndSilent,
    /// The same, but the bucket is down for some seconds, and the other mount waits for the file. The first one works on.
    ReopenedWithoutBucket,
    /// Two mounts write to a file. One of them has not stored that when it comes to hold the directory, and opens the file again.
    ReopenedUnstored,
    /// Two mounts keep files open for long, and write to their own parts of them. The seed also chooses the calls.
    LongOpen,
    /// A mount makes names in its directory, and looks for one that another mount makes. It may hear of that late, or be cut off; the leader
    /// may change.
    MissingName,
    /// A mount reads under leases and may be cut off. A second one changes the file or the directory, and a third one may see that first.
    LeasedReads,
    /// A mount opens a file under its read lease and may be cut off. Another mount removes the file.
    LeasedOpen,
    /// A mount that has written a file is cut off, and reads it again after another mount has replaced the content.
    CutOffWriter,
    /// A mount's lease is renewed late, while another mount changes what it has cached. Its stream may break.
    LateRenewal,
    /// A mount dies with read leases of what another mount then writes.
    DeadReader,
    /// A distant mount reads all files of a directory, and their writer removes them.
    DistantTree,
    /// A mount writes, chmods and removes files that a distant mount has opened ahead.
    OpenedAhead,
    /// A mount runs `chmod -R` and `rm -r` while another one reads. Either may be cut off, or the leader may change.
    ChangedTree,
    /// A mount has a file open when the leader dies. Another mount removes the file.
    OpenAcrossElection,
    /// A mount has a lock when the leader dies. Another mount asks for it.
    LockAcrossElection,
    /// A mount returns a file's delegation and takes it again before the return is logged.
    HeldAgain,
    /// A mount closes a file and cuts it short.
    CutAfterClose,
    /// The answer to a chmod is taken in after that to a later commit of the file.
    ChmodBesideCommit,
    /// A file is written, closed and removed, while a program that has found it before is slow to open it.
    OpenBesideRemoval,
    /// Two mounts hold a file each, and cut the other's short.
    Crossed,
    /// What a mount has written to a new file is refused. Then it renames that over another file.
    RefusedSave,
    /// A mount has a lock and is cut off until its session is over. Another mount takes the lock.
    LostLock,
    /// A lock is given up while the bucket refuses what was written under it. Another mount takes the lock.
    UnstoredUnlock,
    /// A program drops its locks with the deprecated `Fs::release_locks`.
    ReleasedByOwner,
    /// A mount with `--writeback` has staged a file, and dies, or loses its session. Another mount may write to the file meanwhile.
    /// The volume may have been promoted just before.
    Staged,
    /// A mount closes a file and loses its bucket. Another mount reads, touches, links or appends.
    OutageNextJob,
    /// A mount keeps writing during a bucket outage, while another mount runs `ls -l`.
    OutageListing,
    /// A close fails or is abandoned during a bucket outage, and another mount opens the file.
    UnfinishedClose,
    /// A mount sets attributes of a new file that is still open. Either mount then sets them again.
    LaterAttributes,
    /// A mount has unflushed files while another one fills the volume or a quota.
    FilledByOther,
    /// Two mounts fill the volume or a quota at the same time. The leader may change.
    FilledByBoth,
    /// A mount closes files faster than it can upload them.
    SlowLink,
    /// A mount dies while it publishes files by renaming them.
    CrashAfterRename,
    /// A mount dies while it publishes files by linking them.
    CrashAfterLink,
    /// A mount dies while it publishes files by renaming a directory above them.
    CrashAfterAncestorRename,
    /// A mount closes a file, another mount renames a directory above it, and the first one dies.
    CrashAfterRemoteRename,
    /// A mount closes files, syncs their directory or the file system, and dies.
    CrashAfterSync,
    /// A mount's worker crashes under a random program. Each seed runs once for every transition.
    WorkerCrash,
    /// A worker crashes before it has the reply to a commit. Another mount has replaced the content,
    /// or set the mode back.
    CrashInCommit,
    /// A commit times out, and another mount replaces the content before its reply arrives.
    OverdueCommit,
    /// A mount syncs small writes to a log, perhaps without its bucket, and then idles or dies.
    SyncedLog,
    /// A partitioned mount has created several names, and another mount takes one of them.
    RejectedName,
    /// A partitioned mount has closed two files, and another mount overwrites one of them.
    RejectedData,
    /// Two mounts create files up to an inode limit. The leader may change.
    InodesFilled,
    /// A partitioned mount has created files, and an inode limit is set or lowered.
    InodesLimitedLate,
    /// Two mounts remove files below each other's directories. The trash is switched on meanwhile.
    CrossedRemovals,
    /// A mount creates files while the lease on the fence marker ends. Its link may be slow.
    FenceLapses,
    /// A mount closes a file with unflushed data just after the lease on the fence marker has ended.
    FencedClose,
    /// Two or three mounts create files in one directory, look for each other's, and rename or remove a few. The leader may change.
    SharedCreates,
    /// Idle clients die or are partitioned, while the leader keeps changing and two mounts work.
    IdleClientsVanish,
    /// The same, but they have caches, locks, unlinked files or delegations, which others want.
    HoldersVanish,
    /// Like `idle-clients-vanish`, but files that are older than the leader must be freed promptly
    /// too. heliofs does not achieve that.
    StrictFrees,
    /// A mount with a lock and unflushed files is evicted. It may be partitioned.
    Evicted,
    /// Two trees are flushed for a snapshot, while a writer elsewhere is dead or has no bucket.
    CopyBesideWriters,
    /// A tree is flushed for a snapshot after a closed file in it has lost its delegation.
    CopyOfLateData,
}

impl Scene {
    /// The `--inline-max` of the first mount, if the scene is about one of the two ways to flush.
    fn inline_max(self) -> Option<u64> {
        match self {
            Self::ReopenedWithoutBucket
            | Self::UnstoredUnlock
            | Self::OutageNextJob
            | Self::OutageListing
            | Self::UnfinishedClose
            | Self::FilledByOther => Some(0),
            Self::SyncedLog => Some(128 << 10),
            _ => None,
        }
    }

    pub(crate) async fn play(self) {
        let cluster = Cluster::start(None);
        let (a, b) = (mount(&cluster, "a").await, mount(&cluster, "b").await);
        if let Some(bytes) = self.inline_max() {
            a.fs.session().set_inline_max(bytes);
        }
        let played = match self {
            Self::RepeatedCreate => repeated_create(&a, &b).await,
            Self::EarlyClose => early_close(&a, &b).await,
            Self::QuickSave => quick_save(&cluster, &a).await,
            Self::LateRemoval => late_removal(&a, &b).await,
            Self::RemovalOfWritten => removal_of_written(&a, &b).await,
            Self::SlowReturn => slow_return(&cluster, &a, &b).await,
            Self::LostSession => lost_session(&a, &b).await,
            Self::LostAnswer => lost_answer(&a, &b).await,
            Self::AloneAgain => alone_again(&cluster, &a, &b).await,
            Self::OpenAndSilent => open_and_silent(&a, &b).await,
            Self::LeasedReads => leases::leased_reads(&cluster, &a, &b).await,
            Self::LeasedOpen => leases::leased_open(&cluster, &a, &b).await,
            Self::CutOffWriter => leases::cut_off_writer(&a, &b).await,
            Self::LateRenewal => lapse::late_renewal(&cluster, &a, &b).await,
            Self::DeadReader => leases::dead_reader(&a, &b).await,
            Self::DistantTree => trees::distant_tree(&a, &b).await,
            Self::OpenedAhead => trees::opened_ahead(&a, &b).await,
            Self::ChangedTree => tree_changes::changed_tree(&cluster, &a, &b).await,
            Self::OpenAcrossElection => reports::open_across_election(&cluster, &a, &b).await,
            Self::LockAcrossElection => reports::lock_across_election(&cluster, &a, &b).await,
            Self::HeldAgain => reports::held_again(&a, &b).await,
            Self::Reopened => covered::reopened(&cluster, &a, &b).await,
            Self::ReopenedAndSilent => covered::reopened_and_silent(&a, &b).await,
            Self::ReopenedWithoutBucket => covered::reopened_without_bucket(&a, &b).await,
            Self::ReopenedUnstored => covered::reopened_unstored(&a, &b).await,
            Self::LongOpen => long_open::long_open(&cluster, &a, &b).await,
            Self::MissingName => missing::missing_name(&cluster, &a, &b).await,
            Self::CutAfterClose => order::cut_after_close(&a, &b).await,
            Self::ChmodBesideCommit => order::chmod_beside_commit(&a, &b).await,
            Self::OpenBesideRemoval => order::open_beside_removal(&a, &b).await,
            Self::Crossed => order::crossed(&a, &b).await,
            Self::RefusedSave => order::refused_save(&a, &b).await,
            Self::LostLock => locks::lost_lock(&a, &b).await,
            Self::UnstoredUnlock => locks::unstored_unlock(&a, &b).await,
            Self::ReleasedByOwner => locks::released_by_owner(&a, &b).await,
            Self::Staged => staged::staged(&cluster, &b).await,
            Self::OutageNextJob => outage::next_job(&cluster, &a, &b).await,
            Self::OutageListing => outage::listing(&cluster, &a, &b).await,
            Self::UnfinishedClose => writers::unfinished_close(&cluster, &a, &b).await,
            Self::LaterAttributes => writers::later_attributes(&a, &b).await,
            Self::FilledByOther => space::filled_by_other(&cluster, &a, &b).await,
            Self::FilledByBoth => space::filled_by_both(&cluster, &a, &b).await,
            Self::SlowLink => backlog::slow_link(&cluster, &b).await,
            Self::CrashAfterRename => crash::after_publishing(&a, &b, Method::Rename).await,
            Self::CrashAfterLink => crash::after_publishing(&a, &b, Method::Link).await,
            Self::CrashAfterAncestorRename => {
                let method = Method::RenameAncestor(rand::random_range(1..4));
                crash::after_publishing(&a, &b, method).await
            }
            Self::CrashAfterRemoteRename => crash::after_remote_rename(&a, &b).await,
            Self::CrashAfterSync => crash::after_sync(&a, &b).await,
            Self::WorkerCrash => worker::crash(&cluster, &b).await,
            Self::CrashInCommit => repeats::play(&cluster, &b, repeats::End::Crash).await,
            Self::OverdueCommit => repeats::play(&cluster, &b, repeats::End::Timeout).await,
            Self::SyncedLog => appends::synced_log(&cluster, &a, &b).await,
            Self::RejectedName => conflict::rejected_name(&a, &b).await,
            Self::RejectedData => conflict::rejected_data(&a, &b).await,
            Self::InodesFilled => terms::inodes_filled(&cluster, &a, &b).await,
            Self::InodesLimitedLate => terms::inodes_limited_late(&cluster, &a, &b).await,
            Self::CrossedRemovals => terms::crossed_removals(&cluster, &a, &b).await,
            Self::FenceLapses => terms::fence_lapses(&cluster, &a, &b).await,
            Self::FencedClose => terms::fenced_close(&cluster, &a, &b).await,
            Self::SharedCreates => shared::shared_creates(&cluster, &a, &b).await,
            Self::IdleClientsVanish | Self::HoldersVanish | Self::StrictFrees => {
                vanishing::play(&cluster, &a, &b, self).await
            }
            Self::CopyBesideWriters => copies::beside_writers(&cluster, &a, &b).await,
            Self::CopyOfLateData => copies::of_late_data(&cluster, &b).await,
            Self::Evicted => vanishing::evicted(&cluster, &a, &b).await,
        };
        if let Err(error) = played {
            broken("liveness", format!("a call fails with {error:?}"));
        }
    }
}

async fn mount(cluster: &Arc<Cluster>, host: &str) -> Mount {
    let mount = Mount::start(cluster, host.to_owned(), None).await;
    mount.expect("there is a leader in time")
}

/// Writes a file and closes it; returns its inode.
async fn save(mount: &Mount, place: u64, name: &str, content: &[u8]) -> FsResult<u64> {
    let open = mount.open(place, name, true).await?;
    open.write_at(0, content.into()).await?;
    let ino = open.ino;
    open.close().await.map(|()| ino)
}

async fn content(mount: &Mount, place: u64, name: &str) -> FsResult<Vec<u8>> {
    mount.open(place, name, false).await?.read_all().await
}

/// Creates `/work`, which is either delegated to `a` or shared with `b`.
async fn any_directory(a: &Mount, b: &Mount) -> FsResult<u64> {
    let place = a.directory("work").await?;
    if rand::random() {
        b.list(b.directory("work").await?).await?;
    }
    Ok(place)
}

/// Uploads a file, so that the mount has reserved space, knows its link, and defers later closes.
async fn warm_up(mount: &Mount, place: u64) -> FsResult<()> {
    save(mount, place, "warm-up", &[1; 16_000]).await?;
    mount.fs.flush_all().await;
    pause(1_000..1_200).await;
    Ok(())
}

async fn repeated_create(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = b.directory("shared").await?;
    a.list(place).await?;
    a.link.set(true, false);
    let made = a.create(place, "file");
    let written = async {
        pause(1_000..1_200).await;
        let open = b.open(place, "file", true).await?;
        open.write_at(0, b"written".into()).await?;
        open.sync().await?;
        a.link.set(true, true);
        open.close().await
    };
    let (made, ()) = tokio::try_join!(made, written)?;
    let found = made.read_all().await?;
    if found != b"written" {
        broken("histories", format!("the file's maker finds {found:?}"));
    }
    Ok(())
}

async fn early_close(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, is_closed) = (a.directory("own").await?, Cell::new(false));
    pause(1_000..1_200).await;
    a.link.set(true, false);
    let first = async {
        let ino = save(a, place, "file", b"first").await?;
        is_closed.set(true);
        if rand::random() {
            // Refused if the other mount has come first.
            let cut = a.truncate(ino, 3).await;
            tracing::info!(?cut, "truncated");
        }
        Ok(())
    };
    let later = async {
        pause(500..600).await;
        let came_later = is_closed.get();
        let open = b.open(place, "file", true).await?;
        open.write_at(0, b"later".into()).await?;
        open.sync().await?;
        a.link.set(true, true);
        open.close().await.map(|()| came_later)
    };
    let ((), came_later) = tokio::try_join!(first, later)?;
    let unstored = a.fs.flush_all().await;
    let found = content(b, place, "file").await?;
    if came_later && !found.starts_with(b"lat") {
        broken(
            "covering",
            format!("the file has {found:?}; not stored: {unstored:?}"),
        );
    }
    Ok(())
}

async fn quick_save(cluster: &Cluster, a: &Mount) -> FsResult<()> {
    let place = a.directory("own").await?;
    a.open(place, "file", true).await?.close().await?;
    pause(1_000..1_200).await;
    save(a, place, "new", b"saved").await?;
    a.rename(place, "new", "file").await?;
    a.fs.settled_all(Some(place)).await?;
    let state = cluster.memory.0.read();
    let commits = state.changelog.iter().flat_map(file_commits);
    if commits.count() != 1 {
        broken("refusals", "one write did not take one commit");
    }
    Ok(())
}

async fn late_removal(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = a.directory("own").await?;
    a.open(place, "file", true).await?.close().await?;
    pause(1_000..1_200).await;
    a.link.set(false, false);
    let listed = async {
        b.list(place).await?;
        a.link.set(true, true);
        Ok(())
    };
    tokio::try_join!(a.unlink(place, "file"), listed)?;
    let stored = a.fs.settled_all(Some(place)).await;
    if stored.is_err() || !b.list(place).await?.is_empty() {
        broken("refusals", format!("the removal is lost: {stored:?}"));
    }
    Ok(())
}

async fn removal_of_written(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, is_removed) = (a.directory("own").await?, Cell::new(false));
    a.open(place, "file", true).await?.close().await?;
    pause(1_000..1_200).await;
    // Until its maker's next command a file counts as open there, and no other mount holds it.
    if rand::random() {
        a.directory("next").await?;
    }
    a.link.set(false, false);
    let removed = async { a.unlink(place, "file").await.map(|()| is_removed.set(true)) };
    let written = async {
        save(b, place, "file", b"later").await?;
        a.link.set(true, true);
        Ok(is_removed.get())
    };
    let ((), came_later) = tokio::try_join!(removed, written)?;
    let stored = a.fs.settled_all(Some(place)).await;
    if came_later && (stored.is_ok() || b.list(place).await?.is_empty()) {
        broken("covering", format!("a later write is removed: {stored:?}"));
    }
    Ok(())
}

async fn alone_again(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, names) = (a.directory("own").await?, (0..12).map(|n| n.to_string()));
    for name in names.clone() {
        a.open(place, &name, true).await?.close().await?;
    }
    a.fs.flush_all().await;
    let mut inos = Vec::new();
    for name in b.list(place).await? {
        inos.push(b.find(place, &name).await?);
    }
    pause(7_000..8_000).await;
    let before = a.fs.metrics().ahead_changes.get();
    let emptied = async {
        for name in names {
            a.unlink(place, &name).await?;
            pause(0..3).await;
        }
        a.fs.settled_all(Some(place)).await
    };
    let interferes = rand::random_ratio(3, 4);
    let came_back = async {
        pause(0..150).await;
        let ino = inos[rand::random_range(0..inos.len())];
        match interferes {
            true => b.truncate(ino, 7).await,
            false => Ok(()),
        }
    };
    let elected = async {
        pause(0..150).await;
        if interferes && rand::random() {
            elect(cluster);
        }
    };
    // The file may be gone when the other mount comes.
    let (emptied, cut, ()) = tokio::join!(emptied, came_back, elected);
    let left = b.list(place).await?;
    if emptied.is_err() || !left.is_empty() {
        broken(
            "refusals",
            format!("{emptied:?} beside {cut:?} has left {left:?}"),
        );
    }
    let ahead = a.fs.metrics().ahead_changes.get() - before;
    if !interferes && before > 0 && ahead == 0 {
        broken("liveness", "all removals have waited for the cluster");
    }
    Ok(())
}

/// The leader dies, and the next one is there at once.
fn elect(cluster: &Arc<Cluster>) {
    let leader = cluster.leader().expect("one is elected at the start");
    leader.cut_off.cancel();
    leader.died.cancel();
    cluster.elect();
    leader.step_down();
}

async fn slow_return(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let place = a.directory("own").await?;
    a.open(place, "removed", true).await?.close().await?;
    pause(1_000..1_200).await;
    save(a, place, "file", b"closed").await?;
    a.unlink(place, "removed").await?;
    a.link.set(false, false);
    elect(cluster);
    let back = async {
        pause(2_000..6_000).await;
        a.link.set(true, true);
        Ok(())
    };
    let seen = async {
        let names = b.list(place).await?;
        Ok::<_, Errno>((names, content(b, place, "file").await?))
    };
    let ((), (names, found)) = tokio::try_join!(back, seen)?;
    if names.len() != 1 || found != b"closed" {
        broken(
            "histories",
            format!("another mount finds {names:?} and {found:?}"),
        );
    }
    Ok(())
}

async fn lost_session(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = a.directory("own").await?;
    pause(1_000..1_200).await;
    let (session, before) = (a.fs.session(), a.fs.metrics().ahead_changes.get());
    a.link.set(rand::random(), false);
    let changed = async {
        for name in ["a", "b", "c"] {
            save(a, place, name, name.as_bytes()).await?;
            pause(0..5).await;
        }
        a.unlink(place, "a").await
    };
    // With other options the mount waits for the cluster, and promises nothing.
    if !matches!(
        timeout(Duration::from_millis(200), changed).await,
        Ok(Ok(()))
    ) || before == a.fs.metrics().ahead_changes.get()
    {
        return Ok(());
    }
    // The batch needs time to reach the leader.
    pause(0..200).await;
    a.link.set(false, false);
    pause(35_000..36_000).await;
    a.link.set(true, true);
    session.ended().await;
    a.fs.settled_all(Some(place)).await?;
    let names = b.list(place).await?;
    if names != ["b", "c"].map(String::from).into() {
        broken("refusals", format!("the directory has {names:?}"));
    }
    Ok(())
}

async fn lost_answer(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, session) = (b.directory("shared").await?, a.fs.session());
    let (open, _again) = (
        a.open(place, "file", true).await?,
        a.open(place, "file", false).await?,
    );
    open.write_at(0, b"first".into()).await?;
    a.link.set(true, false);
    pause(1_500..2_000).await;
    a.link.set(false, false);
    open.write_at(5, b" and more".into()).await?;
    pause(35_000..36_000).await;
    a.link.set(true, true);
    session.ended().await;
    let (synced, found) = (open.sync().await, content(b, place, "file").await?);
    if found != b"first and more" {
        broken("refusals", format!("{synced:?} has left {found:?}"));
    }
    Ok(())
}

async fn open_and_silent(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, written) = (a.directory("own").await?, vec![7; 5_000]);
    save(a, place, "file", &written).await?;
    a.fs.flush_all().await;
    pause(1_000..1_200).await;
    let (session, open) = (a.fs.session(), a.open(place, "file", false).await?);
    a.link.set(false, rand::random());
    b.unlink(place, "file").await?;
    pause(3_000..10_000).await;
    a.link.set(true, true);
    pause(0..5_000).await;
    let read = open.read_all().await;
    open_files::check("a", &session, &read);
    if read? != written {
        broken("open files", "the file has another content");
    }
    Ok(())
}
