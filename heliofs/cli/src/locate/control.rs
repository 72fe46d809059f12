//! What commands on this machine ask of a running mount: a socket beside the mount's note, one line of JSON each way.
//!
//! Mounts of earlier builds have none, and a process that hangs does not answer: whoever asks goes on without.

use std::convert::Infallible;
use std::fs::Permissions;
use std::io::{self, BufRead, BufReader, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use blockstore::store::warmup::{Action, Tier};
use fuse_client::Mounted;
use fuse_client::fs::warmup;
use futures::{FutureExt, StreamExt};
use heliofs_proto::ids::Ino;
use meta_client::Region;
use meta_client::url::MetaUrl;
use nix::sys::socket::{getsockopt, sockopt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::sync::mpsc;

use crate::locate::mounts::MountNote;
use crate::show::failure::{Failure, Outcome};

/// Longest question.
const QUESTION_BYTES_MAX: u64 = 4096;

/// How much later than its time an answer may come: files have to be named then.
const NAMED_WITHIN: Duration = Duration::from_secs(15);

/// How long an answer may take that needs nothing but the process.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// How much longer than its time an upgrade may take: the last attempt to pause, and the takeover.
const UPGRADED_WITHIN: Duration = Duration::from_secs(60);

/// The time of an upgrade is cut to this, so that it can be added to a clock.
const UPGRADE_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// The mount has its own deadlines, but a download limit can make a warm-up very slow.
const WARMED_WITHIN: Duration = Duration::from_secs(3600);

/// What is asked.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Store everything that was written so far, and try for so long. `in_bucket`: what is staged on disk does not count.
    /// `discards_rejected`: first give up the data of closed files that does not fit.
    Store {
        within_ms: u64,
        in_bucket: bool,
        #[serde(default)]
        discards_rejected: bool,
    },
    /// Once it is unmounted, the mount gives up what it can't store in this time.
    GiveUp { within_ms: u64 },
    /// What has the mount counted?
    Counts,
    /// Where in the volume is the mounted directory now?
    Root,
    /// Which inode of the volume is mounted? Unlike its path, that does not depend on a token.
    RootInode,
    /// In which cluster is its session? It may have discovered that one after a promotion.
    Region,
    /// Hand the mount to a new worker.
    Upgrade(UpgradeRequest),
    /// What has the mount lost, at or below this inode or anywhere? `clear` also forgets it.
    Losses { below: Option<u64>, clear: bool },
    /// Fill, check or empty a cache for a part of a file.
    Warmup {
        inode: u64,
        bytes: Range<u64>,
        action: Action,
        tier: Tier,
    },
    /// Have a part of a file copied into the replica bucket, or only check how much of it is.
    Replicate {
        inode: u64,
        bytes: Range<u64>,
        only_check: bool,
    },
    /// Does the mount know [`Question::Warmup`]? Any response means yes.
    CanWarmUp,
    /// Is the file system still mounted anywhere, in any namespace?
    IsMounted,
}

/// See [`warmup::Warmed`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Warmed {
    pub(crate) missing_bytes: u64,
    pub(crate) placement: u64,
    /// To [`Question::Replicate`]: some client copies what is missing.
    #[serde(default)]
    pub(crate) has_copier: bool,
}

/// A file or directory that has lost acknowledged changes, as `heliofs losses --json` shows it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub(crate) inode: u64,
    /// From the volume's root.
    pub(crate) path: Option<String>,
    pub(crate) reason: String,
    pub(crate) blocked: bool,
}

/// The arguments of `heliofs upgrade`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct UpgradeRequest {
    /// `None` is the installed program.
    pub(crate) program: Option<PathBuf>,
    pub(crate) options: Vec<String>,
    pub(crate) within_ms: u64,
}

/// The outcome of an upgrade.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Upgraded {
    pub(crate) worker_pid: u32,
    pub(crate) version: String,
    /// From the start of the last pause until the new worker ran.
    pub(crate) pause_ms: u64,
}

/// An upgrade that a command waits for.
pub(crate) struct PendingUpgrade {
    pub(crate) request: UpgradeRequest,
    stream: tokio::net::UnixStream,
}

impl PendingUpgrade {
    pub(crate) async fn respond(mut self, outcome: Outcome<Upgraded>) {
        let answer = Answer {
            failure: outcome.as_ref().err().map(Failure::to_json),
            upgraded: outcome.ok(),
            ..Answer::default()
        };
        if let Err(error) = answer.write(&mut self.stream).await {
            tracing::debug!(%error, "cannot report the outcome of an upgrade");
        }
    }
}

impl Question {
    /// What is not stored at this moment?
    pub(crate) const MISSING: Self = Self::Store {
        within_ms: 0,
        in_bucket: false,
        discards_rejected: false,
    };
}

/// The answer: what is not stored, by name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) missing: Vec<Missing>,
    /// To [`Question::Counts`]: all metrics, in Prometheus' text format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) counts: Option<String>,
    /// To [`Question::Root`], unless the directory has been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) root: Option<String>,
    /// To [`Question::RootInode`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) root_inode: Option<u64>,
    /// To [`Question::Region`]: a META-URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) region: Option<String>,
    /// To [`Question::Losses`], unless the cluster does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) losses: Option<Vec<Loss>>,
    /// To [`Question::Warmup`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warmed: Option<Result<Warmed, String>>,
    /// To [`Question::IsMounted`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) is_mounted: Option<bool>,
    /// To [`Question::Upgrade`]: one of these two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    upgraded: Option<Upgraded>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failure: Option<serde_json::Value>,
}

impl Answer {
    pub(crate) fn into_upgraded(self) -> Outcome<Upgraded> {
        let failure = self.failure.as_ref().and_then(Failure::from_json);
        self.upgraded
            .ok_or_else(|| failure.unwrap_or_else(|| Failure::new("the mount gave no reason")))
    }

    async fn write(&self, stream: &mut tokio::net::UnixStream) -> io::Result<()> {
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        stream.write_all(&line).await
    }
}

/// Says what a mount has counted, in Prometheus' text format.
pub(crate) type Counts = Box<dyn Fn() -> String + Send + Sync>;

/// A file that is not stored.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Missing {
    /// From the volume's root, or the inode's number.
    pub(crate) file: String,
    pub(crate) bytes: u64,
    /// What the last attempt to store it ended with, if it has ended.
    pub(crate) why: Option<String>,
}

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.file)
    }
}

/// Takes questions; as long as the mount lives.
pub(crate) struct Control {
    /// `None`: nobody can ask.
    listener: Option<UnixListener>,
    path: PathBuf,
    counts: Counts,
    /// Who performs upgrades, or why nobody does.
    upgrades: Result<mpsc::Sender<PendingUpgrade>, &'static str>,
}

impl Control {
    /// Only the user who mounted may ask.
    pub(crate) fn listen(note: &MountNote, counts: Counts) -> Self {
        let path = note.socket();
        // A rename replaces the socket of the previous worker without a gap.
        let part = path.with_extension("new");
        std::fs::remove_file(&part).ok();
        let listener = UnixListener::bind(&part).and_then(|listener| {
            std::fs::set_permissions(&part, Permissions::from_mode(0o600))?;
            std::fs::rename(&part, &path)?;
            Ok(listener)
        });
        if let Err(error) = &listener {
            tracing::warn!(path = %path.display(), %error, "`heliofs umount` cannot ask this mount to flush first");
        }
        Self {
            listener: listener.ok(),
            path,
            counts,
            upgrades: Err("it runs in one process with its metadata node, which would stop too"),
        }
    }

    /// Rejects upgrades with this reason.
    pub(crate) fn reject_upgrades(&mut self, why: &'static str) {
        self.upgrades = Err(why);
    }

    /// Passes upgrades on to the caller.
    pub(crate) fn take_upgrades(&mut self) -> mpsc::Receiver<PendingUpgrade> {
        let (sender, receiver) = mpsc::channel(1);
        self.upgrades = Ok(sender);
        receiver
    }

    /// An upgrade runs a program as the mount's user, so the socket's mode is not relied on alone.
    async fn upgrade(&self, pending: PendingUpgrade) -> io::Result<()> {
        let asker = pending.stream.peer_cred()?.uid();
        let why = match &self.upgrades {
            _ if asker != 0 && asker != nix::unistd::geteuid().as_raw() => {
                "only root and the user who mounted it may do that"
            }
            Ok(upgrades) => {
                return upgrades
                    .send(pending)
                    .await
                    .map_err(|_| io::ErrorKind::BrokenPipe.into());
            }
            Err(why) => why,
        };
        pending.respond(Err(Failure::new(why))).await;
        Ok(())
    }

    /// Answers for ever.
    pub(crate) async fn answer(&self, mounted: &Mounted) -> Infallible {
        if let Some(listener) = &self.listener {
            let questions = futures::stream::repeat(()).then(|()| listener.accept());
            let answered = questions.for_each_concurrent(None, async |accepted| {
                let answered = match accepted {
                    Ok((stream, _)) => answer(stream, mounted, self).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = answered {
                    tracing::debug!(%error, "cannot respond to a control request");
                }
            });
            answered.await;
        }
        std::future::pending().await
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "not removed");
        }
    }
}

async fn answer(
    mut stream: tokio::net::UnixStream,
    mounted: &Mounted,
    control: &Control,
) -> io::Result<()> {
    let mut line = String::new();
    let mut reader = tokio::io::BufReader::new((&mut stream).take(QUESTION_BYTES_MAX));
    reader.read_line(&mut line).await?;
    let (mut counted, mut root, mut root_inode) = (None, None, None);
    let (mut losses, mut warmed, mut is_mounted) = (None, None, None);
    let mut region = None;
    let missing = match serde_json::from_str(&line)? {
        Question::Store {
            within_ms,
            in_bucket,
            discards_rejected,
        } => {
            if discards_rejected {
                mounted.discard_rejected();
            }
            let within = Duration::from_millis(within_ms);
            mounted.store(within, in_bucket).await
        }
        Question::GiveUp { within_ms } => {
            mounted.give_up_in(Duration::from_millis(within_ms));
            Vec::new()
        }
        Question::Counts => {
            counted = Some((control.counts)());
            Vec::new()
        }
        Question::Root => {
            let (session, ino) = (mounted.fs().session(), mounted.fs().coherence().root());
            root = session.path_of(Ino(ino)).await.map_err(io::Error::other)?;
            Vec::new()
        }
        Question::RootInode => {
            let of_token = mounted.fs().session().welcome().directory;
            root_inode = Some(match Ino(mounted.fs().coherence().root()) {
                Ino::ROOT if of_token != 0 => of_token,
                ino => ino.0,
            });
            Vec::new()
        }
        Question::Losses { below, clear } => {
            match mounted.fs().losses().list(below, clear).await {
                Ok(listed) => {
                    let listed = listed.into_iter().map(|it| Loss {
                        inode: it.ino,
                        path: it.path,
                        reason: it.reason.to_owned(),
                        blocked: it.is_blocked,
                    });
                    losses = Some(listed.collect());
                }
                Err(error) => tracing::warn!(%error, "cannot list the losses below a directory"),
            }
            Vec::new()
        }
        Question::Warmup {
            inode,
            bytes,
            action,
            tier,
        } => {
            let applied = warmup::apply(mounted.fs(), inode, bytes, action, tier).await;
            warmed = Some(applied.map(|it| Warmed {
                missing_bytes: it.missing_bytes,
                placement: it.placement,
                has_copier: false,
            }));
            Vec::new()
        }
        Question::Replicate {
            inode,
            bytes,
            only_check,
        } => {
            let asked = warmup::replicate(mounted.fs(), inode, bytes, only_check).await;
            warmed = Some(asked.map(|it| Warmed {
                missing_bytes: it.missing_bytes,
                placement: 0,
                has_copier: it.has_copier,
            }));
            Vec::new()
        }
        Question::Region => {
            let Region { cluster, volume } = mounted.fs().session().region();
            let (peers, volume) = (cluster.peers(), Some(volume));
            region = Some(MetaUrl { peers, volume }.to_string());
            Vec::new()
        }
        Question::CanWarmUp => Vec::new(),
        Question::IsMounted => {
            is_mounted = Some(mounted.unmounted().now_or_never().is_none());
            Vec::new()
        }
        Question::Upgrade(mut request) => {
            request.within_ms = request.within_ms.min(UPGRADE_MS_MAX);
            return control.upgrade(PendingUpgrade { request, stream }).await;
        }
    };
    let missing = missing.into_iter().map(|file| Missing {
        file: file.to_string(),
        bytes: file.bytes,
        why: file.why.map(|why| why.to_string()),
    });
    let answer = Answer {
        missing: missing.collect(),
        counts: counted,
        region,
        root,
        root_inode,
        losses,
        warmed,
        is_mounted,
        ..Answer::default()
    };
    answer.write(&mut stream).await
}

/// How much root reads from the mount of another user.
const FOREIGN_ANSWER_BYTES_MAX: u64 = 1 << 20;

/// Asks the mount, and waits for its answer for as long as the question lets it take.
///
/// Errors: see [`takes_none`]; `WouldBlock` when it does not answer; any other.
pub(crate) fn ask(note: &MountNote, question: Question) -> io::Result<Answer> {
    let within = match &question {
        Question::Store { within_ms, .. } => Duration::from_millis(*within_ms) + NAMED_WITHIN,
        Question::Root | Question::RootInode | Question::Losses { .. } => NAMED_WITHIN,
        Question::Upgrade(request) => Duration::from_millis(request.within_ms) + UPGRADED_WITHIN,
        Question::Warmup { .. } | Question::Replicate { .. } | Question::CanWarmUp => WARMED_WITHIN,
        Question::GiveUp { .. } | Question::Counts | Question::IsMounted | Question::Region => {
            ANSWERED_WITHIN
        }
    };
    let mut stream = UnixStream::connect(note.socket())?;
    let mut bytes_max = u64::MAX;
    if note.is_of_other_user {
        // That user's socket could be a link to the mount of somebody else.
        let peer = getsockopt(&stream, sockopt::PeerCredentials)?.uid();
        if peer != std::fs::metadata(format!("/proc/{}", note.pid))?.uid() {
            return Err(io::Error::other("its socket belongs to another user"));
        }
        bytes_max = FOREIGN_ANSWER_BYTES_MAX;
    }
    stream.set_read_timeout(Some(within))?;
    let mut line = serde_json::to_vec(&question)?;
    line.push(b'\n');
    stream.write_all(&line)?;
    let mut line = String::new();
    BufReader::new(io::Read::take(stream, bytes_max)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Whether the mount takes no questions, by the error of [`ask`].
pub(crate) fn takes_none(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
    )
}

/// Whether the mount closed the connection without an answer, by the error of [`ask`]: it does not know the question.
pub(crate) fn is_no_answer(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
    )
}
