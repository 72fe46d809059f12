//! What commands on this machine ask of a running mount: a socket beside the mount's note, one line of JSON each way.
//!
//! Mounts of earlier builds have none, and a process that hangs does not answer: whoever asks goes on without.

use std::convert::Infallible;
use std::fs::Permissions;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use fuse_client::Mounted;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use crate::target::mounts::MountNote;

/// Longest question.
const QUESTION_BYTES_MAX: u64 = 4096;

/// How much later than its time an answer may come: files have to be named then.
const NAMED_WITHIN: Duration = Duration::from_secs(15);

/// How long an answer may take that needs nothing but the process.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// What is asked.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Store everything that was written so far, and try for so long. `in_bucket`: what is staged on disk does not count.
    Store { within_ms: u64, in_bucket: bool },
    /// Once it is unmounted, the mount gives up what it can't store in this time.
    GiveUp { within_ms: u64 },
    /// What has the mount counted?
    Counts,
}

impl Question {
    /// What is not stored at this moment?
    pub(crate) const MISSING: Self = Self::Store {
        within_ms: 0,
        in_bucket: false,
    };
}

/// The answer: what is not stored, by name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) missing: Vec<Missing>,
    /// To [`Question::Counts`]: all metrics, in Prometheus' text format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) counts: Option<String>,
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
}

impl Control {
    /// Only the user who mounted may ask.
    pub(crate) fn listen(note: &MountNote, counts: Counts) -> Self {
        let path = note.socket();
        let listener = UnixListener::bind(&path).and_then(|listener| {
            std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
            Ok(listener)
        });
        if let Err(error) = &listener {
            tracing::warn!(path = %path.display(), %error, "`heliofs umount` cannot ask this mount to flush first");
        }
        Self {
            listener: listener.ok(),
            path,
            counts,
        }
    }

    /// Answers for ever.
    pub(crate) async fn answer(&self, mounted: &Mounted) -> Infallible {
        if let Some(listener) = &self.listener {
            let questions = futures::stream::repeat(()).then(|()| listener.accept());
            let answered = questions.for_each_concurrent(None, async |accepted| {
                let answered = match accepted {
                    Ok((stream, _)) => answer(stream, mounted, &self.counts).await,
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
    counts: &Counts,
) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut line = String::new();
    let mut reader = tokio::io::BufReader::new(reader.take(QUESTION_BYTES_MAX));
    reader.read_line(&mut line).await?;
    let mut counted = None;
    let missing = match serde_json::from_str(&line)? {
        Question::Store {
            within_ms,
            in_bucket,
        } => {
            let within = Duration::from_millis(within_ms);
            mounted.store(within, in_bucket).await
        }
        Question::GiveUp { within_ms } => {
            mounted.give_up_in(Duration::from_millis(within_ms));
            Vec::new()
        }
        Question::Counts => {
            counted = Some(counts());
            Vec::new()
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
    };
    let mut line = serde_json::to_vec(&answer)?;
    line.push(b'\n');
    writer.write_all(&line).await
}

/// Asks the mount, and waits for its answer for as long as the question lets it take.
///
/// Errors: see [`takes_none`]; `WouldBlock` when it does not answer; any other.
pub(crate) fn ask(note: &MountNote, question: Question) -> io::Result<Answer> {
    let within = match question {
        Question::Store { within_ms, .. } => Duration::from_millis(within_ms) + NAMED_WITHIN,
        Question::GiveUp { .. } | Question::Counts => ANSWERED_WITHIN,
    };
    let mut stream = UnixStream::connect(note.socket())?;
    stream.set_read_timeout(Some(within))?;
    let mut line = serde_json::to_vec(&question)?;
    line.push(b'\n');
    stream.write_all(&line)?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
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
