//! A running worker's part in an upgrade: it has a successor prepared, pauses, and exits.

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fuse_client::Mounted;
use heliofs_sdk::internal::mount_options::split;
use nix::sys::stat::{major, minor};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use super::identity::{Identity, Saved};
use super::link::Link;
use super::messages::{Message, Nothing, Start, Upgrade};
use super::program::stamp;
use crate::locate::control::{PendingUpgrade, UpgradeRequest, Upgraded};
use crate::locate::known_nodes;
use crate::show::failure::{Failure, Outcome, While};

/// How often the identity and the installed program are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The time for an automatic upgrade, and until a failed one is tried again with the same file.
const AUTOMATIC_WITHIN: Duration = Duration::from_secs(60);
const AUTOMATIC_RETRY: Duration = Duration::from_secs(600);

/// The failure in a [`Message::Failed`].
pub(super) fn failure_of(json: &str) -> Failure {
    let value = serde_json::from_str(json).unwrap_or_default();
    Failure::from_json(&value).unwrap_or_else(|| Failure::new(json))
}

/// Decides when `--auto-upgrade` acts. Pure.
struct Watch {
    running: String,
    last_seen: String,
    tried: Option<(String, Instant)>,
}

impl Watch {
    /// Whether to upgrade to the file with this stamp. It has to stay the same for two looks, so
    /// that one that is still being copied is not run.
    fn is_due(&mut self, stamp: String, now: Instant) -> bool {
        let is_stable = std::mem::replace(&mut self.last_seen, stamp.clone()) == stamp;
        let has_failed = self
            .tried
            .as_ref()
            .is_some_and(|(tried, at)| *tried == stamp && now < *at + AUTOMATIC_RETRY);
        let is_due = is_stable && !has_failed && !stamp.is_empty() && stamp != self.running;
        if is_due {
            self.tried = Some((stamp, now));
        }
        is_due
    }
}

/// A worker's link to its keeper, once it serves.
pub(crate) struct Upgrader {
    link: Link,
    identity: Identity,
    program: PathBuf,
    watch: Option<Watch>,
}

impl Upgrader {
    pub(crate) fn new(link: Link, identity: Identity, start: Start, is_automatic: bool) -> Self {
        let watch = is_automatic.then(|| Watch {
            running: start.program_stamp,
            last_seen: String::new(),
            tried: None,
        });
        Self {
            link,
            identity,
            program: OsString::from_vec(start.program).into(),
            watch,
        }
    }

    /// Keeps the keeper informed and performs upgrades. After one that succeeds, the process exits.
    pub(crate) async fn run(
        mut self,
        mounted: &Mounted,
        mut requests: mpsc::Receiver<PendingUpgrade>,
    ) -> Infallible {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reconnect = next_reconnect(mounted);
        loop {
            let pending = tokio::select! {
                biased;
                () = mounted.unmounted() => break,
                Some(pending) = requests.recv() => Some(pending),
                _ = looks.tick() => None,
                // After a promotion, the next worker needs the new region to continue the session.
                () = reconnect => None,
            };
            reconnect = next_reconnect(mounted);
            self.report_identity(mounted).await;
            let asked = pending.as_ref().map(|it| it.request.clone());
            let Some(request) = asked.or_else(|| self.automatic_request()) else {
                continue;
            };
            let outcome = tokio::select! {
                outcome = self.upgrade(mounted, request) => outcome,
                never = reject(&mut requests, "another upgrade is in progress") => match never {},
            };
            match &outcome {
                Ok(Upgraded {
                    worker_pid,
                    version,
                    pause_ms,
                }) => tracing::info!(worker_pid, version, pause_ms, "a new worker has taken over"),
                Err(failure) => {
                    tracing::error!(%failure, "the upgrade has failed; this worker carries on")
                }
            }
            let is_replaced = outcome.is_ok();
            if let Some(pending) = pending {
                pending.respond(outcome).await;
            }
            if is_replaced {
                // No destructor may run: they would unmount, and remove the successor's files.
                std::process::exit(0);
            }
        }
        self.tell(Message::Unmounted(Nothing {})).await;
        reject(&mut requests, "it is being unmounted").await
    }

    fn automatic_request(&mut self) -> Option<UpgradeRequest> {
        let watch = self.watch.as_mut()?;
        let is_due = watch.is_due(stamp(&self.program), Instant::now());
        is_due.then(|| UpgradeRequest {
            program: None,
            options: Vec::new(),
            within_ms: AUTOMATIC_WITHIN.as_millis() as u64,
        })
    }

    async fn report_identity(&mut self, mounted: &Mounted) {
        let before = self.identity.clone();
        self.identity.update(&mounted.fs().session());
        if self.identity != before {
            self.tell(Message::Identity(self.identity.encode_to_vec().into()))
                .await;
        }
    }

    /// This process dies with its keeper, so a failure needs no handling.
    async fn tell(&mut self, message: Message) {
        if let Err(error) = self.link.send(message).await {
            tracing::warn!(%error, "cannot reach the mount's keeper");
        }
    }

    /// After a success, the mount stays paused for good.
    async fn upgrade(&mut self, mounted: &Mounted, request: UpgradeRequest) -> Outcome<Upgraded> {
        let program = request.program.unwrap_or_else(|| self.program.clone());
        tracing::info!(program = %program.display(), "upgrading");
        let mut files = files_in(&request.options);
        files.push(program.clone());
        let device = self.identity.device.clone();
        // This process itself may have to answer, which the thread's name tells the keeper.
        let (sender, checked) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().name("heliofs-wake".to_owned());
        let check = move || sender.send(check_elsewhere(&files, &device)).ok();
        thread.spawn(check).map_err(Failure::new)?;
        checked.await.map_err(Failure::new)??;
        let deadline = Instant::now() + Duration::from_millis(request.within_ms);
        let uncached = mounted.stop_kernel_caching();
        known_nodes::save();
        let upgrade = Upgrade {
            program: program.into_os_string().into_vec(),
            options: request.options,
            within_ms: request.within_ms,
        };
        self.tell(Message::Upgrade(upgrade)).await;
        if let (Message::Failed(json), _) = self
            .link
            .receive()
            .await
            .while_("hear from the mount's keeper")?
        {
            return Err(failure_of(&json));
        }
        let (paused, session, snapshot) = match uncached.pause(deadline).await {
            Ok(saved) => saved,
            Err(error) => {
                self.tell(Message::Cancel(Nothing {})).await;
                return Err(Failure::new(error));
            }
        };
        self.tell(Message::HandOver(
            Saved { session, snapshot }.encode_to_vec().into(),
        ))
        .await;
        let replaced = match self.link.receive().await {
            Ok((Message::Failed(json), _)) => return Err(failure_of(&json)),
            Ok((Message::Replaced(replaced), _)) => replaced,
            // Without the keeper's word, another process may be serving the mount.
            _ => std::process::exit(0),
        };
        let pause_ms = paused.since.elapsed().as_millis() as u64;
        std::mem::forget(paused);
        Ok(Upgraded {
            worker_pid: replaced.worker_pid,
            version: replaced.version,
            pause_ms,
        })
    }
}

/// The paths that lists of options name.
fn files_in(lists: &[String]) -> Vec<PathBuf> {
    let items = lists.iter().flat_map(|list| split(list));
    items.flat_map(|item| item.paths()).collect()
}

/// A worker that needs a file on its own mount would wait for itself.
fn check_elsewhere(files: &[PathBuf], device: &str) -> Outcome {
    let is_on_mount = |path: &Path| {
        let found = std::fs::metadata(path).map(|it| it.dev());
        found.is_ok_and(|it| format!("{}:{}", major(it), minor(it)) == device)
    };
    match files.iter().find(|file| file.ancestors().any(is_on_mount)) {
        Some(file) => Err(
            Failure::new(format!("{} is on the mount itself", file.display()))
                .hint("use a path on another file system"),
        ),
        None => Ok(()),
    }
}

async fn reject(requests: &mut mpsc::Receiver<PendingUpgrade>, why: &str) -> Infallible {
    while let Some(pending) = requests.recv().await {
        pending.respond(Err(Failure::new(why))).await;
    }
    std::future::pending().await
}

/// Ends when the mount's current session has connected again, and never if it ends instead.
fn next_reconnect(mounted: &Mounted) -> impl Future<Output = ()> + use<> {
    let session = mounted.fs().session();
    let known = session.welcome();
    async move {
        session.welcome_outdated(&known).await;
        if std::sync::Arc::ptr_eq(&session.welcome(), &known) {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_program_is_run_once_it_is_complete_and_a_broken_one_only_rarely() {
        let mut watch = Watch {
            running: "old".to_owned(),
            last_seen: String::new(),
            tried: None,
        };
        let now = Instant::now();
        let seen = [
            "old", "old", "", "", "half", "new", "new", "new", "newer", "newer",
        ];
        let mut due = Vec::from(seen);
        due.retain(|stamp| watch.is_due((*stamp).to_owned(), now));
        assert_eq!(due, ["new", "newer"]);
        assert!(watch.is_due("newer".to_owned(), now + AUTOMATIC_RETRY));
    }
}
