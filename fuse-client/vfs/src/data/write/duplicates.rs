//! Drops a crashed worker's copies of data that its queued commits have stored. A second commit
//! would conflict with what other clients have done to the file since the first.

use std::sync::Arc;

use heliofs_proto::v1;

use crate::data::Data;
use crate::staging::record::Header;
use crate::staging::{StagedRecord, Staging};

impl Data {
    /// A batch has applied a commit that the crashed worker had queued.
    pub(super) fn inherited_commit_applied(&self, commit: &v1::FileCommit) {
        let staging = self.storage.staging.as_ref();
        if staging.is_some_and(|it| it.bytes() > 0) {
            // The closed data may have to cover an outdated record, so the records are read first.
            let closed = &self.cx.coherence.inodes.closed;
            closed.committed.lock().insert(commit.ino, commit.clone());
        } else {
            self.drop_closed_duplicate(commit);
        }
    }

    /// Removes a file's staged `records` if they only repeat its commit. Returns whether they do.
    pub(super) async fn drop_staged_duplicate(
        &self,
        staging: &Arc<Staging>,
        records: &[(Header, Arc<StagedRecord>)],
    ) -> bool {
        // The data of one commit fits into one record.
        let [(header, record)] = records else {
            return false;
        };
        let closed = &self.cx.coherence.inodes.closed;
        let Some(commit) = closed.committed.lock().get(&header.ino).cloned() else {
            return false;
        };
        let length: u64 = header.ranges.iter().map(|(_, length)| length).sum();
        if length != commit.extents.iter().map(|it| it.length).sum::<u64>() {
            return false;
        }
        let (store, file) = (self.storage.store(), Arc::clone(record));
        let loaded = staging.on_disk(move |it| it.load(&store, &file, 0, length as usize));
        // The flush reports a record that cannot be read.
        let Ok(Ok(bytes)) = loaded.await else {
            return false;
        };
        let offsets = header
            .ranges
            .iter()
            .flat_map(|&(at, length)| at..at + length);
        let is_duplicate = self.repeats(&commit, header.mtime, offsets.zip(bytes.iter().copied()));
        if is_duplicate {
            staging.remove(std::slice::from_ref(record));
        }
        is_duplicate
    }

    /// Call it once the staged files are taken over, together with their closed data.
    pub(super) fn drop_closed_duplicates(&self) {
        let commits = std::mem::take(&mut *self.cx.coherence.inodes.closed.committed.lock());
        for commit in commits.values() {
            self.drop_closed_duplicate(commit);
        }
    }

    fn drop_closed_duplicate(&self, commit: &v1::FileCommit) {
        let mut inherited = self.cx.coherence.inodes.closed.inherited.lock();
        let Some(file) = inherited.get(&commit.ino).map(|it| &it.file) else {
            return;
        };
        let kept = file
            .parts
            .iter()
            .flat_map(|(offset, bytes)| (*offset..).zip(bytes.iter().copied()));
        if self.repeats(commit, file.facts.mtime, kept) {
            inherited.remove(&commit.ino);
        }
    }

    /// Whether a copy has the same bytes at the same offsets, and not the time of a later write.
    fn repeats(
        &self,
        commit: &v1::FileCommit,
        mtime: i64,
        copy: impl Iterator<Item = (u64, u8)>,
    ) -> bool {
        let store = self.store();
        let extents = commit
            .extents
            .iter()
            .map(|it| store.decrypt_inline(it.clone()));
        let extents = match extents.collect::<Result<Vec<_>, _>>() {
            Ok(extents) => extents,
            Err(error) => {
                tracing::warn!(ino = commit.ino, %error, "committing recovered data again");
                return false;
            }
        };
        let committed = extents
            .iter()
            .flat_map(|it| (it.offset..).zip(it.inline_bytes.iter().copied()));
        mtime <= commit.mtime && copy.eq(committed)
    }
}
