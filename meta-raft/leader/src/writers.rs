//! Which sessions may have unflushed writes of which files. Pure.
//!
//! A session is a writer of a file from its first open for writing until it releases the file or
//! says that it only reads it. A client does either only when all of its data is committed, so the
//! committed state of a file without writers is its whole state.

use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::v1::{FlushScope, FsError};

#[derive(Default)]
struct Writer {
    /// Why its last flush of each scope has failed.
    rejections: BTreeMap<FlushScope, FsError>,
    /// Its changes of the size or the modification time that wait for the other writers.
    blocked: u32,
}

/// The writers of one volume.
#[derive(Default)]
pub(crate) struct Writers {
    /// By inode and session.
    by_file: BTreeMap<(u64, u64), Writer>,
    /// The same keys, by session and inode.
    by_session: BTreeSet<(u64, u64)>,
    removals: u64,
    requests: u64,
}

impl Writers {
    /// Returns whether the session was not a writer of the file before.
    pub(crate) fn add(&mut self, session: u64, ino: u64) -> bool {
        self.by_file.entry((ino, session)).or_default();
        self.by_session.insert((session, ino))
    }

    pub(crate) fn remove(&mut self, session: u64, ino: u64) {
        if self.by_session.remove(&(session, ino)) {
            self.by_file.remove(&(ino, session));
            self.removals += 1;
        }
    }

    /// Keeps the session a writer of only those files for which `keep` is true.
    pub(crate) fn retain(&mut self, session: u64, keep: impl Fn(u64) -> bool) {
        let files = self.by_session.range((session, 0)..=(session, u64::MAX));
        let ended: Vec<u64> = files.map(|it| it.1).filter(|ino| !keep(*ino)).collect();
        for ino in ended {
            self.remove(session, ino);
        }
    }

    /// Rises whenever a writer ends. A view from before that may lack its last commit.
    pub(crate) fn removals(&self) -> u64 {
        self.removals
    }

    /// A number that no earlier flush request has had.
    pub(crate) fn next_request(&mut self) -> u64 {
        self.requests += 1;
        self.requests
    }

    /// Each written inode with its writer.
    pub(crate) fn all(&self) -> impl Iterator<Item = (u64, u64)> {
        self.by_file.keys().copied()
    }

    fn except(&self, session: u64, ino: u64) -> impl Iterator<Item = (u64, &Writer)> {
        let writers = self.by_file.range((ino, 0)..=(ino, u64::MAX));
        let writers = writers.map(|((_, writer), state)| (*writer, state));
        writers.filter(move |(writer, _)| *writer != session)
    }

    /// The writers of the file other than `session`.
    pub(crate) fn others(&self, session: u64, ino: u64) -> impl Iterator<Item = u64> {
        self.except(session, ino).map(|(writer, _)| writer)
    }

    /// Records the outcome of a writer's flush.
    pub(crate) fn flushed(
        &mut self,
        session: u64,
        (ino, scope): (u64, FlushScope),
        error: FsError,
    ) {
        if let Some(writer) = self.by_file.get_mut(&(ino, session)) {
            match error {
                FsError::None => writer.rejections.remove(&scope),
                error => writer.rejections.insert(scope, error),
            };
        }
    }

    /// Why a writer other than `session` cannot commit its data, if one has said so.
    pub(crate) fn rejection(
        &self,
        session: u64,
        (ino, scope): (u64, FlushScope),
    ) -> Option<FsError> {
        let mut writers = self.except(session, ino);
        writers.find_map(|(_, it)| it.rejections.get(&scope).copied())
    }

    /// Whether a session other than `session` writes any file.
    pub(crate) fn has_others(&self, session: u64) -> bool {
        let ends = [self.by_session.first(), self.by_session.last()];
        ends.into_iter().flatten().any(|it| it.0 != session)
    }

    /// Whether the writer cannot flush, because its own change of the file waits for the others.
    pub(crate) fn is_blocked(&self, session: u64, ino: u64) -> bool {
        let writer = self.by_file.get(&(ino, session));
        writer.is_some_and(|it| it.blocked > 0)
    }

    /// Such a wait for `file`, if there is one, begins (`change` is 1) or ends (-1).
    pub(crate) fn count_blocked(&mut self, session: u64, file: Option<u64>, change: i32) {
        if let Some(writer) = file.and_then(|ino| self.by_file.get_mut(&(ino, session))) {
            writer.blocked = writer.blocked.saturating_add_signed(change);
        }
    }
}
