//! The process that a user starts as `heliofs mount`. It holds the FUSE connection while workers serve
//! it, replaces them on request, and restarts them after a crash. See docs/design/handoff.md.
//!
//! The keeper is the parent, so that a mount keeps its process id for shells, service managers and
//! containers. It forwards signals and the exit status, and killing it kills the mount.

mod child;
mod giving_up;

use std::collections::VecDeque;
use std::ffi::OsString;
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuse_client::mount::channel::is_connected;
use fuse_client::mount::guard::Guard;
use heliofs_proto::text::span;
use nix::sys::signal::Signal;
use tokio::time::sleep;

use self::child::{Child, End, Event};
use super::link::Descriptors;
use super::messages::{
    DEVICE, Message, Nothing, PROTOCOL_VERSION, Ready, Replaced, Start, Upgrade,
};
use super::program::Program;
use crate::service::executor::runtime;
use crate::service::signals::Stop;
use crate::service::{background, service_manager};
use crate::show::failure::{Failure, Outcome, While};

/// How long programs wait after a crash for a worker that cannot start, for example without a leader.
const RECOVER_WITHIN: Duration = Duration::from_secs(120);

/// A mount that is told to stop still recovers, because only a worker can flush the closed data.
const RECOVER_FOR_STOP_WITHIN: Duration = Duration::from_secs(20);
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// How long a paused mount waits for its successor to resume the session.
const TAKE_OVER_WITHIN: Duration = Duration::from_secs(10);

/// What a worker is started with, besides the keeper's command line.
struct Release {
    program: Program,
    options: Vec<String>,
}

/// What outlives workers.
#[derive(Default)]
struct Kept {
    mount: Ready,
    descriptors: Descriptors,
}

/// The two ways in which a new worker fails to start.
enum Unstarted {
    Failed(Failure),
    Crashed(End),
}

impl From<Unstarted> for Failure {
    fn from(unstarted: Unstarted) -> Self {
        match unstarted {
            Unstarted::Failed(failure) => failure,
            Unstarted::Crashed(end) => Self::new(format!("the new worker has crashed ({end})")),
        }
    }
}

struct Keeper {
    label: OsString,
    release: Release,
    generation: u64,
    kept: Kept,
    guard: Option<Guard>,
    stop: Stop,
    /// The signal that ends the mount.
    stopping: Option<&'static str>,
    /// A worker has served, so programs may rely on the mount.
    has_run: bool,
    is_recovering: bool,
    /// After this time, a mount that is stopping starts no further worker.
    stop_by: Option<Instant>,
    crashes: VecDeque<Instant>,
    /// Why the connection was ended, while a last worker flushes.
    given_up: Option<Failure>,
    /// A worker that is prepared to take over, and what it runs.
    successor: Option<(Child, Release)>,
    /// A paused worker whose successor does not run yet, and what that one runs.
    predecessor: Option<(Child, Release)>,
}

/// Keeps a mount, and exits with the status of its last worker. `label` names the mount point.
///
/// Errors: no worker could start, or the mount was given up after a crash.
pub(crate) fn run(program: PathBuf, label: OsString) -> Outcome {
    let status = runtime(1)?.block_on(async {
        let mut keeper = Keeper {
            label,
            release: Release {
                program: Program::own(program),
                options: Vec::new(),
            },
            generation: 0,
            kept: Kept::default(),
            guard: None,
            stop: Stop::catch()?,
            stopping: None,
            has_run: false,
            is_recovering: false,
            stop_by: None,
            crashes: VecDeque::new(),
            given_up: None,
            successor: None,
            predecessor: None,
        };
        let kept = keeper.keep().await;
        kept.inspect_err(|failure| keeper.give_up(failure))
    })?;
    // The worker has reported its failure itself.
    std::process::exit(status.into())
}

impl Keeper {
    async fn keep(&mut self) -> Outcome<u8> {
        let mut worker = self.spawn(None, false).await?;
        loop {
            let event = tokio::select! {
                event = worker.next() => Some(event),
                signal = self.stop.wait() => {
                    self.begin_stopping(signal);
                    None
                }
            };
            match event {
                Some(Event::Said(Message::Ready(ready), descriptors)) => {
                    self.mounted(ready, descriptors)?;
                    tell(&mut worker, Message::Go(Nothing {})).await;
                }
                Some(Event::Said(Message::Running(version), _)) => {
                    if !std::mem::replace(&mut self.has_run, true) && !background::is_child() {
                        service_manager::tell(service_manager::READY);
                    }
                    self.running(&worker, version).await;
                }
                Some(Event::Said(message, _)) => self.respond(&mut worker, message).await,
                Some(Event::Ended(end)) => match (end.orderly(), self.stopping) {
                    (Some(status), _) => return self.outcome(status),
                    (None, _) if self.has_run => {
                        let recovered = self.recover(worker, end).await;
                        worker = recovered.map_err(|failure| self.name_losses(failure))?;
                    }
                    (None, Some(signal)) => {
                        let why = format!("interrupted by {signal} before the volume was mounted");
                        return Err(Failure::new(why));
                    }
                    (None, None) => return Err(Unstarted::Crashed(end).into()),
                },
                None => {}
            }
            if self.stopping.is_some() {
                worker.signal(Signal::SIGTERM);
            }
        }
    }

    fn begin_stopping(&mut self, signal: &'static str) {
        self.stopping = Some(signal);
        self.stop_by
            .get_or_insert(Instant::now() + RECOVER_FOR_STOP_WITHIN);
    }

    /// The first worker has mounted the volume.
    fn mounted(&mut self, mount: Ready, descriptors: Descriptors) -> Outcome {
        self.kept = Kept { mount, descriptors };
        self.label = self.mount_point().into();
        self.guard = Guard::start(&self.release.program.executable(), &self.mount_point());
        match background::is_child() {
            true => background::detach(),
            false => Ok(()),
        }
    }

    /// The current worker serves. If it has replaced another one, the upgrade is complete.
    async fn running(&mut self, worker: &Child, version: String) {
        let Some((mut predecessor, release)) = self.predecessor.take() else {
            return;
        };
        self.release = release;
        self.release.program.pin(worker.pid);
        let worker_pid = worker.pid;
        tell(
            &mut predecessor,
            Message::Replaced(Replaced {
                worker_pid,
                version,
            }),
        )
        .await;
    }

    async fn respond(&mut self, worker: &mut Child, message: Message) {
        let failed = |failure: Failure| Message::Failed(failure.to_json().to_string());
        match message {
            Message::Identity(identity) => self.kept.mount.identity = identity,
            // Another mount may get the same place and device number, which the guard would abort.
            Message::Unmounted(_) => self.guard = None,
            Message::Upgrade(upgrade) => {
                let prepared = self.prepare_successor(worker, upgrade).await;
                tell(
                    worker,
                    prepared.map_or_else(failed, |()| Message::Prepared(Nothing {})),
                )
                .await;
            }
            Message::HandOver(saved) => {
                if let Err(failure) = self.hand_over(worker, saved).await {
                    tell(worker, failed(failure)).await;
                }
            }
            Message::Cancel(_) => self.dismiss_successor().await,
            _ => {}
        }
    }

    async fn prepare_successor(&mut self, worker: &mut Child, upgrade: Upgrade) -> Outcome {
        let mut options = self.release.options.clone();
        options.extend(upgrade.options);
        // Every reload brings the same list.
        options.dedup();
        let program = Program::at(OsString::from_vec(upgrade.program).into());
        let release = Release { program, options };
        let mut successor = self.spawn(Some(&release), false).await?;
        let within = Duration::from_millis(upgrade.within_ms);
        let prepared = tokio::select! {
            prepared = self.expect(&mut successor, within) => prepared.map_err(Failure::from),
            _ = worker.ended() => Err(Failure::new("the mount's worker has ended")),
        };
        self.successor = Some((successor, release));
        if prepared.is_err() {
            self.dismiss_successor().await;
        }
        prepared.map(drop)
    }

    /// Makes the successor the current worker. After an error the paused one can carry on.
    async fn hand_over(&mut self, worker: &mut Child, saved: Bytes) -> Outcome {
        let successor = self.successor.take();
        let (mut successor, release) =
            successor.ok_or_else(|| Failure::new("no new worker was started"))?;
        self.take_over(&mut successor, saved, TAKE_OVER_WITHIN)
            .await?;
        self.predecessor = Some((std::mem::replace(worker, successor), release));
        Ok(())
    }

    async fn dismiss_successor(&mut self) {
        if let Some((mut successor, _)) = self.successor.take() {
            successor.kill().await;
        }
    }

    /// Gives the mount to a prepared worker. After an error that worker is dead.
    async fn take_over(
        &mut self,
        worker: &mut Child,
        saved: Bytes,
        within: Duration,
    ) -> Result<(), Unstarted> {
        let descriptors = self.kept.descriptors.iter();
        let named: Vec<_> = descriptors
            .map(|(name, it)| (name.as_str(), it.as_fd()))
            .collect();
        let sent = worker.link.send_with(Message::TakeOver(saved), &named);
        if !matches!(tokio::time::timeout(within, sent).await, Ok(Ok(()))) {
            return Err(Unstarted::Crashed(worker.kill().await));
        }
        let (Message::Ready(mount), descriptors) = self.expect(worker, within).await? else {
            return Err(Unstarted::Crashed(worker.kill().await));
        };
        self.kept = Kept { mount, descriptors };
        tell(worker, Message::Go(Nothing {})).await;
        Ok(())
    }

    /// The next message of a worker that is starting. After an error that worker is dead.
    async fn expect(
        &mut self,
        worker: &mut Child,
        within: Duration,
    ) -> Result<(Message, Descriptors), Unstarted> {
        let began = Instant::now();
        let failure = loop {
            let within = self
                .stop_by
                .map_or(within, |by| within.min(by.saturating_duration_since(began)));
            break tokio::select! {
                event = worker.next() => match event {
                    Event::Said(Message::Failed(json), _) => super::upgrade::failure_of(&json),
                    Event::Said(message, descriptors) => return Ok((message, descriptors)),
                    Event::Ended(end) if end.orderly().is_none() => return Err(Unstarted::Crashed(end)),
                    Event::Ended(end) => Failure::new(format!("the new program has ended at once ({end})"))
                        .hint("it must be a release of heliofs that has the command `upgrade`"),
                },
                signal = self.stop.wait() => {
                    self.begin_stopping(signal);
                    if self.is_recovering {
                        continue;
                    }
                    Failure::new(format!("the mount is stopping because of {signal}"))
                }
                () = sleep(within.saturating_sub(began.elapsed())) => {
                    Failure::new(format!("the new worker was not ready within {}", span(within)))
                }
            };
        };
        worker.kill().await;
        Err(Unstarted::Failed(failure))
    }

    /// Starts a worker of `release`, or of the current one.
    async fn spawn(&mut self, release: Option<&Release>, is_after_crash: bool) -> Outcome<Child> {
        let Release { program, options } = release.unwrap_or(&self.release);
        let start = Start {
            protocol_version: PROTOCOL_VERSION,
            keeper_pid: std::process::id(),
            generation: self.generation,
            arguments: std::env::args_os().map(OsString::into_vec).collect(),
            options: options.clone(),
            program: program.path.as_os_str().as_bytes().to_vec(),
            program_stamp: program.stamp.clone(),
            identity: self.kept.mount.identity.clone(),
            is_after_crash,
        };
        let worker = Child::spawn(&program.executable(), &self.label);
        let mut worker = worker.while_(format_args!("run {}", program.path.display()))?;
        self.generation += 1;
        tell(&mut worker, Message::Start(start)).await;
        Ok(worker)
    }

    /// Replaces a worker that has crashed. After an unmount, the new one only flushes and exits.
    async fn recover(&mut self, crashed: Child, end: End) -> Outcome<Child> {
        tracing::error!(pid = crashed.pid, %end, "the mount's worker has crashed");
        self.dismiss_successor().await;
        if let Some((mut predecessor, _)) = self.predecessor.take() {
            predecessor.kill().await;
        }
        self.count_crash(end)?;
        self.is_recovering = true;
        let deadline = Instant::now() + RECOVER_WITHIN;
        loop {
            if !self.is_connected() {
                // As for `Message::Unmounted`, which no worker may have sent.
                self.guard = None;
            }
            if self.stop_by.is_some_and(|by| Instant::now() >= by) {
                let why = format!(
                    "the mount's worker has crashed ({end}), and the mount was stopped before it had recovered"
                );
                return Err(Failure::new(why).hint(giving_up::SEE_LOG));
            }
            let failure = match self
                .restart(deadline.saturating_duration_since(Instant::now()))
                .await
            {
                Ok(worker) => {
                    self.is_recovering = false;
                    return Ok(worker);
                }
                Err(Unstarted::Crashed(end)) => {
                    self.count_crash(end)?;
                    Unstarted::Crashed(end).into()
                }
                Err(Unstarted::Failed(failure)) => failure,
            };
            if Instant::now() >= deadline {
                return Err(failure.context("recover from a crash of the mount's worker"));
            }
            tracing::warn!(%failure, "cannot restart the mount's worker yet");
            sleep(RESTART_PAUSE).await;
        }
    }

    async fn restart(&mut self, within: Duration) -> Result<Child, Unstarted> {
        let mut worker = self.spawn(None, true).await.map_err(Unstarted::Failed)?;
        self.expect(&mut worker, within).await?;
        self.take_over(&mut worker, Bytes::new(), RECOVER_WITHIN)
            .await?;
        Ok(worker)
    }

    fn is_connected(&self) -> bool {
        let device = self.kept.descriptors.get(DEVICE);
        device.is_some_and(|device| is_connected(device.as_fd()))
    }

    fn mount_point(&self) -> PathBuf {
        OsString::from_vec(self.kept.mount.mount_point.clone()).into()
    }
}

/// A worker that does not take a message has died, which is noticed separately.
async fn tell(worker: &mut Child, message: Message) {
    if let Err(error) = worker.link.send(message).await {
        tracing::debug!(pid = worker.pid, %error, "a worker did not take a message");
    }
}
