//! One seed: mounts, programs, faults, and a last look from a new mount when all is whole again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rand::seq::IteratorRandom;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::cluster::Cluster;
use crate::disk::{Folder, in_empty_folder};
use crate::faults::Fault;
use crate::machine::{elapsed, pause, simulate};
use crate::mount::Mount;
use crate::options::keeps_defaults;
use crate::programs::{Program, Seen, Work};
use crate::{invariants, logs};

/// Programs end within this time once nothing is broken; dead mounts' sessions take 30 s of it.
const STUCK_AFTER: Duration = Duration::from_secs(120);

/// In the end each mount is asked this often to store what it holds back.
const STORE_TRIES: usize = 5;

/// Programs are quick for this long after a fault has begun or ended, since races lie there; else they take it easy, which is cheaper.
const EAGER_FOR: Duration = Duration::from_millis(600);

/// Programs write more bytes than this in a second, so that mounts use up their allowance.
const SCARCE_INLINE_RATE: u64 = 64 << 10;

/// All that a schedule works on.
pub(crate) struct World {
    pub(crate) cluster: Arc<Cluster>,
    /// Each with what ends its programs.
    mounts: RefCell<Vec<(Rc<Mount>, CancellationToken)>>,
    seen: Rc<Seen>,
    work: Vec<Work>,
    programs: TaskTracker,
    is_over: Cell<bool>,
    eager_until: Cell<Duration>,
}

impl World {
    /// One that lives.
    pub(crate) fn any_mount(&self) -> Option<(usize, Rc<Mount>)> {
        let mounts = self.mounts.borrow();
        let mounts = mounts.iter().map(|(mount, _)| Rc::clone(mount)).enumerate();
        mounts
            .filter(|(_, mount)| !mount.is_dead.get())
            .choose(&mut rand::rng())
    }

    /// A mount dies with its programs, and another one comes on its machine.
    pub(crate) async fn replace(self: &Rc<Self>, slot: usize, says_so: bool) {
        let (mount, died) = self.mounts.borrow()[slot].clone();
        died.cancel();
        self.add_mount(mount.kill(says_so)).await;
    }

    async fn mount(&self, folder: Option<Folder>) -> Rc<Mount> {
        let host = format!("host-{}", self.mounts.borrow().len());
        let mount = Mount::start(&self.cluster, host, folder).await;
        Rc::new(mount.expect("there is a leader in time"))
    }

    async fn add_mount(self: &Rc<Self>, folder: Option<Folder>) {
        let (mount, died) = (self.mount(folder).await, CancellationToken::new());
        let slot = self.mounts.borrow().len();
        self.mounts
            .borrow_mut()
            .push((Rc::clone(&mount), died.clone()));
        for letter in &["a", "b"][..rand::random_range(1..3)] {
            let name = format!("{slot}{letter}");
            let span = tracing::info_span!("mount", slot);
            let (mut program, world) = (
                Program::new(name, Rc::clone(&mount), Rc::clone(&self.seen)),
                Rc::clone(self),
            );
            let work = async move {
                while !world.is_over.get() {
                    let work = world.work[rand::random_range(0..world.work.len())];
                    if let Err(error) = program.step(work).await {
                        tracing::info!(?work, ?error, "failed");
                    }
                    pause(
                        1..if elapsed() < world.eager_until.get() {
                            200
                        } else {
                            3_000
                        },
                    )
                    .await;
                }
            };
            let died = died.clone();
            self.programs.spawn_local(async move {
                // A dead mount answers nothing any more, also if the answer is ready.
                tokio::select! {
                    biased;
                    () = died.cancelled() => {}
                    () = work.instrument(span) => {}
                }
            });
        }
    }

    /// Waits a while for a mount that has just staged something: a crash at any other time shows little of `--writeback`.
    async fn stager(&self) -> Option<usize> {
        for _ in 0..60 {
            self.eager_until.set(elapsed() + EAGER_FOR);
            pause(0..100).await;
            let has_staged =
                |mount: &Mount| mount.staging.as_ref().is_some_and(|it| it.bytes() > 0);
            if let Some((slot, _)) = self.any_mount().filter(|(_, mount)| has_staged(mount)) {
                return Some(slot);
            }
        }
        None
    }

    async fn fault(self: &Rc<Self>, harsh: bool, writeback: bool) {
        pause(0..800).await;
        self.eager_until.set(elapsed() + EAGER_FOR);
        if harsh
            && writeback
            && rand::random_ratio(2, 3)
            && let Some(slot) = self.stager().await
        {
            tracing::info!(slot, "a crash with staged data begins");
            self.replace(slot, rand::random()).await;
        } else {
            Fault::any(harsh).strike(self).await;
        }
        self.eager_until.set(elapsed() + EAGER_FOR);
    }
}

pub(crate) async fn play() {
    let all = [
        Work::Stream,
        Work::Publish,
        Work::Count,
        Work::Overwrite,
        Work::Tidy,
        Work::Rewrite,
        Work::Checkpoint,
        Work::Extract,
    ];
    let (harsh, writeback) = (rand::random(), !keeps_defaults() && rand::random());
    let mut work = all
        .get(rand::random_range(0..all.len() + 3))
        .map_or(all.into(), |one| vec![*one]);
    // It stages most.
    work.extend(writeback.then_some(Work::Rewrite));
    let world = Rc::new(World {
        cluster: Cluster::start(rand::random_ratio(1, 4).then_some(SCARCE_INLINE_RATE)),
        mounts: RefCell::default(),
        seen: Rc::new(Seen::new(harsh)),
        work,
        programs: TaskTracker::new(),
        is_over: Cell::new(false),
        eager_until: Cell::new(2 * EAGER_FOR),
    });
    for _ in 0..rand::random_range(2..4) {
        let stages = writeback && rand::random_ratio(3, 4);
        let folder = if harsh { Folder::new } else { Folder::patient };
        world.add_mount(stages.then(folder)).await;
    }
    // Harsh faults overlap.
    let series = (0..1 + usize::from(harsh)).map(|_| async {
        for _ in 0..rand::random_range(1..3) {
            world.fault(harsh, writeback).await;
        }
    });
    // Where no mount dies or is partitioned, every close has to survive a long bucket outage.
    let outage = async {
        if !harsh && rand::random() {
            pause(0..3_000).await;
            world.eager_until.set(elapsed() + EAGER_FOR);
            Fault::outage().strike(&world).await;
        }
    };
    tokio::join!(join_all(series), outage);
    pause(0..500).await;
    world.is_over.set(true);
    world.programs.close();
    let ending = async {
        world.programs.wait().await;
        for (mount, _) in world.mounts.take() {
            // It may have yet to begin a new session.
            for _ in 0..STORE_TRIES {
                if mount.is_dead.get() || mount.fs.flush_all().await.is_empty() {
                    break;
                }
                pause(500..1_500).await;
            }
        }
        let last = Program::new(
            "last".to_owned(),
            world.mount(None).await,
            Rc::clone(&world.seen),
        );
        last.read_everything().await
    };
    match timeout(STUCK_AFTER, ending).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => invariants::broken(
            "liveness",
            format!("a new mount can't read everything: {error:?}"),
        ),
        Err(_) => invariants::broken("liveness", "a program is stuck, though nothing is broken"),
    }
    invariants::histories::check(&world.seen);
}

/// Runs a schedule; returns the promises that were broken. Once in a process.
pub(crate) fn run(
    seed: u64,
    trace: bool,
    play: impl AsyncFnOnce() + Send + 'static,
) -> anyhow::Result<Vec<String>> {
    logs::init(trace);
    std::panic::set_hook(Box::new(|panic| {
        invariants::broken("panic", panic.to_string().replace('\n', " "))
    }));
    in_empty_folder(|| simulate(seed, play))??;
    Ok(invariants::found())
}
