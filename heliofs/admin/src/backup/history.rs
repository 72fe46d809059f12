//! Tells when a path appeared and disappeared, and who did it. The log has only inode numbers, so
//! this replays it and watches the names that lead to the path.

mod runs;
mod watcher;

use std::path::Path;

use heliofs_proto::ids::VolumeId;
use heliofs_sdk::Result;
use heliofs_sdk::internal::VolumePath;
use serde::Serialize;

use self::watcher::Watcher;
use super::origin::{Found, catch_up};
use super::workspace::Workspace;
use super::{At, Origin, ReadOptions, failure};
use crate::progress::Progress;
use crate::volume::serialize;

/// What happened to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Change {
    /// It was created, or something was renamed to it.
    Created,
    /// It was deleted or moved to the trash, alone or with a directory above it.
    Removed,
    /// It or a directory above it got another name.
    Renamed,
    /// Another file or directory took its place.
    Replaced,
}

/// One change of a path. Times are nanoseconds since 1970.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Event {
    /// When it was committed.
    #[serde(serialize_with = "serialize::exact_time")]
    pub time: i64,
    /// What happened.
    pub change: Change,
    /// The user, as the client reported it. `None` means the cluster itself.
    pub uid: Option<u32>,
    /// The process or thread on the client.
    pub pid: Option<u32>,
    /// The client's host, if the leader knew it.
    pub host: Option<String>,
    /// Its mount point. A command has none.
    pub mount_point: Option<String>,
    /// The last moment at which what was there before is whole and can be restored. For a tree that
    /// was deleted file by file, this is before the first of those deletions.
    #[serde(serialize_with = "serialize::optional_exact_time")]
    pub restore_at: Option<i64>,
    #[serde(skip)]
    session: u64,
    #[serde(skip)]
    position: heliofs_proto::ids::Position,
}

/// The changes of `path`, which is relative to the volume's root, the oldest first. Writes to a file
/// are not listed.
///
/// # Errors
///
/// Fails if `path` contains `..`, if the backup cannot be read, or without the key of an encrypted
/// volume.
pub async fn history(
    origin: &Origin,
    path: &Path,
    options: &ReadOptions,
    progress: &dyn Progress,
) -> Result<Vec<Event>> {
    let path = VolumePath::parse(path)?;
    let found = Found::locate(origin, options).await?;
    let key = found.key(options)?;
    catch_up(origin, &found, &At::Latest).await?;
    let workspace = Workspace::create(options.scratch.as_deref())?;
    let parts = found.parts(progress).await?;
    let mut events = Vec::new();
    for part in parts {
        let reader = part.reader(key.clone(), &workspace);
        let retention = reader.contents.retention();
        for window in reader.contents.windows() {
            let first = retention.corrected_time(window.first.position, window.first.time);
            let watcher = Watcher::new(VolumeId(found.volume.id), &path);
            let watched = reader.observe(&window, watcher).await.map_err(failure)?;
            events.extend(watched.into_events().map(|mut event| {
                // No time names the state before a change that a wrong clock has stamped.
                event.time = retention.corrected_time(event.position, event.time);
                event.restore_at = (event.restore_at).filter(|at| (first..event.time).contains(at));
                event
            }));
        }
    }
    events.sort_by_key(|event| event.time);
    Ok(events)
}
