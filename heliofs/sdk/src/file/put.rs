//! Publishes a small file with one `Put` command. An unnamed file takes three or four.

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::PUT_NAMES_MAX;
use heliofs_proto::v1::{self, FileKind, FsError};
use heliofs_vfs::{Errno, FsResult};

use super::publish::{aim, send};
use super::replacement::destination;
use crate::driver::Context;
use crate::resolve::{Follow, check, resolve, retry_stale};

/// Such a file waits in memory outside the write buffer.
pub(super) const BYTES_MAX: usize = 256 << 10;

/// The only umask that the command can apply below feature version 17.
const UMASK: u32 = 0o022;

/// What the caller wants and knows.
#[derive(Clone, Copy)]
pub(crate) struct Intent {
    /// The file must not exist.
    pub(crate) exclusive: bool,
    /// The [`fallback_mode`](super::replacement::fallback_mode) of a file that existed a moment ago.
    /// An attempt to create it would waste a commit.
    pub(crate) former_mode: Option<u32>,
}

/// Why a file was certainly not published.
enum Declined {
    Failed(Errno),
    Rejected(FsError),
}

pub(super) fn is_available(cx: &Context) -> bool {
    let session = cx.fs.session();
    let welcome = session.welcome();
    let is_read_only = cx.is_read_only || welcome.read_only || welcome.mirror;
    let needed = if cx.umask == UMASK {
        Feature::ObjectUploads.version()
    } else {
        Feature::AtomicReplace.version()
    };
    !is_read_only && session.settings().core_level >= needed
}

/// Returns false if nothing has changed, and the caller has to use an unnamed file.
pub(super) async fn try_put(
    cx: &Context,
    path: &Bytes,
    data: &Bytes,
    intent: Intent,
) -> FsResult<bool> {
    check(path)?;
    if data.len() > BYTES_MAX || !is_available(cx) {
        return Ok(false);
    }
    let mut put = v1::Put {
        kind: FileKind::File as i32,
        umask: (cx.umask != UMASK).then_some(cx.umask),
        ..v1::Put::default()
    };
    let (mut inlined, mut placed) = (None, None);
    if data.len() as u64 <= cx.fs.inline_bytes_max() {
        put.extents.extend((!data.is_empty()).then(|| v1::Extent {
            length: data.len() as u64,
            inline_bytes: data.clone(),
            ..v1::Extent::default()
        }));
    } else if let Some(content) = cx.fs.inline_whole(data)? {
        put.extents = inlined.insert(content).extents();
    } else {
        let content = cx.fs.place(0, vec![data.clone()]).await?;
        let (segment, extent) = placed.insert(content).name();
        (put.segments, put.extents) = (vec![segment], vec![extent]);
    }
    // After an error here, the command may still take effect, so its object has to stay.
    let outcome = publish(cx, path, put, intent).await?;
    match (&outcome, inlined, placed) {
        (Ok(ino), Some(inlined), _) => inlined.committed(*ino),
        (Err(Declined::Rejected(FsError::NotSupported)), Some(inlined), _) => inlined.rejected(),
        (Err(_), _, Some(placed)) => placed.refused(),
        _ => {}
    }
    match outcome {
        Err(Declined::Failed(errno)) => Err(errno),
        outcome => Ok(outcome.is_ok()),
    }
}

async fn publish(
    cx: &Context,
    path: &Bytes,
    put: v1::Put,
    intent: Intent,
) -> FsResult<Result<u64, Declined>> {
    // The cluster resolves the path itself, and rejects one with a symbolic link.
    if let Some(names) = plain_names(path).filter(|_| intent.former_mode.is_none()) {
        let create = v1::Put {
            directory: Ino::ROOT.0,
            known_names: names.len() as u32 - 1,
            path: names,
            expected: Some(v1::Expected::default()),
            ..put.clone()
        };
        if let Ok(ino) = send(cx, create).await? {
            return Ok(Ok(ino));
        }
    }
    match resolved(cx, path, put, intent).await {
        Ok(put) => Ok(send(cx, put).await?.map_err(Declined::Rejected)),
        Err(errno) => Ok(Err(Declined::Failed(errno))),
    }
}

/// The components of a path that has no `.`, `..` or extra slash.
fn plain_names(path: &Bytes) -> Option<Vec<Bytes>> {
    let names = path
        .strip_prefix(b"/")
        .unwrap_or(path)
        .split(|it| *it == b'/');
    let names =
        names.map(|name| (!matches!(name, b"" | b"." | b"..")).then(|| path.slice_ref(name)));
    names
        .collect::<Option<Vec<_>>>()
        .filter(|it| it.len() <= PUT_NAMES_MAX)
}

/// Aims `put` at what `path` leads to now.
async fn resolved(cx: &Context, path: &Bytes, put: v1::Put, intent: Intent) -> FsResult<v1::Put> {
    let found = retry_stale(|| resolve(&cx.fs, path, Follow::Yes)).await?;
    let (directory, name) = destination(&found)?;
    if intent.exclusive && found.attr.is_some() {
        return Err(Errno::EXIST);
    }
    Ok(v1::Put {
        segments: put.segments,
        extents: put.extents,
        umask: put.umask,
        mode: intent.former_mode.unwrap_or(0),
        ..aim(directory, name, intent.exclusive)
    })
}
