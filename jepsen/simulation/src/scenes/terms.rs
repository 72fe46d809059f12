//! Deferred operations survive limits, a trash and a fence store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, QuotaKind, command::Op};
use heliofs_vfs::{Errno, FsResult};
use meta_leader::Node;

use super::elect;
use crate::cluster::Cluster;
use crate::invariants::{broken, losses, refusals};
use crate::machine::pause;
use crate::mount::Mount;
use crate::records::VOLUME;

type Names = BTreeSet<String>;

/// Proposes a command without the recall that precedes it, as if that had reached nobody.
async fn propose(cluster: &Cluster, op: Op) -> v1::Reply {
    let leader = cluster.leader().expect("one is elected at the start");
    let reply = leader.propose(VOLUME, op).await.expect("it leads");
    assert_eq!(reply.error, 0, "the command is rejected");
    reply
}

async fn configure(cluster: &Cluster, inodes_max: u64, trash_days: u32) {
    let settings = Some(v1::VolumeSettings {
        core_level: meta_core::limits::CORE_LEVEL_MAX,
        inodes_max,
        trash_days,
        ..Default::default()
    });
    propose(cluster, Op::SettingsUpdate(v1::SettingsUpdate { settings })).await;
}

/// `Unspecified` stands for the volume's own limit.
fn any_kind() -> QuotaKind {
    use QuotaKind::{Directory, Group, Unspecified, User};
    [Unspecified, Directory, User, Group][rand::random_range(0..4)]
}

async fn limit(cluster: &Cluster, kind: QuotaKind, top: u64, inodes: u64) {
    let id = match kind {
        QuotaKind::Unspecified => return configure(cluster, inodes, 0).await,
        QuotaKind::Directory => top,
        QuotaKind::User | QuotaKind::Group => 0,
    };
    let quota = v1::QuotaSet {
        kind: kind.into(),
        id,
        bytes_max: None,
        inodes_max: Some(inodes),
    };
    propose(cluster, Op::QuotaSet(quota)).await;
    let step = v1::QuotaStep { directory: id };
    while !propose(cluster, Op::QuotaStep(step)).await.done {}
}

/// Creates up to `count` files, and stops at a limit. Returns the names that were acknowledged.
async fn fill(mount: &Mount, place: u64, prefix: &str, count: u64) -> FsResult<Names> {
    let mut names = Names::new();
    for name in (0..count).map(|n| format!("{prefix}{n}")) {
        match mount.open(place, &name, true).await {
            Ok(file) => file.close().await?,
            Err(Errno::DQUOT | Errno::NOSPC) => break,
            Err(errno) => return Err(errno),
        }
        names.insert(name);
    }
    Ok(names)
}

async fn check(writer: &Mount, reader: &Mount, place: u64, names: &Names) -> FsResult<()> {
    writer.fs.settled_all(Some(place)).await?;
    let found = reader.list(place).await?;
    refusals::check(writer, found == *names, || {
        let wrong: Vec<_> = found.symmetric_difference(names).collect();
        format!("the directory differs by {wrong:?}")
    });
    losses::check_none(writer);
    Ok(())
}

pub(super) async fn inodes_filled(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    const INODES: u64 = 320;
    let (top, kind) = (a.directory("top").await?, any_kind());
    b.list(top).await?;
    limit(cluster, kind, top, INODES).await;
    let places = [
        a.directory_in(top, "a").await?,
        b.directory_in(top, "b").await?,
    ];
    let fault = async {
        pause(0..300).await;
        match rand::random_range(0..3) {
            0 => elect(cluster),
            1 => a.link.reset(),
            _ => {}
        }
        Ok(())
    };
    let (of_a, of_b, ()) = tokio::try_join!(
        fill(a, places[0], "", INODES),
        fill(b, places[1], "", INODES),
        fault
    )?;
    check(a, b, places[0], &of_a).await?;
    check(b, a, places[1], &of_b).await?;
    let directories = 3 + u64::from(kind != QuotaKind::Directory);
    let used = directories + (of_a.len() + of_b.len()) as u64;
    if used != INODES {
        broken("space", format!("{used} of {INODES} inodes fit"));
    }
    Ok(())
}

pub(super) async fn inodes_limited_late(cluster: &Cluster, a: &Mount, b: &Mount) -> FsResult<()> {
    let (top, kind) = (b.directory("top").await?, any_kind());
    a.list(top).await?;
    if rand::random() {
        limit(cluster, kind, top, 10_000).await;
    }
    let place = a.directory_in(top, "own").await?;
    pause(1_000..1_200).await;
    let mut names = fill(a, place, "first", 2).await?;
    a.link.set(false, false);
    let limited = async {
        pause(100..200).await;
        limit(cluster, kind, top, 1).await;
        if rand::random() {
            // This revokes the delegation.
            b.list(place).await?;
        }
        a.link.set(true, true);
        Ok(())
    };
    let (late, ()) = tokio::try_join!(fill(a, place, "late", 20), limited)?;
    names.extend(late);
    a.fs.settled_all(Some(place)).await?;
    if !fill(a, place, "beyond", 1).await?.is_empty() {
        broken("space", "the mount goes on ignoring the limit");
    }
    check(a, b, place, &names).await
}

pub(super) async fn crossed_removals(cluster: &Cluster, a: &Mount, b: &Mount) -> FsResult<()> {
    let (of_a, of_b) = (a.directory("a").await?, b.directory("b").await?);
    let places = [
        a.directory_in(of_b, "in").await?,
        b.directory_in(of_a, "in").await?,
    ];
    pause(7_000..8_000).await;
    // Each mount takes the parent of the other one's directory.
    for (mount, outer, inner) in [(a, of_a, places[0]), (b, of_b, places[1])] {
        fill(mount, outer, "", 8).await?;
        fill(mount, inner, "", 8).await?;
    }
    configure(cluster, 0, 1).await;
    let empty = async |mount: &Mount, place| {
        for name in 0..8 {
            mount.unlink(place, &name.to_string()).await?;
        }
        Ok::<_, Errno>(())
    };
    tokio::try_join!(empty(a, places[0]), empty(b, places[1]))?;
    check(a, b, places[0], &Names::new()).await?;
    check(b, a, places[1], &Names::new()).await?;
    // A mount finds its own removal in the trash at once.
    let last = a.directory("last").await?;
    fill(a, last, "", 1).await?;
    a.unlink(last, "0").await?;
    let (trash, mut kept) = (a.find(Ino::ROOT.0, ".trash").await?, 0);
    for hour in a.list(trash).await? {
        kept += a.list(a.find(trash, &hour).await?).await?.len();
    }
    refusals::check(a, kept == 17, || {
        format!("the trash has {kept} of 17 files")
    });
    Ok(())
}

pub(super) async fn fence_lapses(cluster: &Cluster, a: &Mount, b: &Mount) -> FsResult<()> {
    let until = Instant::now() + Duration::from_secs(4);
    cluster.memory.0.write().fence_until = Some(until);
    let (place, mut names) = (a.directory("own").await?, Names::new());
    let creates = async {
        for name in (0..70).map(|n| n.to_string()) {
            let lapsed = cluster
                .memory
                .0
                .read()
                .fence_until
                .is_some_and(|it| it <= Instant::now());
            match a.open(place, &name, true).await {
                Ok(file) => file.close().await?,
                Err(Errno::ROFS) => break,
                Err(errno) => return Err(errno),
            }
            if lapsed && cluster.memory.0.read().fence_until == Some(until) {
                broken(
                    "fence",
                    format!("{name} is acknowledged without the marker"),
                );
            }
            names.insert(name);
            pause(60..100).await;
        }
        Ok(())
    };
    let outage = async {
        pause(3_000..3_500).await;
        // What is queued then arrives only after the lease has ended.
        a.link.set(rand::random(), true);
        pause(1_000..1_500).await;
        a.link.set(true, true);
        pause(3_000..6_000).await;
        cluster.memory.0.write().fence_until = Some(until + Duration::from_secs(3600));
        Ok(())
    };
    tokio::try_join!(creates, outage)?;
    check(a, b, place, &names).await
}

pub(super) async fn fenced_close(cluster: &Cluster, a: &Mount, b: &Mount) -> FsResult<()> {
    let until = Instant::now() + Duration::from_secs(3);
    cluster.memory.0.write().fence_until = Some(until);
    let place = a.directory("own").await?;
    let file = a.create(place, "late").await?;
    a.sync_directory(place).await?;
    tokio::time::sleep_until((until - Duration::from_millis(100)).into()).await;
    let data = vec![7; rand::random_range(1..20_000)];
    file.write_at(0, data.clone()).await?;
    pause(100..300).await;
    let closes = async {
        let closed = file.close().await;
        if closed.is_ok() && cluster.memory.0.read().fence_until == Some(until) {
            broken("fence", "a close is acknowledged without the marker");
        }
        closed
    };
    let renewal = async {
        pause(2_000..4_000).await;
        cluster.memory.0.write().fence_until = Some(until + Duration::from_secs(3600));
    };
    match tokio::join!(closes, renewal).0 {
        Ok(()) => {}
        // A failed close promises nothing to other mounts, but the data is kept for a retry.
        Err(Errno::ROFS) => pause(20_000..20_001).await,
        Err(errno) => return Err(errno),
    }
    let found = b.open(place, "late", false).await?.read_all().await?;
    refusals::check(a, found == data, || {
        format!("the file has {} of {} bytes", found.len(), data.len())
    });
    Ok(())
}
