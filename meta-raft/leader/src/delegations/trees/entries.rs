//! Searches a large directory for the entries of delegated files, one page at a time.

use std::collections::HashMap;

use heliofs_proto::ids::{Ino, VolumeId};
use meta_core::records::{CookieRecord, Record};
use meta_core::{Corruption, View, keys, query};
use parking_lot::Mutex;

use super::{Delegation, NEWEST_MAX, found};

/// Beyond this many bookmarks, those of earlier searches are dropped.
const BOOKMARKS_MAX: usize = 16_384;

/// For a session, a file and a directory, the cookie below which the search continues. A search
/// that was cancelled thus resumes, and one that has ended reads at most one page again.
#[derive(Debug, Default)]
pub(crate) struct Bookmarks(Mutex<HashMap<[u64; 3], u64>>);

impl Bookmarks {
    /// Reads the next page of `parent`, and drops the `files` whose only name is there. Returns
    /// whether another page is needed.
    pub(super) fn search(
        &self,
        view: &impl View,
        volume: VolumeId,
        parent: u64,
        files: &mut Vec<Delegation>,
    ) -> Result<bool, Corruption> {
        let id = |file: &Delegation| [file.session, file.ino, parent];
        let marks: Vec<u64> = {
            let known = self.0.lock();
            let marks = files.iter().map(|it| known.get(&id(it)).copied());
            marks.map(|it| it.unwrap_or(u64::MAX)).collect()
        };
        let Some(below) = marks.iter().copied().max().filter(|it| *it > 0) else {
            return Ok(false);
        };
        let [from, to] = [0, below].map(|it| keys::cookie(volume, Ino(parent), it));
        let (mut cookies, mut reached) = (HashMap::new(), 0);
        for (key, value) in view.scan_back(&from, &to, NEWEST_MAX)? {
            reached = keys::number(&key, 1).unwrap_or_default();
            cookies.insert(CookieRecord::decode(&key, &value)?.ino.0, reached);
        }
        let mut moved = Vec::new();
        for (file, mark) in std::mem::take(files).into_iter().zip(marks) {
            if let Some(cookie) = cookies.get(&file.ino)
                && found(query::get_attr(view, volume, Ino(file.ino)))?
                    .is_some_and(|it| it.nlink == 1)
            {
                moved.push((id(&file), cookie + 1));
            } else {
                moved.push((id(&file), mark.min(reached)));
                files.push(file);
            }
        }
        self.0.lock().extend(moved);
        Ok(!files.is_empty())
    }

    /// Called once before a search, so that two searches cannot keep restarting each other.
    pub(super) fn make_room(&self) {
        let mut known = self.0.lock();
        if known.len() > BOOKMARKS_MAX {
            *known = HashMap::new();
        }
    }
}
