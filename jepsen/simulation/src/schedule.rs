//! One seed: mounts, programs, faults, and a last look from a new mount when all is whole again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::invariants;
use crate::machine::{elapsed, pause, simulate};
use crate::mount::Mount;
use crate::programs::{Program, Seen, Work};

/// Programs end within this time once nothing is broken; dead mounts' sessions take 30 s of it.
const STUCK_AFTER: Duration = Duration::from_secs(120);

/// In the end each mount is asked this often to store what it holds back.
const STORE_TRIES: usize = 5;

/// Programs are quick for this long after a fault has begun or ended, since races lie there; else they take it easy, which is cheaper.
const EAGER_FOR: Duration = Duration::from_millis(600);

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
    pub(crate) fn any_mount(&self) -> (usize, Rc<Mount>) {
        let mounts = self.mounts.borrow();
        let slot = rand::random_range(0..mounts.len());
        (slot, Rc::clone(&mounts[slot].0))
    }

    /// A mount dies with its programs, and another one comes.
    pub(crate) async fn replace(self: &Rc<Self>, slot: usize, says_so: bool) {
        let (mount, died) = self.mounts.borrow()[slot].clone();
        mount.link.set(false, false);
        mount.bucket.set_down(true);
        if says_so {
            mount.link.reset();
        }
        died.cancel();
        mount.is_dead.set(true);
        mount.fs.stop();
        self.add_mount().await;
    }

    async fn mount(&self) -> Rc<Mount> {
        let host = format!("host-{}", self.mounts.borrow().len());
        Rc::new(
            Mount::start(&self.cluster, host)
                .await
                .expect("there is a leader in time"),
        )
    }

    async fn add_mount(self: &Rc<Self>) {
        let (mount, died) = (self.mount().await, CancellationToken::new());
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
            self.programs.spawn_local(
                died.clone()
                    .run_until_cancelled_owned(work.instrument(span)),
            );
        }
    }

    async fn fault(self: &Rc<Self>, harsh: bool) {
        pause(0..800).await;
        self.eager_until.set(elapsed() + EAGER_FOR);
        Fault::any(harsh).strike(self).await;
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
    ];
    let harsh = rand::random();
    let world = Rc::new(World {
        cluster: Cluster::start(),
        mounts: RefCell::default(),
        seen: Rc::new(Seen::new(harsh)),
        work: all
            .get(rand::random_range(0..8))
            .map_or(all.into(), |one| vec![*one]),
        programs: TaskTracker::new(),
        is_over: Cell::new(false),
        eager_until: Cell::new(2 * EAGER_FOR),
    });
    for _ in 0..rand::random_range(2..4) {
        world.add_mount().await;
    }
    // Harsh faults overlap.
    let series = (0..1 + usize::from(harsh)).map(|_| async {
        for _ in 0..rand::random_range(1..3) {
            world.fault(harsh).await;
        }
    });
    join_all(series).await;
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
            world.mount().await,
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
    if trace {
        let filter =
            "simulate=info,meta_leader=debug,meta_client=debug,fuse_client=debug,blockstore=debug";
        let time: fn(&mut tracing_subscriber::fmt::format::Writer<'_>) -> _ =
            |to| write!(to, "{:7.3}", elapsed().as_secs_f64());
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_timer(time)
            .with_ansi(false)
            .init();
    }
    std::panic::set_hook(Box::new(|panic| {
        invariants::broken("panic", panic.to_string().replace('\n', " "))
    }));
    simulate(seed, play)?;
    Ok(invariants::found())
}
