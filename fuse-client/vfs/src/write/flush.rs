//! Flush: uploads what is left of files' buffered data and commits everything, in order.
//!
//! Upload first, commit after. Data leaves the buffer only when its commit was answered; when anything fails it stays, the
//! caller gets an error, and the next flush tries again. Files that are flushed together share
//! segments ([`super::pack`]) and commits.

mod changed;
mod overdue;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::limits::{COMMIT_EXTENTS_MAX, COMMIT_FILES_MAX};
use heliofs_proto::v1;
use meta_client::{ClientError, CommandRecorder};

use super::at_end::Attempts;
use super::conflict::Refused;
use super::upload::{Sealing, uploaded};
use crate::cache::meta_cache::Generation;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::batches::Upload;
use crate::file::buffer::pieces::{Frame, SentPiece};
use crate::file::buffer::shared::commits::CommitEntry;
use crate::file::buffer::stored::Stored;
use crate::file::buffer::tail::{End, Shift};
use crate::file::inode::{FileState, Inode};
use crate::file::unflushed::Sealed;
use crate::recovery::cause::Overtaken;
use crate::write::Data;

/// Times that a flush uploads again because its segment ids were closed.
const FENCED_MAX: usize = 3;

/// One file's share of a commit.
pub(crate) struct FilePart<'a> {
    pub(crate) inode: &'a Arc<Inode>,
    extents: Vec<v1::Extent>,
    pieces: Vec<(u64, Vec<SentPiece>)>,
    attempts: Attempts,
    /// An attempt has been sent with [only its changed sectors](changed).
    was_reduced: bool,
}

impl<'a> FilePart<'a> {
    fn shift(&mut self, shift: Shift) {
        for extent in &mut self.extents {
            extent.offset = shift.apply(extent.offset);
        }
        for piece in self.pieces.iter_mut().flat_map(|(_, pieces)| pieces) {
            piece.offset = shift.apply(piece.offset);
        }
    }

    /// A commit of this file alone, with its share of `segments`.
    fn alone(self, segments: &[v1::Segment]) -> Group<'a> {
        // Not those of the others: what a commit brings and nothing names is freed at once.
        let is_named = |id| self.extents.iter().any(|extent| extent.segment == id);
        Group {
            segments: segments
                .iter()
                .filter(|it| is_named(it.id))
                .copied()
                .collect(),
            files: vec![self],
            ..Group::default()
        }
    }
}

/// What one commit publishes.
#[derive(Default)]
pub(crate) struct Group<'a> {
    segments: Vec<v1::Segment>,
    pub(crate) files: Vec<FilePart<'a>>,
    pub(crate) extents: usize,
    pub(crate) inline_bytes: usize,
}

impl<'a> Group<'a> {
    fn has_room(&self, inode: &Inode, extents: usize, inline_bytes: usize) -> bool {
        let Some(last) = self.files.last() else {
            return true;
        };
        let joins = last.inode.ino == inode.ino;
        // A file that is rejected beside others that are accepted loses its uploads.
        let shares = |inode: &Inode| !inode.state().data.pieces().tail.is_contended;
        self.extents + extents <= COMMIT_EXTENTS_MAX
            && self.inline_bytes + inline_bytes <= COMMAND_BYTES_MAX
            && (joins || self.files.len() < COMMIT_FILES_MAX && shares(inode) && shares(last.inode))
    }

    pub(crate) fn add(
        &mut self,
        inode: &'a Arc<Inode>,
        number: u64,
        placed: &Placed,
        part: &[SentPiece],
        extents: Vec<v1::Extent>,
    ) {
        if let Placed::Segment(segment, _) = placed
            && !self.segments.iter().any(|known| known.id == segment.id())
        {
            self.segments.push(segment.name());
        }
        self.extents += extents.len();
        self.inline_bytes += placed.inline_bytes(part);
        match self.files.last_mut() {
            Some(file) if file.inode.ino == inode.ino => {
                file.extents.extend(extents);
                file.pieces.push((number, part.to_vec()));
            }
            _ => self.files.push(FilePart {
                inode,
                extents,
                pieces: vec![(number, part.to_vec())],
                attempts: Attempts::default(),
                was_reduced: false,
            }),
        }
    }
}

/// Where a batch's frames ended up.
pub(crate) enum Placed {
    /// For each frame its number and [`Frame::lead`].
    Segment(Arc<Stored>, Vec<(blockstore::FrameNumber, u32)>),
    Inline(Arc<Vec<Frame>>),
}

impl Placed {
    fn extent(&self, piece: &SentPiece) -> v1::Extent {
        let mut extent = v1::Extent {
            offset: piece.offset,
            length: piece.length,
            ..v1::Extent::default()
        };
        match self {
            Self::Segment(segment, frames) => {
                let (frame, lead) = frames[piece.sent.frame];
                extent.segment = segment.id();
                extent.frame = frame.0;
                extent.frame_offset = lead + piece.sent.frame_offset;
            }
            Self::Inline(frames) => extent.inline_bytes = piece.bytes(frames),
        }
        extent
    }

    fn inline_bytes(&self, part: &[SentPiece]) -> usize {
        match self {
            Self::Segment(..) => 0,
            Self::Inline(_) => part.iter().map(|piece| piece.length as usize).sum(),
        }
    }
}

/// One file's commit that has taken effect.
#[derive(Clone, Copy)]
pub(crate) struct Applied<'a> {
    pub(crate) extents: &'a [v1::Extent],
    /// The same bytes in the buffer, by batch.
    pub(crate) batches: &'a [(u64, Vec<SentPiece>)],
    /// The file's size and `data_seq` afterwards.
    pub(crate) attr: &'a v1::Attr,
    pub(crate) at: Position,
    /// See [`FileState::moved`].
    pub(crate) current: bool,
}

/// A file that is committed together with others, and what became of it.
struct Flushed<'a> {
    inode: &'a Arc<Inode>,
    sealed: Sealed,
    outcome: Result<(), Refused>,
}

impl<'a> Flushed<'a> {
    fn new(inode: &'a Arc<Inode>, sealed: Sealed) -> Self {
        Self {
            inode,
            sealed,
            outcome: Ok(()),
        }
    }
}

impl Data {
    /// Commits a file's data for a caller who waits, so small data goes inline.
    pub(crate) async fn flush(self: &Arc<Self>, inode: &Arc<Inode>) -> FsResult<()> {
        let nothing_left = {
            let state = inode.state();
            let done = state.data.health.lost().map_or(Ok(()), Err);
            state.data.is_empty().then_some(done)
        };
        if let Some(done) = nothing_left {
            // Perhaps others have just stored it.
            return done.and(self.storage.sync_removed(inode.ino).await);
        }
        let changing = inode.changing.lock().await;
        let flushed = self.flush_locked(inode).await;
        drop(changing);
        self.settle(inode);
        flushed
    }

    /// As [`Self::flush`] for several files, which share segments and commits. Outcomes in the order of `inodes`, in which
    /// nobody comes twice. It uploads what [`Self::seal_all_awaited`] has not sealed.
    pub(crate) async fn flush_many(self: &Arc<Self>, inodes: &[Arc<Inode>]) -> Vec<FsResult<()>> {
        // In the order of their numbers, as everybody takes several.
        let mut order: Vec<&Arc<Inode>> = inodes.iter().collect();
        order.sort_unstable_by_key(|inode| inode.ino);
        let mut changing = Vec::with_capacity(order.len());
        for inode in order {
            changing.push(inode.changing.lock().await);
        }
        let flushed = self.flush_all_locked(inodes, false).await;
        drop(changing);
        for inode in inodes {
            self.settle(inode);
        }
        flushed
    }

    /// As [`Self::flush`], for a caller that holds `changing`, and that calls [`Self::settle`] when it has let go.
    pub(crate) async fn flush_locked(self: &Arc<Self>, inode: &Arc<Inode>) -> FsResult<()> {
        let _waiting = self.join_crowd(inode).await;
        let flushed = self
            .flush_all_locked(std::slice::from_ref(inode), true)
            .await;
        flushed.into_iter().next().unwrap_or(Ok(()))
    }

    async fn flush_all_locked(
        self: &Arc<Self>,
        inodes: &[Arc<Inode>],
        may_inline: bool,
    ) -> Vec<FsResult<()>> {
        let mut outcomes: Vec<Option<FsResult<()>>> = vec![None; inodes.len()];
        for attempt in 0..FENCED_MAX {
            let (mut under_way, mut flushes) = (Vec::new(), Vec::new());
            for (place, inode) in inodes.iter().enumerate() {
                if outcomes[place].is_some() {
                    continue;
                }
                let mut state = inode.state();
                if let Some(lost) = state.data.health.lost() {
                    outcomes[place] = Some(Err(lost));
                    continue;
                }
                // The cluster may have rejected the first attempt for its limits on inline data.
                if may_inline && attempt == 0 {
                    self.seal_awaited(inode.ino, &mut state);
                }
                let sealing = if attempt == 0 {
                    Sealing::Packed
                } else {
                    Sealing::Unshared
                };
                self.seal(inode, &mut state, sealing);
                let flush = state.data.begin_flush();
                under_way.push(Flushed::new(inode, flush.sealed));
                flushes.push((place, flush));
            }
            if under_way.is_empty() {
                break;
            }
            self.uploader.pack();
            self.commit_sealed(&mut under_way).await;
            let (mut fenced, mut again) = (false, false);
            for ((place, flush), flushed) in flushes.into_iter().zip(under_way) {
                let mut state = flushed.inode.state();
                state.data.end_flush(flush, flushed.outcome.is_ok());
                self.storage.remove_loose_records(&mut state);
                match flushed.outcome {
                    Ok(()) => outcomes[place] = Some(Ok(())),
                    Err(Refused::Failed(error)) => {
                        self.cx.metrics.flush_failures.inc();
                        state.data.health.retry_soon(Instant::now());
                        outcomes[place] = Some(Err(error));
                    }
                    Err(Refused::Fenced) => fenced = true,
                    Err(Refused::Again) => again = true,
                }
            }
            if fenced {
                self.uploader.segment_ids.discard().await;
            } else if !again {
                break;
            }
        }
        let mut flushed = Vec::new();
        for (inode, outcome) in inodes.iter().zip(outcomes) {
            let outcome = outcome.unwrap_or_else(|| {
                self.cx.log_of(inode.ino, |path| {
                    tracing::error!(
                        path,
                        "a file is not stored because its commits were rejected repeatedly"
                    );
                });
                inode.state().data.health.fail(Errno::IO);
                Err(Errno::IO)
            });
            flushed.push(outcome.and(self.storage.sync_removed(inode.ino).await));
        }
        flushed
    }

    /// Commits one file's batches up to `last`. The caller holds `changing`.
    pub(super) async fn commit_up_to(&self, inode: &Arc<Inode>, last: u64) -> Result<(), Refused> {
        let mut one = [Flushed::new(inode, Sealed::up_to(last))];
        self.commit_sealed(&mut one).await;
        let [one] = one;
        if one.outcome.is_ok() {
            let mut state = inode.state();
            state.data.stored(one.sealed);
            self.storage.remove_loose_records(&mut state);
        }
        one.outcome
    }

    /// Waits for the files' commits in the queue. The data of a rejected one is still sealed, so
    /// this flush proposes it again and handles the verdict.
    async fn wait_for_queued(&self, files: &mut [Flushed<'_>]) {
        let mut inos = Vec::new();
        for file in files.iter() {
            if file.inode.state().data.closes().queued().is_some() {
                inos.push(file.inode.ino);
            }
        }
        if inos.is_empty() {
            return;
        }
        let settled = self.outbox.settled(&inos).await;
        for file in files.iter_mut().filter(|it| inos.contains(&it.inode.ino)) {
            let mut state = file.inode.state();
            if settled.is_ok() {
                state.data.take_queued();
            }
            file.outcome = state
                .data
                .health
                .lost()
                .map_or(settled, Err)
                .map_err(Refused::Failed);
        }
    }

    /// The extents that commit these pieces. The metadata nodes get inline data encrypted if the
    /// volume is.
    pub(crate) fn extents_of(
        &self,
        placed: &Placed,
        pieces: &[SentPiece],
    ) -> FsResult<Vec<v1::Extent>> {
        let extents = pieces.iter().map(|piece| placed.extent(piece));
        if matches!(placed, Placed::Segment(..)) || !self.inline.has_small_data() {
            return Ok(extents.collect());
        }
        let store = self.store();
        extents
            .map(|extent| store.encrypt_inline(extent).map_err(Errno::from))
            .collect()
    }

    /// Commits sealed batches, waiting for their uploads. The caller holds `changing` of every file.
    async fn commit_sealed(&self, files: &mut [Flushed<'_>]) {
        self.wait_for_queued(files).await;
        self.wait_for_overdue(files).await;
        let mut group = Group::default();
        // Files of `files` from here on have parts in `group`.
        let mut first = 0;
        for at in 0..files.len() {
            if files[at].outcome.is_err() {
                continue;
            }
            let inode = files[at].inode;
            if let Err(error) = self.storage.sync_removed(inode.ino).await {
                let mut state = inode.state();
                if state.data.is_empty() {
                    state.data.health.recover();
                } else {
                    state.data.health.fail(error);
                }
                files[at].outcome = Err(Refused::Failed(error));
                continue;
            }
            let sealed = inode.state().data.begin_commit(files[at].sealed);
            'batches: for (number, upload) in sealed {
                let placed = match placed(upload).await {
                    Ok(placed) => placed,
                    Err(error) => {
                        // What was uploaded before it is published all the same.
                        let mut state = inode.state();
                        state.data.take_back(number);
                        if !self.storage.goes_on_without_the_bucket(&state) {
                            state.data.health.fail(error);
                        }
                        files[at].outcome = Err(Refused::Failed(error));
                        break;
                    }
                };
                // None if the file lost its last name meanwhile; then nothing ever names its segment.
                let mut left = inode.state().data.batches().pieces(number);
                while let Some(part) = left.chunks(COMMIT_EXTENTS_MAX).next() {
                    let count = part.len();
                    if group.has_room(inode, count, placed.inline_bytes(part)) {
                        match self.extents_of(&placed, part) {
                            Ok(extents) => group.add(inode, number, &placed, part, extents),
                            Err(error) => {
                                let mut state = inode.state();
                                state.data.take_back(number);
                                state.data.health.fail(error);
                                files[at].outcome = Err(Refused::Failed(error));
                                break 'batches;
                            }
                        }
                        left.drain(..count);
                        continue;
                    }
                    self.publish(&mut group, &mut files[first..=at]).await;
                    first = at;
                    if files[at].outcome.is_err() {
                        break 'batches;
                    }
                    // That commit may have moved the file's appends.
                    left = inode.state().data.batches().pieces(number);
                }
            }
        }
        self.publish(&mut group, &mut files[first..]).await;
        for file in files.iter_mut().filter(|file| file.outcome.is_ok()) {
            let committed = self.commit_attributes(file.inode).await;
            file.outcome = committed.map_err(|error| self.refused(file.inode, None, &error));
        }
    }

    /// Commits a group and takes what it published out of the buffers. Files that were refused say so in `files`.
    async fn publish(&self, group: &mut Group<'_>, files: &mut [Flushed<'_>]) {
        let mut groups = VecDeque::from([std::mem::take(group)]);
        while let Some(group) = groups.pop_front() {
            groups.extend(self.propose(group, files).await);
        }
    }

    /// Proposes one commit. Returns the commits that must be tried for files that it has left out.
    async fn propose<'a>(&self, mut group: Group<'a>, files: &mut [Flushed<'_>]) -> Vec<Group<'a>> {
        if group.files.is_empty() {
            return Vec::new();
        }
        let inos: Vec<u64> = group.files.iter().map(|file| file.inode.ino).collect();
        let generation = self.cx.generation();
        let (mut is_reduced, mut sent) = (false, None);
        let build = |entry: &Arc<CommitEntry>| {
            sent = Some(entry.clone());
            let parts = group.files.iter_mut();
            let mut files: Vec<_> = parts.map(|file| self.file_commit(file, entry)).collect();
            if let ([part], [file]) = (&mut group.files[..], &mut files[..])
                && !part.was_reduced
                && let Some(content) = &part.inode.state().content
                && let Some(reduced) = changed::only_changed(file, content, &self.store())
            {
                (*file, part.was_reduced, is_reduced) = (reduced, true, true);
            }
            let segments = group.segments.clone();
            v1::Commit { files, segments }
        };
        let mut timed_out = None;
        let committed = self.outbox.commit(&inos, build, &mut timed_out).await;
        if let Some(reply) = &timed_out {
            overdue::remember(&group.files, reply);
        }
        if let Ok((reply, _)) = &committed {
            // Accepted data stays in doubt until it has left the buffer.
            for (at, part) in group.files.iter().enumerate() {
                if reply
                    .files
                    .get(at)
                    .is_none_or(|it| it.error() != FsError::None)
                {
                    part.inode.state().data.not_committed();
                }
            }
        }
        if let Ok((reply, _)) = &committed
            && reply.files.is_empty()
            && (group.files.len() > 1 || sent.is_some_and(|it| it.is_outdated()))
        {
            // Refused as a whole, say for lack of room or quota, or not sent again: one by one, what
            // can be committed is.
            let parts = group.files.into_iter();
            return parts.map(|part| part.alone(&group.segments)).collect();
        }
        let mut again = Vec::new();
        for (at, mut part) in group.files.into_iter().enumerate() {
            let inode = part.inode;
            let verdict = match &committed {
                Err(error) => Err(error.clone()),
                Ok((reply, position)) => match reply.files.get(at) {
                    Some(file) if file.error() == FsError::None => {
                        inode.state().quota_room = file.quota_room.unwrap_or(u64::MAX);
                        file.attr.map(|attr| (attr, *position)).ok_or_else(|| {
                            ClientError::Invalid(
                                "the reply to a commit lacks a file's attributes".to_owned(),
                            )
                        })
                    }
                    Some(file) => Err(ClientError::Verdict(file.error())),
                    None => Err(ClientError::Verdict(reply.error())),
                },
            };
            let refused = match verdict {
                Ok((attr, position)) => {
                    self.committed(&part, &attr, (position, generation));
                    continue;
                }
                Err(ClientError::Verdict(FsError::Changed)) if is_reduced => {
                    again.push(part.alone(&group.segments));
                    continue;
                }
                Err(ClientError::Verdict(FsError::Changed))
                    if part.attempts.condition().is_some() =>
                {
                    let Err(error) = part.attempts.rejected(&self.cx, inode).await else {
                        again.push(part.alone(&group.segments));
                        continue;
                    };
                    self.refused(inode, None, &error)
                }
                Err(ClientError::Verdict(FsError::Changed)) => self.overtaken(inode).await,
                Err(error) => {
                    let first = part.pieces.first().map(|(batch, _)| *batch);
                    let refused = self.refused(inode, first, &error);
                    if let ClientError::Verdict(FsError::NoSpace | FsError::QuotaExceeded) = error {
                        self.forget_refused(inode).await;
                    }
                    refused
                }
            };
            if let Some(file) = files.iter_mut().find(|file| file.inode.ino == inode.ino) {
                file.outcome = Err(refused);
            }
        }
        again
    }

    pub(crate) fn file_commit(
        &self,
        file: &mut FilePart<'_>,
        entry: &Arc<CommitEntry>,
    ) -> v1::FileCommit {
        let leased = self.cx.session().owes_write_lease(Ino(file.inode.ino));
        file.extents.sort_unstable_by_key(|extent| extent.offset);
        let inode = file.inode;
        let mut state = inode.state();
        let first = file.extents.first().map(|it| it.offset);
        state.data.pin_unless_at(first);
        if let Some(shift) = file.attempts.begin(&self.cx, inode.ino, &mut state, leased) {
            file.shift(shift);
        }
        let end = file.extents.last().map_or(0, |it| it.offset + it.length);
        let at_end = file.attempts.condition();
        state.data.sending(entry, &file.pieces, end);
        let base = state.data.condition(leased).filter(|_| at_end.is_none());
        v1::FileCommit {
            ino: file.inode.ino,
            extents: file.extents.clone(),
            size_min: end,
            mtime: state.data.mtime_on_wire(),
            // Cleared at once when the write was made.
            kill_suidgid: false,
            base_seq: at_end.or(base.map(|base| base.data_seq)),
            known_seq: base.map(|base| base.known_seq),
            uid: state.data.writer(),
            reservation: self.reservations.reservation_of(&state),
            attributes: state.data.attributes(),
        }
    }

    /// A file's part of a commit took effect.
    pub(crate) fn committed(
        &self,
        part: &FilePart<'_>,
        attr: &v1::Attr,
        (at, generation): (Position, Generation),
    ) {
        let (inode, cache) = (part.inode, &self.cx.coherence.cache);
        // On an older volume, a small file's appends stay inline even if they have moved far.
        if self.inline.has_small_data() {
            self.mover.committed(inode.ino, &part.extents);
        }
        let mut state = inode.state();
        let current = generation == cache.generation();
        let applied = Applied {
            extents: &part.extents,
            batches: &part.pieces,
            attr,
            at,
            current,
        };
        let before = self.leave_buffer(inode, &mut state, applied);
        drop(state);
        cache.pages_moved(inode.ino, before.unwrap_or(u64::MAX), attr.data_seq);
    }

    /// Turns committed data into known content. Returns what identified the content before.
    pub(crate) fn leave_buffer(
        &self,
        inode: &Inode,
        state: &mut FileState,
        applied: Applied<'_>,
    ) -> Option<u64> {
        let Applied {
            extents,
            batches,
            attr,
            at,
            current,
        } = applied;
        let before = state.moved(attr, at, current, |content| {
            for extent in extents {
                content.extents.overlay(extent);
            }
        });
        let (end, has_records) = (End::of(attr), inode.has_records(&state.data));
        state
            .data
            .committed(batches, end, self.cx.stamp(), has_records);
        self.storage.remove_loose_records(state);
        before
    }

    /// A commit of the batches from `first` on has failed.
    pub(crate) fn refused(
        &self,
        inode: &Inode,
        first: Option<u64>,
        error: &ClientError,
    ) -> Refused {
        let mut state = inode.state();
        match error {
            ClientError::Verdict(FsError::SegmentFenced) => {
                if let Some(first) = first {
                    state.data.take_back(first);
                }
                Refused::Fenced
            }
            // There is too much inline data, so the next attempt uploads the data.
            ClientError::Verdict(FsError::NotSupported) if let Some(first) = first => {
                state.data.take_back(first);
                self.mover.rejected(inode.ino);
                Refused::Again
            }
            ClientError::Verdict(FsError::Stale | FsError::NotFound) => {
                // The inode is gone (its last name was removed elsewhere and nobody had it open any more).
                let why = if state.unlinked {
                    Overtaken::Gone
                } else {
                    Overtaken::Removed
                };
                drop(state);
                self.give_over(inode, why);
                Refused::Failed(Errno::STALE)
            }
            // What was uploaded stays: the same commit is proposed again by the next flush. When the session is over, the next
            // one decides (`Upkeep::adopt`).
            ClientError::SessionGone(_)
            | ClientError::Verdict(_)
            | ClientError::Unavailable { .. }
            | ClientError::Unknown { .. }
            | ClientError::Refused(_)
            | ClientError::Invalid(_) => {
                let errno = Errno::from(error.clone());
                let why = error.clone();
                self.cx.log_of(inode.ino, move |path| {
                    tracing::warn!(path, error = %why, "a file's data is uploaded, but its commit has not succeeded yet");
                });
                // A verdict (no space, say) is for programs to know; the rest passes.
                if matches!(error, ClientError::Verdict(_))
                    || !self.storage.goes_on_without_the_bucket(&state)
                {
                    state.data.health.fail(errno);
                }
                Refused::Failed(errno)
            }
        }
    }

    /// What the volume has no room for is kept until it has; unless nobody can ever read it, or it is more than memory takes.
    async fn forget_refused(&self, inode: &Inode) {
        let (errno, is_open) = {
            let state = inode.state();
            match state.data.health.failure() {
                Some(errno) if state.data.health.is_refused() => (errno, state.handles > 0),
                _ => return,
            }
        };
        if !is_open {
            // Its data alone may be what fills the volume, and it is not removed before this mount lets go.
            let asked = self.cx.session().get_attr(Ino(inode.ino)).await;
            if asked.is_ok_and(|(attr, _)| attr.nlink == 0) {
                return self.give_over(inode, Overtaken::Gone);
            }
        }
        // A write that waits for its commit takes its data back itself.
        if inode.state().is_writing_through {
            return;
        }
        let budget = &self.cx.coherence.budget;
        if self.drop_failed_write(inode) || !budget.keeps_too_much(1) {
            return;
        }
        // What is staged takes no memory, and a sync may have confirmed it: such files go last, and their records are put aside.
        inode.release_staged();
        let is_too_much = {
            let state = inode.state();
            // What a close has acknowledged is never dropped for others' excess. The backlog bounds it.
            !state.data.closes().is_held_back()
                && state.data.pieces().memory() > 0
                && (!state.data.staged().has_records() || budget.keeps_too_much(2))
        };
        if is_too_much {
            self.give_over(inode, Overtaken::Refused(errno));
        }
    }

    /// After a flush: an inode whose data is safe or lost is no longer dirty, and its closed handles are taken back at the
    /// server.
    pub(crate) fn settle(&self, inode: &Inode) {
        {
            let mut dirty = self.dirty.lock();
            let mut state = inode.state();
            if !state.data.settle() {
                return;
            }
            if dirty.get(&inode.ino).is_some_and(|known| inode.is(known)) {
                dirty.remove(inode.ino);
            }
            drop(dirty);
            self.storage.remove_loose_records(&mut state);
        }
        let owed = self.cx.coherence.inodes.settled(inode);
        let session = self.cx.session();
        for _ in 0..owed {
            session.release(Ino(inode.ino));
        }
        self.end_writing_if_done(inode);
    }

    /// Spares other hosts the wait for this mount, if it has a clean file open only for reading. A
    /// deferring mount can open the file for writing again without telling the leader.
    pub(crate) fn end_writing_if_done(&self, inode: &Inode) {
        // The lock keeps an open for writing from beginning in between.
        let state = inode.state();
        let only_reads = state.handles > 0 && state.writers == 0 && state.data.is_empty();
        if only_reads && self.outbox.deferral.is_none() {
            self.cx.session().end_writing(Ino(inode.ino));
        }
    }
}

async fn placed(upload: Upload) -> Result<Placed, Errno> {
    match upload {
        Upload::Inline(frames) => Ok(Placed::Inline(frames)),
        Upload::Segment(upload) => {
            let (segment, frames) = uploaded(upload).await?;
            Ok(Placed::Segment(segment, frames))
        }
    }
}
