//! Lists what can be restored from a backup.

use heliofs_proto::v1;
use heliofs_sdk::Result;
use serde::Serialize;

use super::origin::Found;
use super::{Mark, Origin, ReadOptions, Window};
use crate::progress::Progress;

/// What the files of a backup cover. [`verify`](super::verify::verify) checks that they are sound.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Listed {
    /// The volume's name.
    pub volume: String,
    /// The periods that can be restored, the oldest first. The last state holds until the next change.
    pub windows: Vec<Window>,
    /// The named moments, the oldest first.
    pub marks: Vec<Mark>,
    /// The size of the files.
    pub bytes: u64,
    /// The expired files and replaced catalogs in the backup's current bucket. They accumulate
    /// while that bucket rejects deletions.
    pub obsolete_files: u64,
}

/// Reads the names of the backup's files. This needs no key.
///
/// # Errors
///
/// Fails if there is no backup, or if its bucket or its catalog cannot be read.
pub async fn list(
    origin: &Origin,
    options: &ReadOptions,
    progress: &dyn Progress,
) -> Result<Listed> {
    let found = Found::locate(origin, options).await?;
    let parts = found.parts(progress).await?;
    let obsolete_files = parts[0].contents.obsolete_files();
    let (mut windows, mut marks, mut bytes) = (Vec::new(), Vec::new(), 0);
    for part in parts {
        let (mut covered, retention) = (part.contents.windows(), part.contents.retention());
        for end in covered
            .iter_mut()
            .flat_map(|it| [&mut it.first, &mut it.last])
        {
            end.time = retention.corrected_time(end.position, end.time);
        }
        let mut named = retention.marks.clone();
        for mark in &mut named {
            mark.time = retention.corrected_time(mark.at(), mark.time);
        }
        named.retain(|mark| covered.iter().any(|window| window.contains(mark.at())));
        marks.extend(named.iter().map(Mark::from));
        windows.extend((covered.iter()).map(|it| Window::from(&v1::BackupWindow::from(it))));
        bytes += part.contents.index.bytes();
    }
    windows.sort_by_key(|window| window.from);
    marks.sort_by_key(|mark| mark.time);
    marks.dedup_by(|one, other| one.name == other.name);
    Ok(Listed {
        volume: found.volume.name,
        windows,
        marks,
        bytes,
        obsolete_files,
    })
}
