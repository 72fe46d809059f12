//! A mount's keeper, which replaces a worker that has crashed at one of its transitions.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use heliofs_vfs::handoff::{KERNEL_CACHES_FOR, Recovery, SharedState};
use nix::errno::Errno;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::disk::Folder;
use crate::mount::{Attached, Mount};
use crate::options::Options;
use crate::variant::Variant;

/// The number of the transition before which the worker crashes. A process runs one schedule.
pub(crate) static CRASH_AT: OnceLock<u64> = OnceLock::new();

/// The transitions of all workers so far.
static TRANSITIONS: AtomicU64 = AtomicU64::new(0);

/// Whether the schedule was long enough for [`CRASH_AT`].
pub(crate) fn has_crashed() -> bool {
    let transitions = TRANSITIONS.load(Ordering::Relaxed);
    CRASH_AT.get().is_some_and(|at| *at < transitions)
}

/// What a worker leaves behind. These are copies, since its tasks go on.
struct Remains {
    shared: SharedState,
    folder: Option<Folder>,
}

/// See the module.
pub(crate) struct Keeper {
    cluster: Arc<Cluster>,
    options: Options,
    generation: u64,
    pub(crate) worker: Mount,
    kill: Arc<dyn Fn() + Send + Sync>,
    remains: Arc<Mutex<Option<Remains>>>,
    /// It is cancelled when the current worker dies.
    died: CancellationToken,
}

impl Keeper {
    pub(crate) async fn start(
        cluster: &Arc<Cluster>,
        options: Options,
        folder: Option<Folder>,
    ) -> anyhow::Result<Self> {
        let attached = Attached::new(cluster, "kept".to_owned(), options).await?;
        let shared = attached.coherence.share_state()?;
        let (worker, staged) = attached.serve(cluster, folder, 0)?;
        worker.fs.resume(staged).await?;
        Ok(Self::keep(cluster, (options, 0), worker, shared))
    }

    fn keep(
        cluster: &Arc<Cluster>,
        (options, generation): (Options, u64),
        worker: Mount,
        shared: SharedState,
    ) -> Self {
        worker.fs.hand_off().complete_log();
        let (remains, died) = (Arc::<Mutex<_>>::default(), CancellationToken::new());
        let (link, bucket) = (worker.link.clone(), worker.bucket.clone());
        let (staging, left, dead) = (worker.staging.clone(), remains.clone(), died.clone());
        let kill = Arc::new(move || {
            link.set(false, false);
            link.reset();
            bucket.set_down(true);
            *left.lock() = Some(Remains {
                shared: copy_state(&shared).expect("there is memory"),
                folder: staging.as_deref().map(Folder::kept_from),
            });
            dead.cancel();
        });
        let (crash, dead) = (kill.clone(), died.clone());
        let observer = move || {
            if !dead.is_cancelled()
                && CRASH_AT.get() == Some(&TRANSITIONS.fetch_add(1, Ordering::Relaxed))
            {
                tracing::info!("the worker crashes");
                crash();
            }
        };
        worker
            .fs
            .coherence()
            .observe_transitions(Box::new(observer));
        Self {
            cluster: cluster.clone(),
            options,
            generation,
            worker,
            kill,
            remains,
            died,
        }
    }

    /// The result of a call, unless the worker dies before it has replied.
    pub(crate) async fn reply<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let result = self.died.run_until_cancelled(call).await;
        result.filter(|_| !self.died.is_cancelled())
    }

    /// Kills the worker unless it is dead, and returns when another one serves.
    pub(crate) async fn replace_worker(&mut self) -> anyhow::Result<()> {
        if !self.died.is_cancelled() {
            (self.kill)();
        }
        while self.died.is_cancelled() {
            self.worker.fs.stop();
            self.start_successor().await?;
        }
        Ok(())
    }

    /// A successor continues the session, and dies before the keeper has its log.
    async fn fail_to_start(&mut self, previous: &SharedState) -> anyhow::Result<()> {
        self.generation += 1;
        let attached = Attached::new(&self.cluster, "kept".to_owned(), self.options).await?;
        attached.session.detach().await;
        let (crashed, _) = attached.coherence.inherit_state(SharedState {
            log: previous.log.try_clone()?,
            heap: previous.heap.try_clone()?,
        })?;
        tokio::time::sleep(KERNEL_CACHES_FOR).await;
        let _resumed = crashed
            .resume(&attached.session, true, self.generation)
            .await?;
        attached.link.set(false, false);
        attached.link.reset();
        Ok(())
    }

    /// Takes the steps of `heliofs mount-worker`. The successor may crash too.
    async fn start_successor(&mut self) -> anyhow::Result<()> {
        let remains = self.remains.lock().take().expect("the worker has died");
        if rand::random_ratio(1, 3) {
            self.fail_to_start(&remains.shared).await?;
        }
        let (cluster, generation) = (self.cluster.clone(), self.generation + 1);
        let mut attached = Attached::new(&cluster, "kept".to_owned(), self.options).await?;
        attached.session.detach().await;
        let (crashed, shared) = attached.coherence.inherit_state(remains.shared)?;
        tokio::time::sleep(KERNEL_CACHES_FOR).await;
        let (session, snapshot) = crashed.resume(&attached.session, true, generation).await?;
        let session = session.ok_or_else(|| anyhow::anyhow!("the session has ended"))?;
        attached.session = session.clone();
        let recovery = Recovery::of(&snapshot, &session).expect("it follows a crash");
        let (worker, staged) = attached.serve(&cluster, remains.folder, 0)?;
        worker.fs.hand_off().restore(&snapshot, generation);
        *self = Self::keep(&cluster, (self.options, generation), worker, shared);
        if let Some(finished) = self.reply(recovery.finish(&self.worker.fs, staged)).await {
            finished?;
            session.confirm_takeover();
        }
        Ok(())
    }
}

fn copy_state(shared: &SharedState) -> io::Result<SharedState> {
    // The first page of the heap has only its magic number.
    let heap_bytes = if Variant::UnsharedBuffer.is_on() {
        4096
    } else {
        i64::MAX
    };
    Ok(SharedState {
        log: copy_sparse(&shared.log, i64::MAX)?,
        heap: copy_sparse(&shared.heap, heap_bytes)?,
    })
}

/// Copies the used pages that begin before `end`.
fn copy_sparse(from: &File, end: i64) -> io::Result<File> {
    let to = File::from(memfd_create("copy", MFdFlags::MFD_ALLOW_SEALING)?);
    to.set_len(from.metadata()?.len())?;
    let mut at = 0;
    loop {
        let start = match lseek(from, at, Whence::SeekData) {
            Ok(start) if start < end => start,
            Ok(_) | Err(Errno::ENXIO) => return Ok(to),
            Err(error) => return Err(error.into()),
        };
        at = lseek(from, start, Whence::SeekHole)?;
        let mut bytes = vec![0; (at - start) as usize];
        from.read_exact_at(&mut bytes, start.cast_unsigned())?;
        to.write_all_at(&bytes, start.cast_unsigned())?;
    }
}
