//! Starts a file system on a new or an inherited connection. It is not a stable API.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use blockstore::SegmentStore;
use futures::future::BoxFuture;
use heliofs_proto::task::SpawnBoxed;
use heliofs_vfs::coherence::Coherence;
use heliofs_vfs::fs::Fs;
use heliofs_vfs::handoff::{Recovery, Snapshot};
use heliofs_vfs::metrics::Metrics;
use heliofs_vfs::shutdown::Shutdown;
use heliofs_vfs::write::staging::Staging;
use meta_client::{ClientError, Session};
use tokio::sync::{oneshot, watch};

use super::channel::{Channel, is_connected};
use super::connection::Connection;
use super::ending::{self, Orders};
use super::guard::Guard;
use super::resend::Leftover;
use super::{Disconnected, MountError, Mounted, device, refused};
use crate::fuse::unanswered::Unanswered;
use crate::fuse::{Adapter, Gate};
use crate::options::MountOptions;

/// What a process takes over from the one that served the mount before it.
#[derive(Debug)]
pub struct Inherited {
    /// The connection to the kernel.
    pub channel: Channel,
    /// The major and minor number of the mounted file system.
    pub device: String,
    /// The open files. The session has their opens already.
    pub snapshot: Snapshot,
    /// The lock of the staging directory.
    pub staging_lock: Option<File>,
    /// How many processes were started for this mount before.
    pub generation: u64,
}

/// A file system that is connected to the kernel, but has not read a request yet.
pub struct Connected {
    /// The file system.
    pub fs: Arc<Fs>,
    /// The connection.
    pub channel: Channel,
    session: fuser::Session<Adapter>,
    gate: Arc<Gate>,
    mount_point: PathBuf,
    connection: Option<Connection>,
    is_inherited: bool,
    unanswered: Arc<Unanswered>,
    leftover: Option<Leftover>,
    /// What [`Connected::recover`] has yet to do, and the staged records for it.
    recovery: Option<(Recovery, Vec<PathBuf>)>,
    options: MountOptions,
}

/// Like [`super::mount`], without serving yet. With `inherited`, nothing is mounted.
pub fn connect<'a>(
    runtime: &'a tokio::runtime::Handle,
    (session, coherence, store): (Session, Arc<Coherence>, Arc<SegmentStore>),
    mount_point: &'a Path,
    options: MountOptions,
    mut inherited: Option<Inherited>,
) -> BoxFuture<'a, Result<Connected, MountError>> {
    Box::pin(async move {
        let mount_point = match &inherited {
            // A look at it would wait for this very process.
            Some(_) => mount_point.to_owned(),
            // It keeps covering the directory while the next steps take long or fail.
            None if super::is_dead(mount_point) => mount_point.to_owned(),
            None => super::inspect(mount_point, options.nonempty)?,
        };
        let metrics = Metrics::new(&options.volume, options.registry.as_ref())
            .map_err(|error| MountError::Metrics(error.to_string()))?;
        let lock = inherited.as_mut().and_then(|it| it.staging_lock.take());
        let staging = match (options.fs.staging.clone(), lock) {
            (Some(options), Some(lock)) => Staging::inherit(options, lock)?,
            // The previous worker has staged nothing, so a broken cache disk must not matter.
            (Some(options), None) if inherited.is_some() && !options.active => None,
            (Some(options), None) => Staging::open(options)?,
            (None, _) => None,
        };
        let (staging, found) = staging.unzip();
        let found = found.unwrap_or_default();
        let snapshot = inherited.as_ref().map(|it| &it.snapshot);
        let recovery = snapshot.and_then(|it| Recovery::of(it, &session));
        if inherited.is_some() {
            coherence.begin_takeover();
        }
        let fs_options = options.fs.clone();
        let fs = Fs::start(
            runtime, session, coherence, store, staging, fs_options, metrics,
        );
        if let Some(inherited) = &inherited {
            fs.hand_off()
                .restore(&inherited.snapshot, inherited.generation);
        }
        // Before anybody can look: what fsync confirmed is to be seen at once.
        let resumed = match recovery {
            Some(recovery) => Ok(Some((recovery, found))),
            None => fs.resume(found).await.map(|()| None),
        };
        resumed
            .map_err(|error| MountError::NotResumed(error.to_string()))
            .and_then(|left| Connected::new(fs.clone(), mount_point, options, inherited, left))
            .inspect_err(|_| stop(&fs))
    })
}

fn stop(fs: &Fs) {
    fs.stop();
    fs.coherence().close();
}

impl Connected {
    fn new(
        fs: Arc<Fs>,
        mut mount_point: PathBuf,
        options: MountOptions,
        inherited: Option<Inherited>,
        recovery: Option<(Recovery, Vec<PathBuf>)>,
    ) -> Result<Self, MountError> {
        let (config, gate) = (super::config(&options), Arc::<Gate>::default());
        let generation = inherited.as_ref().map_or(0, |it| it.generation);
        let adapter = Adapter::new(fs.clone(), gate.clone(), generation);
        let unanswered = adapter.unanswered.clone();
        let is_inherited = inherited.is_some();
        let (channel, session, connection) = match inherited {
            Some(Inherited {
                mut channel,
                device,
                ..
            }) => {
                let session = channel.session(adapter, &config);
                let session = session.map_err(|error| refused(&mount_point, "take over", error))?;
                let connection = Connection::of(&mount_point).filter(|it| it.device() == device);
                if let Some(connection) = &connection {
                    connection.lengthen_queue();
                }
                (channel, session, connection)
            }
            None => {
                mount_point = super::prepare(&mount_point, options.nonempty)?;
                let (channel, session) = device::connect(adapter, &mount_point, &config)
                    .map_err(|error| refused(&mount_point, "mount", error))?;
                super::set_kernel_read_ahead(&mount_point, options.kernel_read_ahead_kib);
                (channel, session, Connection::of(&mount_point))
            }
        };
        Ok(Self {
            fs,
            channel,
            session,
            gate,
            mount_point,
            connection,
            is_inherited,
            unanswered,
            leftover: None,
            recovery,
            options,
        })
    }

    /// The major and minor number of the mounted file system, if it is at its mount point.
    pub fn device(&self) -> Option<&str> {
        self.connection.as_ref().map(Connection::device)
    }

    /// Records unanswered requests for the next process, unless the kernel can resend them. Returns
    /// the file that the next process passes as `previous`.
    ///
    /// Errors: `previous` cannot be read, or no memory or file descriptor is left.
    pub fn record_requests(
        &mut self,
        previous: Option<&File>,
        is_after_crash: bool,
    ) -> io::Result<Option<File>> {
        if self.channel.can_resend() {
            return Ok(None);
        }
        let reader = self.session.as_fd().try_clone_to_owned()?;
        let (leftover, file) =
            Leftover::inherit(reader, previous, is_after_crash, &self.unanswered)?;
        self.leftover = Some(leftover);
        Ok(Some(file))
    }

    /// Commits a crashed worker's operations and takes over its data. Call it before
    /// [`Connected::serve`], once the next process would find this one's records.
    ///
    /// Errors: the cluster does not respond, or the session has ended.
    pub async fn recover(&mut self) -> Result<(), ClientError> {
        match self.recovery.take() {
            Some((recovery, staged)) => recovery.finish(&self.fs, staged).await,
            None => Ok(()),
        }
    }

    /// Begins to serve requests, first those that the previous process left unanswered.
    pub fn serve(self) -> Result<Mounted, MountError> {
        let Self {
            fs,
            channel,
            mount_point,
            options,
            ..
        } = self;
        let resent = match self.is_inherited {
            true => channel.resend(),
            false => Ok(()),
        };
        let (notifiers, disconnected) = resent
            .and_then(|()| run(&fs, self.session, &mount_point, &options, self.leftover))
            .map_err(|error| refused(&mount_point, "start serving", error))
            .inspect_err(|_| {
                stop(&fs);
                device::clear(&mount_point, !self.is_inherited);
            })?;
        let (sender, ended) = watch::channel(None);
        let (orders, shutdown) = (Orders::default(), Shutdown::new(fs.clone()));
        if self.is_inherited && !is_connected(channel.device.as_fd()) {
            shutdown.inherit();
        }
        let end = ending::finish(
            shutdown.clone(),
            disconnected,
            mount_point.clone(),
            notifiers,
            options.flush_marker.clone(),
            orders.clone(),
        );
        fs.runtime()
            .spawn_boxed(async move { sender.send_replace(Some(end.await)) });
        Ok(Mounted {
            fs,
            connection: self.connection,
            mount_point,
            orders,
            shutdown,
            ended,
            gate: self.gate,
            loops: super::threads(&options),
        })
    }
}

/// Starts the event loops. Returns the notifiers' threads, too.
fn run(
    fs: &Arc<Fs>,
    session: fuser::Session<Adapter>,
    mount_point: &Path,
    options: &MountOptions,
    leftover: Option<Leftover>,
) -> io::Result<(Vec<JoinHandle<()>>, Disconnected)> {
    let notifiers = fs
        .coherence()
        .start_notifiers(&session.notifier(), session.as_fd())?;
    fs.refresher().start(mount_point);
    let (sender, receiver) = oneshot::channel();
    let (place, guard) = (mount_point.to_owned(), options.guard.clone());
    let repetition = leftover.map_or(Ok(None), |it| it.prepare(session.as_fd()))?;
    // A thread of its own, since fuser's loop blocks; it ends when the kernel ends the connection.
    let thread = std::thread::Builder::new().name("heliofs-fuse".to_owned());
    thread.spawn(move || {
        let guard = guard.and_then(|program| Guard::start(&program, &place));
        let ended = session.run();
        drop(guard);
        // Nobody listens any more when the runtime is gone.
        let _ = sender.send(ended);
    })?;
    if let Some(repetition) = repetition {
        repetition.run(super::threads(options))?;
    }
    Ok((notifiers, receiver))
}
