//! `heliofs mount-worker`: the process that serves a mount for its keeper. The first one mounts the
//! volume, and each later one takes it over.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use clap::Parser;
use fuse_client::Mounted;
use fuse_client::mount::channel::{Channel, is_connected};
use fuse_client::mount::handoff::{Crashed, KERNEL_CACHES_FOR, SharedState, Snapshot};
use fuse_client::mount::start::{Connected, Inherited};
use heliofs_sdk::ErrorKind;
use heliofs_sdk::internal::{Attached, Worker};
use meta_client::{Region, Session};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::{Options, announce, locate};
use crate::cli::{Cli, Command};
use crate::commands::version;
use crate::locate::connect::Target;
use crate::locate::control::{Control, Counts};
use crate::locate::mounts::{MountNote, NO_DEVICE};
use crate::service::executor::{runtime, service_threads};
use crate::service::log::{self, Role};
use crate::service::mount::finish;
use crate::service::mount::identity::{
    Identity, STATE_VERSION, STATE_VERSION_WITH_REQUESTS, Saved,
};
use crate::service::mount::link::{Descriptors, Link};
use crate::service::mount::messages::{
    DEVICE, HEAP, LOG, Message, Nothing, PROTOCOL_VERSION, READER, REQUESTS, Ready, STAGING_LOCK,
    Start,
};
use crate::service::mount::options::check_mount_point;
use crate::service::mount::upgrade::Upgrader;
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome, While};

/// The exit status of a panic, which the keeper treats as a crash.
const CRASHED: i32 = 101;

/// A worker that is starting.
struct Starting {
    link: Link,
    start: Start,
    stop: Stop,
    began: Instant,
}

/// A worker that serves.
struct Serving {
    mounted: Mounted,
    counts: Counts,
    note: MountNote,
    identity: Identity,
}

/// Runs a worker. `socket` is the number of the descriptor that leads to its keeper.
pub(crate) fn run(socket: i32) -> Outcome {
    prctl::set_pdeathsig(Signal::SIGKILL).while_("tie this process to its keeper")?;
    // After a crash, it may have been started as /proc/self/fd/N.
    prctl::set_name(c"heliofs").while_("name this process")?;
    crash_on_panic();
    let socket = fuse_client::descriptors::inherited(socket).while_("find the mount's keeper")?;
    runtime(service_threads())?.block_on(async {
        let mut link = Link::new(socket).while_("find the mount's keeper")?;
        let (Message::Start(start), _) = link
            .receive()
            .await
            .while_("hear from the mount's keeper")?
        else {
            return Err(Failure::usage("only `heliofs mount` starts this command"));
        };
        if nix::unistd::getppid().as_raw().cast_unsigned() != start.keeper_pid {
            return Err(Failure::new(
                "the mount's keeper is not the parent of this process",
            ));
        }
        let (stop, began) = (Stop::catch_without_hangup()?, Instant::now());
        Starting {
            link,
            start,
            stop,
            began,
        }
        .work()
        .await
    })
}

/// A panic of the main thread or of a thread that talks to the kernel would unmount or stall the
/// volume, which the keeper can still save. A panic of a task fails only its operation, which is
/// better than losing all unflushed data.
fn crash_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        let vital = ["main", "fuser", "heliofs-fuse", "heliofs-tell"];
        let is_vital = |name: &str| vital.iter().any(|it| name.starts_with(it));
        if std::thread::current().name().is_some_and(is_vital) {
            tracing::error!(%panic, "the mount's worker has panicked");
            std::process::exit(CRASHED);
        }
    }));
}

fn path(bytes: &[u8]) -> PathBuf {
    OsString::from_vec(bytes.to_vec()).into()
}

/// After an unmount, another mount may get the same place and device number. Neither this worker
/// nor a command may take one for the other.
fn disown_if_unmounted(identity: &mut Identity, device: &OwnedFd) {
    if !is_connected(device.as_fd()) {
        NO_DEVICE.clone_into(&mut identity.device);
    }
}

impl Starting {
    async fn work(mut self) -> Outcome {
        let is_first = self.start.identity.is_empty();
        let started = async {
            let (options, json) = self.options()?;
            let serving = match is_first {
                true => self.mount(&options).await?,
                false => self.succeed(&options).await?,
            };
            Outcome::Ok((options, json, serving))
        };
        let (options, json, serving) = match started.await {
            Ok(started) => started,
            Err(failure) if is_first => return Err(failure),
            Err(failure) => {
                let told = self
                    .link
                    .send(Message::Failed(failure.to_json().to_string()))
                    .await;
                told.while_("report a failure to the mount's keeper")?;
                // The keeper kills this process, and reports the failure.
                return std::future::pending().await;
            }
        };
        let Serving {
            mounted,
            counts,
            mut note,
            identity,
        } = serving;
        note.device = Some(identity.device.clone()).filter(|it| !it.is_empty());
        note.require_flags_of(&mounted.fs().session());
        let _noted = match is_first {
            true => Some(note.leave()?),
            // That is no reason to take the mount away from its programs.
            false => note
                .renew()
                .inspect_err(|failure| tracing::error!(%failure, "commands cannot find this mount"))
                .ok(),
        };
        let mut control = Control::listen(&note, counts);
        let requests = control.take_upgrades();
        let running = self
            .link
            .send(Message::Running(version::LONG.clone()))
            .await;
        running.while_("report to the mount's keeper")?;
        if is_first {
            announce(
                &mounted.fs().session().regions()[0].volume,
                mounted.fs(),
                &note,
                json,
            )?;
        }
        let upgrader = Upgrader::new(
            self.link,
            identity,
            self.start,
            options.settings().auto_upgrade,
        );
        tokio::select! {
            ended = finish(&mounted, &control, &mut self.stop) => ended.inspect_err(|failure| note.leave_end(failure)),
            never = upgrader.run(&mounted, requests) => match never {},
        }
    }

    /// The keeper's command line with the options of all upgrades. It starts the log, too.
    fn options(&self) -> Outcome<(Options, bool)> {
        if self.start.protocol_version > PROTOCOL_VERSION {
            return Err(
                Failure::new("this release is too old for the mount's keeper")
                    .hint("to go back to this release, unmount and mount again"),
            );
        }
        let arguments = self.start.arguments.iter().cloned().map(OsString::from_vec);
        let cli = Cli::try_parse_from(arguments)
            .map_err(|error| Failure::usage(error.to_string().trim_start_matches("error: ")))?;
        let Command::Mount(mut options) = cli.command else {
            return Err(Failure::usage("only `heliofs mount` starts this command"));
        };
        options.inherit_mode(&self.start.identity)?;
        options.take_options(&self.start.options)?;
        options.use_saved(self.start.identity.is_empty())?;
        match log::start(Role::Service, cli.verbose, options.log_file().as_deref()) {
            // Its disk may have failed, and the mount has data to save.
            Err(failure) if self.start.is_after_crash => {
                log::start(Role::Service, cli.verbose, None)?;
                tracing::error!(%failure, "continuing without the log file");
            }
            started => started?,
        }
        Ok((options, cli.json))
    }

    fn note(&self, options: &Options, mount_point: PathBuf) -> MountNote {
        MountNote {
            pid: self.start.keeper_pid,
            worker_pid: Some(std::process::id()),
            ..options.note(mount_point)
        }
    }

    async fn mount(&mut self, options: &Options) -> Outcome<Serving> {
        let targets = options.targets()?;
        let mut note = self.note(
            options,
            check_mount_point(options.mount_point(), options.from_fstab)?,
        );
        options.check_caches(&note.mount_point)?;
        log::name_volume(&targets[0].volume);
        let deadline = Instant::now() + options.settings().wait_for_cluster;
        let regions = locate(options, targets, &mut note, &mut self.stop).await?;
        let attached = self.attach_by(deadline, options, &regions, &note).await?;
        let session = attached.session.clone();
        let mounted = async {
            let shared = share_state(&attached)?;
            let mut identity = Identity::default();
            identity.version = STATE_VERSION;
            // If the cluster does not say so now, the session learns it with its first response.
            identity.epoch = epoch(&session).await.unwrap_or_default();
            let mut connected = options
                .serving
                .connect(&attached, &note, None, true)
                .await?;
            identity.device = connected.device().unwrap_or_default().to_owned();
            identity.flags = Some(options.serving.flags(&attached));
            self.ready(
                options,
                (&attached, &mut connected),
                None,
                (&note, &shared),
                &mut identity,
            )
            .await?;
            let (mounted, counts) = options.serving.begin(attached, connected, false).await?;
            Ok(Serving {
                mounted,
                counts,
                note,
                identity,
            })
        };
        let mounted: Outcome<Serving> = mounted.await;
        if mounted.is_err() {
            session.detach().await;
        }
        mounted
    }

    /// After a power cut, the bucket may return later than the cluster.
    async fn attach_by(
        &mut self,
        deadline: Instant,
        options: &Options,
        regions: &[Region],
        note: &MountNote,
    ) -> Outcome<Attached> {
        loop {
            let worker = Worker {
                pid: self.start.keeper_pid,
                ..Worker::default()
            };
            let attached = options
                .serving
                .attach(regions.to_vec(), note, worker, false);
            let failure = match attached.await {
                Err(it) if it.kind() == ErrorKind::Unavailable && Instant::now() < deadline => it,
                attached => return attached,
            };
            tracing::info!(%failure, "waiting for the volume");
            if timeout(super::LEADER_POLL, self.stop.wait()).await.is_ok() {
                return Err(failure);
            }
        }
    }

    /// Takes the mount over. As much as possible is done before the predecessor pauses.
    async fn succeed(&mut self, options: &Options) -> Outcome<Serving> {
        let mut identity = Identity::read(&self.start.identity)?;
        let note = MountNote {
            url: identity.url.clone(),
            ..self.note(options, path(&identity.mount_point))
        };
        let typed = match typed_targets(options, &identity, &note) {
            Err(_) if self.start.is_after_crash => Vec::new(),
            typed => typed?,
        };
        // The file may have a token that the mount has rejected, or one with fewer rights.
        let mut prepared = None;
        if self.start.is_after_crash && !identity.has_tokens_of(&typed) {
            tracing::warn!("the access token has changed; trying the one that was in use first");
            prepared = self.prepare(options, (&identity, &[]), &note).await.ok();
        }
        let (mut attached, epoch) = match prepared {
            Some(prepared) => prepared,
            None => self.prepare(options, (&identity, &typed), &note).await?,
        };
        let (Message::TakeOver(saved), mut descriptors) =
            self.ask(Message::Prepared(Nothing {}), &[]).await?
        else {
            return Err(Failure::new(
                "the mount's keeper did not hand the mount over",
            ));
        };
        let (shared, snapshot);
        (attached.session, snapshot) = if self.start.is_after_crash {
            let crashed;
            (crashed, shared) = inherit_state(&attached, &mut descriptors)?;
            self.recover(&attached.session, crashed, epoch == identity.epoch)
                .await?
        } else {
            shared = share_state(&attached)?;
            resume(&attached.session, &saved).await?
        };
        let device = descriptors
            .remove(DEVICE)
            .ok_or_else(|| Failure::new("the mount's keeper has no FUSE device"))?;
        disown_if_unmounted(&mut identity, &device);
        let inherited = Inherited {
            channel: Channel {
                device,
                reader: descriptors.remove(READER),
                init: identity.init.clone(),
                init_reply: identity.init_reply.clone(),
            },
            device: identity.device.clone(),
            snapshot: snapshot.clone(),
            staging_lock: descriptors.remove(STAGING_LOCK).map(File::from),
            generation: self.start.generation,
        };
        let mut connected = options
            .serving
            .connect(&attached, &note, Some(inherited), true)
            .await?;
        identity.epoch = epoch;
        self.ready(
            options,
            (&attached, &mut connected),
            descriptors.remove(REQUESTS).map(File::from),
            (&note, &shared),
            &mut identity,
        )
        .await?;
        // The keeper has this worker's log now. A failure must exit before a drop erases its records.
        let fs = connected.fs.clone();
        // A signal waits for this, so that the unmount flushes what was recovered.
        if let Err(error) = connected.recover().await {
            tracing::error!(%error, "cannot finish the recovery");
            std::process::exit(CRASHED);
        }
        attached.session.confirm_takeover();
        disown_if_unmounted(&mut identity, &connected.channel.device);
        if self.start.is_after_crash {
            tracing::warn!(
                broken_handles = snapshot.broken_count(),
                "recovered from a crash"
            );
            fs.hand_off().log_losses(&snapshot);
        }
        let (mounted, counts) = match options.serving.begin(attached, connected, true).await {
            Ok(begun) => begun,
            Err(failure) => {
                tracing::error!(%failure, "cannot serve the mount");
                std::process::exit(CRASHED);
            }
        };
        Ok(Serving {
            mounted,
            counts,
            note,
            identity,
        })
    }

    /// Opens the volume in a session of its own, which proves that the options work and then ends.
    /// Returns the volume's epoch, too.
    async fn prepare(
        &self,
        options: &Options,
        (identity, typed): (&Identity, &[Target]),
        note: &MountNote,
    ) -> Outcome<(Attached, u32)> {
        blockstore::cache::slots::inherit(identity.cache_slots.iter().map(|it| path(it)).collect());
        let regions = identity.regions(typed, &options.access.options()?)?;
        log::name_volume(&regions[0].volume);
        if let Some(address) = options
            .settings()
            .metrics
            .filter(|it| it.to_string() != identity.metrics)
        {
            check_metrics_address(address, &identity.metrics)?;
        }
        let worker = Worker {
            pid: self.start.keeper_pid,
            key: identity.key(),
            checks_buckets: !self.start.is_after_crash,
            buckets: identity.bucket_decisions(),
        };
        let has_writes = self.start.is_after_crash && identity.may_have_written();
        let mut attached = options
            .serving
            .attach(regions, note, worker, has_writes)
            .await?;
        let epoch = epoch(&attached.session).await;
        attached.session.detach().await;
        let (welcome, epoch) = (attached.session.welcome(), epoch?);
        identity.check_same_tree(&welcome)?;
        if !self.start.is_after_crash {
            identity.check_flags(&welcome)?;
        }
        if epoch < identity.epoch {
            let known = identity.epoch;
            return Err(Failure::new(format!(
                "the volume has reached epoch {known}, but the cluster that responds is in epoch {epoch}"
            )));
        }
        let asks_to_follow = (self.start.options.iter())
            .any(|list| list.split(',').any(|it| it == "follow-promotion"));
        let would_write = welcome.mirror && !attached.options.read_only;
        if identity.read_only && would_write && asks_to_follow && !self.start.is_after_crash {
            return Err(
                Failure::new("follow-promotion cannot make a read-only mount writable")
                    .hint("unmount and mount again"),
            );
        }
        attached.options.read_only = identity.read_only;
        attached.coherence.set_root(identity.root);
        Ok((attached, epoch))
    }

    /// Continues the crashed worker's session. If that has ended, it begins one with the open files.
    async fn recover(
        &self,
        template: &Session,
        crashed: Crashed,
        is_same_epoch: bool,
    ) -> Outcome<(Session, Snapshot)> {
        // The leader takes a hello as the client's word that it has nothing cached any more.
        tokio::time::sleep_until(self.began + KERNEL_CACHES_FOR).await;
        let resumed = crashed.resume(template, is_same_epoch, self.start.generation);
        let (session, snapshot) = resumed.await.while_("continue the mount's session")?;
        if let Some(session) = session {
            return Ok((session, snapshot));
        }
        tracing::error!(
            "the session ended before the mount had recovered; files that its locks may have protected fail until they are closed"
        );
        let session = template.renew_with_opens(&snapshot.opens()).await?;
        Ok((session, snapshot))
    }

    /// Gives the keeper what the next worker needs, and waits for its leave to serve.
    async fn ready(
        &mut self,
        options: &Options,
        (attached, connected): (&Attached, &mut Connected),
        unanswered: Option<File>,
        (note, shared): (&MountNote, &SharedState),
        identity: &mut Identity,
    ) -> Outcome {
        connected.fs.hand_off().complete_log();
        let requests = connected.record_requests(unanswered.as_ref(), self.start.is_after_crash);
        let requests = requests.while_("record requests for the next worker")?;
        let channel = &connected.channel;
        if requests.is_some() {
            identity.version = identity.version.max(STATE_VERSION_WITH_REQUESTS);
        }
        identity.mount_point = note.mount_point.as_os_str().as_bytes().to_vec();
        (identity.init, identity.init_reply) = (channel.init.clone(), channel.init_reply.clone());
        (identity.root, identity.read_only) =
            (attached.coherence.root(), attached.options.read_only);
        identity.url.clone_from(&note.url);
        identity.token_file = note
            .token_file
            .clone()
            .unwrap_or_default()
            .into_os_string()
            .into_vec();
        identity.metrics = options
            .settings()
            .metrics
            .map(|it| it.to_string())
            .unwrap_or_default();
        identity.set_key(attached.unlocked_key());
        identity.set_bucket_decisions(attached.bucket_decisions());
        identity.update(&attached.session);
        let ready = Ready {
            identity: identity.encode_to_vec().into(),
            mount_point: identity.mount_point.clone(),
            device: identity.device.clone(),
            can_resend: true,
        };
        let lock = connected
            .fs
            .hand_off()
            .staging_lock()
            .while_("pass on the staging directory")?;
        let mut named = vec![
            (DEVICE, channel.device.as_fd()),
            (LOG, shared.log.as_fd()),
            (HEAP, shared.heap.as_fd()),
        ];
        named.extend(requests.as_ref().map(|it| (REQUESTS, it.as_fd())));
        named.extend(channel.reader.as_ref().map(|it| (READER, it.as_fd())));
        named.extend(lock.as_ref().map(|it| (STAGING_LOCK, it.as_fd())));
        match self.ask(Message::Ready(ready), &named).await? {
            (Message::Go(_), _) => Ok(()),
            _ => Err(Failure::new(
                "the mount's keeper did not let this worker serve",
            )),
        }
    }

    async fn ask(
        &mut self,
        message: Message,
        named: &[(&str, std::os::fd::BorrowedFd<'_>)],
    ) -> Outcome<(Message, Descriptors)> {
        self.link
            .send_with(message, named)
            .await
            .while_("report to the mount's keeper")?;
        self.link
            .receive()
            .await
            .while_("hear from the mount's keeper")
    }
}

fn share_state(attached: &Attached) -> Outcome<SharedState> {
    let shared = attached.coherence.share_state();
    shared.while_("create the shared memory for the next worker")
}

fn inherit_state(
    attached: &Attached,
    descriptors: &mut Descriptors,
) -> Outcome<(Crashed, SharedState)> {
    let (Some(log), Some(heap)) = (descriptors.remove(LOG), descriptors.remove(HEAP)) else {
        return Err(Failure::new(
            "the mount's keeper has no log of the crashed worker",
        ));
    };
    let previous = SharedState {
        log: log.into(),
        heap: heap.into(),
    };
    let inherited = attached.coherence.inherit_state(previous);
    inherited.while_("find out what the crashed worker has left")
}

/// Resumes the session of the paused worker.
async fn resume(template: &Session, saved: &[u8]) -> Outcome<(Session, Snapshot)> {
    let saved = Saved::decode(saved)
        .map_err(|error| Failure::new(format!("cannot read the mount's state: {error}")))?;
    let opens = saved.snapshot.opens();
    let session = template
        .take_over(&saved.session, &opens)
        .await
        .map_err(|error| {
            Failure::new(format!("cannot take over the mount's session: {error}")).hint(
                "a read-only or directory token can only resume a session that it has started",
            )
        })?;
    Ok((session, saved.snapshot))
}

async fn epoch(session: &Session) -> Outcome<u32> {
    Ok(session.volume().await?.position.unwrap_or_default().epoch)
}

/// The clusters and tokens that the command line stands for now. Empty: the tokens in use stay.
fn typed_targets(options: &Options, identity: &Identity, note: &MountNote) -> Outcome<Vec<Target>> {
    let file = note.token_file.clone().unwrap_or_default();
    let is_same_file = file == path(&identity.token_file);
    // A pipe can be read only once.
    let is_pipe = std::fs::metadata(&file).is_ok_and(|it| !it.is_file());
    match is_same_file && is_pipe {
        true => Ok(Vec::new()),
        false => options.targets().or_else(|failure| {
            tracing::warn!(%failure, "cannot read the access token again");
            is_same_file.then(Vec::new).ok_or(failure)
        }),
    }
}

/// Rejects a new address for the metrics while the old worker can still carry on.
fn check_metrics_address(address: std::net::SocketAddr, previous: &str) -> Outcome {
    match std::net::TcpListener::bind(address) {
        // The old worker has the port on another address.
        Err(error)
            if error.kind() == std::io::ErrorKind::AddrInUse
                && previous.ends_with(&format!(":{}", address.port())) =>
        {
            Ok(())
        }
        bound => bound
            .map(drop)
            .while_(format_args!("listen for metrics at {address}")),
    }
}
