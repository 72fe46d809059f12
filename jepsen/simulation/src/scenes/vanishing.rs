//! A dead client costs only what it held, and a slow one loses nothing.
//!
//! The seed chooses what each client holds, when and how it fails, and when the leader changes. The
//! checks look only at calls and at the replicated records, never at the leader's memory.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use heliofs_proto::ids::Ino;
use heliofs_vfs::FsResult;
use meta_core::keys;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Scene, content, elect, mount, save, warm_up};
use crate::cluster::Cluster;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;
use crate::records::VOLUME;

/// How long unrelated work may wait under one leader.
const UNRELATED_MAX: Duration = Duration::from_secs(2);

/// A dead client's session ends in this time: the timeout, and some slack for leader changes.
const EXPIRY_MAX: Duration = Duration::from_secs(45);

/// A silent client keeps its session for this long: the timeout, less the time since its last ping.
const EXPIRY_MIN: Duration = Duration::from_secs(27);

/// Every schedule ends long before this.
const STUCK_AFTER: Duration = Duration::from_secs(180);

const OLD: &[u8] = &[1; 9_000];
const NEW: &[u8] = &[2; 9_000];

/// What a client has in its own directory when it fails.
#[derive(Clone, Copy, Debug)]
enum Holding {
    Nothing,
    Cache,
    Lock,
    UnlinkedFile,
    Delegation,
}

struct Fleet<'a> {
    cluster: &'a Arc<Cluster>,
    elected: Cell<Instant>,
    /// Whether a free must be prompt even if the leader cannot know who has the file open.
    is_strict: bool,
    /// The clients that have died with a delegated directory and have not expired yet.
    dead_delegates: Cell<u32>,
    /// Unrelated files that need not be freed until the failed clients are back or have expired.
    unfreed: RefCell<Vec<Bytes>>,
}

/// A client that fails, and a healthy one that wants what it holds.
struct Pair {
    victim: Mount,
    rival: Mount,
    home: u64,
    holding: Holding,
    /// How long the victim is partitioned. `None`: it dies.
    absence: Option<Duration>,
}

pub(super) async fn play(
    cluster: &Arc<Cluster>,
    a: &Mount,
    b: &Mount,
    scene: Scene,
) -> FsResult<()> {
    use Holding::{Cache, Delegation, Lock, Nothing, UnlinkedFile};
    let holdings: &[Holding] = match scene {
        Scene::HoldersVanish => &[Cache, Lock, UnlinkedFile, Delegation],
        _ => &[Nothing],
    };
    let place = a.directory("unrelated").await?;
    save(a, a.directory_in(place, "tree-0").await?, "file", OLD).await?;
    b.list(place).await?;
    let mut pairs = Vec::new();
    for number in 0..rand::random_range(2..6) {
        let holding = holdings[rand::random_range(0..holdings.len())];
        pairs.push(Pair::start(cluster, number, holding).await?);
    }
    b.list(Ino::ROOT.0).await?;

    let fleet = Fleet {
        cluster,
        elected: Cell::new(Instant::now()),
        is_strict: matches!(scene, Scene::StrictFrees),
        dead_delegates: Cell::new(0),
        unfreed: RefCell::default(),
    };
    let failures = try_join_all(pairs.iter().map(|pair| pair.play(&fleet)));
    tokio::select! {
        biased;
        ended = failures => drop(ended?),
        failed = fleet.work([a, b], place) => failed?,
        _ = timeout(STUCK_AFTER, fleet.change_leaders()) => {
            broken("liveness", "what a failed client held is never released");
        }
    }
    sleep(UNRELATED_MAX).await;
    if fleet.unfreed.borrow().iter().any(|inode| fleet.has(inode)) {
        broken("bystanders", "a file is not freed when no client is absent");
    }
    Ok(())
}

impl Fleet<'_> {
    /// No leader lasts for a session timeout.
    async fn change_leaders(&self) {
        loop {
            pause(8_000..20_000).await;
            elect(self.cluster);
            self.elected.set(Instant::now());
        }
    }

    fn has(&self, key: &Bytes) -> bool {
        self.cluster.memory.0.read().records.contains_key(key)
    }

    async fn until_gone(&self, key: Bytes) {
        while self.has(&key) {
            pause(50..51).await;
        }
    }

    async fn promptly<T>(&self, what: &str, call: impl Future<Output = T>) -> T {
        let (mut call, mut since) = (pin!(call), Instant::now());
        loop {
            match timeout_at(since + UNRELATED_MAX, &mut call).await {
                Ok(done) => return done,
                Err(_) if self.elected.get() > since => since = self.elected.get(),
                Err(_) => {
                    broken("bystanders", format!("an unrelated {what} has to wait"));
                    return call.await;
                }
            }
        }
    }

    /// Open files are not replicated, and a client need not report those in a delegated directory.
    /// An absent client therefore delays the freeing of files that are older than the leader, or
    /// older than the revocation of its delegations.
    async fn until_freed(&self, ino: Ino, created: Instant) {
        let inode = keys::inode(VOLUME, ino);
        while self.has(&inode) {
            let may_be_open = self.elected.get() >= created || self.dead_delegates.get() > 0;
            if may_be_open && !self.is_strict {
                return self.unfreed.borrow_mut().push(inode);
            }
            pause(50..51).await;
        }
    }

    /// Uses a directory that no failing client touches, until a call fails.
    async fn work(&self, mounts: [&Mount; 2], place: u64) -> FsResult<()> {
        let any = || mounts[rand::random_range(0..2)];
        let mut round = 0;
        loop {
            let created = Instant::now();
            let file = self
                .promptly("create", any().open(place, "new", true))
                .await?;
            let ino = Ino(file.ino);
            self.promptly("lock", file.lock()).await?;
            file.write_at(0, OLD.into()).await?;
            self.promptly("fsync", file.sync()).await?;
            self.promptly("unlock", file.unlock()).await?;
            file.close().await?;
            self.promptly("rename", any().rename(place, "new", "old"))
                .await?;
            // A mount takes up to two seconds to report that it has closed a file.
            pause(2_500..4_000).await;

            let mount = any();
            let [from, to] = [round, round + 1].map(|it| format!("tree-{it}"));
            self.promptly("directory rename", mount.rename(place, &from, &to))
                .await?;
            self.promptly("unlink", mount.unlink(place, "old")).await?;
            // Both may have been acknowledged before their commit.
            self.promptly("commit", mount.sync_directory(place)).await?;
            self.promptly("free", self.until_freed(ino, created)).await;
            round += 1;
        }
    }
}

impl Pair {
    async fn start(cluster: &Arc<Cluster>, number: u32, holding: Holding) -> FsResult<Self> {
        let victim = mount(cluster, &format!("victim-{number}")).await;
        let rival = mount(cluster, &format!("rival-{number}")).await;
        let home = rival.directory(&format!("home-{number}")).await?;
        save(&rival, home, "file", OLD).await?;
        rival.sync_directory(home).await?;
        // A delegation is revoked after 10 seconds, and the rest lasts as long as the session.
        let millis = match holding {
            Holding::Delegation => rand::random_range(2_000..6_000),
            _ => rand::random_range(2_000..22_000),
        };
        let absence = rand::random_ratio(2, 5).then_some(Duration::from_millis(millis));
        Ok(Self {
            victim,
            rival,
            home,
            holding,
            absence,
        })
    }

    async fn play(&self, fleet: &Fleet<'_>) -> FsResult<()> {
        pause(0..20_000).await;
        match self.holding {
            Holding::Nothing => {
                self.fail(fleet).await;
                Ok(())
            }
            Holding::Cache => self.with_cache(fleet).await,
            Holding::Lock => self.with_lock(fleet).await,
            Holding::UnlinkedFile => self.with_unlinked_file(fleet).await,
            Holding::Delegation => self.with_delegation(fleet).await,
        }
    }

    fn session(&self) -> Bytes {
        keys::session(VOLUME, self.victim.fs.session().id())
    }

    /// Returns when the victim is back, or when its session has expired.
    async fn fail(&self, fleet: &Fleet<'_>) {
        tracing::info!(home = self.home, holding = ?self.holding, absence = ?self.absence, "a client fails");
        let (session, began) = (self.session(), Instant::now());
        if let Some(absence) = self.absence {
            self.victim.link.set(false, false);
            sleep(absence).await;
            self.victim.link.set(true, true);
            pause(3_000..4_000).await;
        } else {
            self.victim.kill(rand::random());
            let expired = timeout(EXPIRY_MAX, fleet.until_gone(session.clone()));
            if expired.await.is_err() {
                broken("expiry", "a dead client keeps its session");
            }
        }
        if !fleet.has(&session) && began.elapsed() < EXPIRY_MIN {
            broken("expiry", "a session ends before its timeout");
        }
    }

    async fn with_cache(&self, fleet: &Fleet<'_>) -> FsResult<()> {
        content(&self.victim, self.home, "file").await?;
        let replace = async {
            pause(1..2_000).await;
            save(&self.rival, self.home, "file", NEW).await
        };
        tokio::join!(self.fail(fleet), replace).1?;
        if self.absence.is_some() && content(&self.victim, self.home, "file").await? != NEW {
            broken("histories", "a slow client reads its outdated cache");
        }
        Ok(())
    }

    async fn with_lock(&self, fleet: &Fleet<'_>) -> FsResult<()> {
        let held = self.victim.open(self.home, "file", true).await?;
        let wanted = self.rival.open(self.home, "file", true).await?;
        held.lock().await?;
        let (session, is_released) = (self.session(), Cell::new(false));
        let hold = async {
            self.fail(fleet).await;
            if self.absence.is_none() {
                return Ok(());
            }
            held.write_at(0, NEW.into()).await?;
            is_released.set(true);
            held.unlock().await
        };
        let take = async {
            pause(1..15_000).await;
            wanted.lock().await?;
            if !is_released.get() && fleet.has(&session) {
                broken("locks", "a silent client loses its lock before its session");
            }
            if is_released.get() && wanted.read_all().await? != NEW {
                broken("locks", "what a slow client wrote under its lock is lost");
            }
            wanted.unlock().await
        };
        tokio::try_join!(hold, take).map(drop)
    }

    async fn with_unlinked_file(&self, fleet: &Fleet<'_>) -> FsResult<()> {
        if rand::random() {
            // The next open is served under a read lease, without the leader's knowledge.
            content(&self.victim, self.home, "file").await?;
            pause(0..4_000).await;
        }
        let held = self.victim.open(self.home, "file", false).await?;
        let (inode, session) = (keys::inode(VOLUME, Ino(held.ino)), self.session());
        let hold = async {
            pause(0..3_000).await;
            self.fail(fleet).await;
        };
        let unlink = async {
            pause(0..12_000).await;
            self.rival.unlink(self.home, "file").await
        };
        tokio::join!(hold, unlink).1?;
        if fleet.has(&session) && !fleet.has(&inode) {
            broken("open files", "a slow client's unlinked file is freed");
        }
        if self.absence.is_some() && held.read_all().await? != OLD {
            broken("open files", "a slow client's unlinked file has changed");
        }
        drop(held);
        fleet.until_gone(inode).await;
        Ok(())
    }

    async fn with_delegation(&self, fleet: &Fleet<'_>) -> FsResult<()> {
        let own = self.victim.directory_in(self.home, "own").await?;
        warm_up(&self.victim, own).await?;
        self.victim.sync_directory(own).await?;
        save(&self.victim, own, "closed", NEW).await?;
        let read = async {
            pause(1..2_000).await;
            if self.absence.is_some() && content(&self.rival, own, "closed").await? != NEW {
                broken("closes", "a slow client's closed file is not seen");
            }
            content(&self.rival, own, "warm-up").await.map(drop)
        };
        let dead = u32::from(self.absence.is_none());
        fleet.dead_delegates.update(|count| count + dead);
        let ((), read) = tokio::join!(self.fail(fleet), read);
        fleet.dead_delegates.update(|count| count - dead);
        read
    }
}

/// An evicted client that is alive loses its lock, is told so, and keeps its other closed data.
pub(super) async fn evicted(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, own) = (b.directory("shared").await?, a.directory("own").await?);
    warm_up(a, own).await?;
    let held = a.open(place, "file", true).await?;
    let wanted = b.open(place, "file", true).await?;
    held.lock().await?;
    held.write_at(0, OLD.into()).await?;
    save(a, own, "closed", NEW).await?;
    if rand::random() {
        a.link.set(false, false);
    }
    let elected = cluster.listening.lock().values().next().cloned();
    let (_, leader) = elected.expect("one is elected at the start");
    let volume = leader.hub.volumes().pop().expect("there is one volume");
    let (session, began) = (a.fs.session().id(), Instant::now());
    if !matches!(leader.evict(&volume, session.0).await, Ok(true)) {
        broken("expiry", "an eviction fails");
    }
    wanted.lock().await?;
    if began.elapsed() > UNRELATED_MAX {
        broken("expiry", "an evicted client keeps its lock");
    }
    wanted.write_at(0, NEW.into()).await?;
    wanted.unlock().await?;

    a.link.set(true, true);
    let written = held.write_at(0, OLD.into()).await;
    if written.and(held.sync().await).is_ok() {
        broken("locks", "an evicted client goes on without its lock");
    }
    pause(8_000..10_000).await;
    if content(b, place, "file").await? != NEW {
        broken(
            "locks",
            "an evicted client overwrites the next holder's data",
        );
    }
    if content(b, own, "closed").await? != NEW {
        broken("closes", "an eviction loses a file without a conflict");
    }
    Ok(())
}
