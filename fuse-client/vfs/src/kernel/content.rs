//! Content: write, sync, fallocate, copy_file_range. Reads are in [`crate::read::gather`].

use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::FILE_BYTES_MAX;
use heliofs_proto::planted::Bug;
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use meta_client::Session;

use super::Kernel;
use super::write_space::Attempt;
use crate::cancel;
use crate::context::Changed;
use crate::errno::{Errno, FsResult};
use crate::file::handle::FileHandle;
use crate::file::inode::{Inode, Privileges};
use crate::file::unflushed::{Append, Write};
use crate::types::Caller;
use crate::write::at_end;
use crate::write::upload::Sealing;

/// How a write is meant.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteHow {
    /// File offset; of an append: where the kernel believes that the file ends.
    pub offset: u64,
    /// O_APPEND: at the end of the file, wherever that is by now.
    pub append: bool,
    /// Clear setuid and setgid, since the caller is not privileged.
    pub kill_suidgid: bool,
    /// Who writes; `None`: the kernel, on behalf of whoever has mapped the file.
    pub uid: Option<u32>,
}

/// What fallocate does to a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Allocation {
    /// The file's length stays.
    pub keep_size: bool,
    /// The range reads as zeros and takes no space.
    pub punch_hole: bool,
    /// The range reads as zeros.
    pub zero_range: bool,
}

impl Allocation {
    /// From fallocate's mode. `NOTSUP` for modes that move data or that nobody knows.
    pub fn from_mode(mode: i32) -> FsResult<Self> {
        const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE;
        const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
        if mode & !(KEEP | PUNCH | ZERO) != 0 || mode & (PUNCH | ZERO) == PUNCH | ZERO {
            return Err(Errno::NOTSUP);
        }
        if mode & PUNCH != 0 && mode & KEEP == 0 {
            return Err(Errno::NOTSUP);
        }
        Ok(Self {
            keep_size: mode & KEEP != 0,
            punch_hole: mode & PUNCH != 0,
            zero_range: mode & ZERO != 0,
        })
    }
}

/// Where a seek goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    /// To the next data.
    Data,
    /// To the next hole; the end of the file is one.
    Hole,
}

/// Data is shared from this length on: both files must be stored for that, and the cluster asked.
const SHARED_MIN: u64 = 64 << 10;

/// Longest that a write waits while the buffer is full and nothing is stored.
const ROOM_WAIT: Duration = Duration::from_secs(120);

impl Kernel {
    /// `None`: the write has to wait.
    pub(crate) fn buffer(
        &self,
        file: &FileHandle,
        how: WriteHow,
        data: &[u8],
        attempt: Attempt,
    ) -> FsResult<Option<u32>> {
        let (cleared, is_through) = (attempt != Attempt::Immediate, attempt == Attempt::Through);
        let must_fit = self.must_fit(how, data) && !is_through;
        let (inode, budget) = (&file.inode, &self.cx.coherence.budget);
        let length = u32::try_from(data.len()).map_err(|_| Errno::INVAL)?;
        self.cx.writable()?;
        let (first, moved) = {
            let mut state = inode.state();
            if let Some(error) = state.data.health.lost().or(file.lost_lock()) {
                return Err(error);
            }
            if how.uid.is_none() && state.mapping.truncations > 0 {
                // The page is of the former content, and would undo the truncation.
                return Ok(Some(length));
            }
            if state.is_writing_through && !is_through {
                return Ok(None);
            }
            // More data would not fit either. Mapped pages are taken while memory lasts, because
            // the kernel would not offer them again. Other failures only fill the buffer.
            let health = &state.data.health;
            if let Some(error) = health.failure()
                && health.is_refused()
                && (how.uid.is_some() || budget.keeps_too_much(1))
            {
                // `write` finds out whether only idle reservations were in the way.
                return if cleared { Err(error) } else { Ok(None) };
            }
            // As on a local disk, a mapped page clears no privilege, so it never needs the cluster.
            if state.privileges != Privileges::None && how.uid.is_some() && !cleared {
                return Ok(None);
            }
            if !budget.has_room(data.len() as u64) {
                return Ok(None);
            }
            if how.append && state.content.is_none() {
                return Ok(None);
            }
            let must_touch = how.uid.is_none()
                && state.data.is_empty()
                && state.mapping.may_be_ending()
                && !self.cx.holds_write_lease(inode.ino);
            if must_touch && !cleared {
                return Ok(None);
            }
            let offset = if how.append {
                at_end::append_offset(&self.cx, inode, &mut state)
            } else {
                how.offset
            };
            let end = offset.checked_add(data.len() as u64);
            if end.is_none_or(|end| end > FILE_BYTES_MAX) {
                return Err(Errno::FBIG);
            }
            if !self
                .data
                .reservations
                .admit_write(inode.ino, &mut state, length.into(), must_fit)
                && attempt != Attempt::Unreserved
            {
                return Ok(None);
            }
            if let Some(buffer) = self.cx.coherence.inodes.shared.get() {
                state.data.share_in(buffer);
            }
            let first = state.data.is_empty();
            if first {
                let seen = self.cx.session.load().seen();
                state.begin_writing(seen, self.cx.stamp(), Instant::now());
            }
            if how.uid.is_none() {
                state.mapping.page_written(Instant::now());
                state.mapping.must_touch |= must_touch;
            }
            let write = Write {
                offset,
                bytes: data,
                append: how.append.then(|| Append {
                    end: state.known_end(),
                    is_delegated: first && self.cx.session().owes_write_lease(Ino(inode.ino)),
                }),
                mtime: self.cx.now(),
                uid: how.uid,
                opener: file.user(),
                is_tentative: is_through,
            };
            let segment_bytes = self.cx.options.segment_bytes;
            let filled = state.data.write(write, segment_bytes as usize);
            if filled as u64 >= segment_bytes {
                self.data.seal(inode, &mut state, Sealing::FullSegments);
            }
            (first, offset != how.offset)
        };
        if first {
            self.data.dirty.insert(inode.clone());
        }
        if moved {
            // Another mount has appended. The kernel put the bytes where it believed the end to be.
            self.cx.coherence.tell_pages(inode.ino);
        }
        self.cx.metrics.written_bytes.inc_by(u64::from(length));
        Ok(Some(length))
    }

    pub(crate) async fn write(
        &self,
        file: &FileHandle,
        how: WriteHow,
        data: Bytes,
        caller: Caller,
    ) -> FsResult<u32> {
        let written = self.wait_and_buffer(file, how, data, caller).await?;
        if how.uid.is_none() {
            self.touch_for_mapping(&file.inode).await;
        }
        Ok(written)
    }

    async fn wait_and_buffer(
        &self,
        file: &FileHandle,
        how: WriteHow,
        data: Bytes,
        caller: Caller,
    ) -> FsResult<u32> {
        let (inode, budget) = (&file.inode, &self.cx.coherence.budget);
        let progress = || self.data.store().taken_bytes() + budget.given_back();
        let mut hope = (Instant::now(), progress());
        loop {
            let privileges = inode.state().privileges;
            if how.uid.is_some() && privileges == Privileges::Unknown {
                let attr = self.names.get_attr(inode.ino).await?;
                inode.state().saw(&attr.attr, attr.at, true);
            }
            if how.uid.is_some() && inode.state().privileges == Privileges::Some {
                self.names
                    .drop_privileges(inode, how.kill_suidgid, caller)
                    .await?;
            }
            if how.append && inode.state().content.is_none() {
                self.data.reader.fetch_extents(inode, 0).await?;
            }
            if how.uid.is_some() && self.fits_after_all(inode).await {
                self.data.flush(inode).await?;
            }
            let mut freed = std::pin::pin!(budget.freed());
            freed.as_mut().enable();
            // An interrupted write must have no effect, because the program may repeat it.
            cancel::check()?;
            if let Some(written) = self.buffer(file, how, &data, Attempt::Prepared)? {
                return Ok(written);
            }
            if budget.has_room(data.len() as u64) {
                if let Some(written) = self.find_space(file, how, &data).await? {
                    return Ok(written);
                }
                continue;
            }
            budget.press();
            // Attempts to store something end, too, and wake who waits.
            if progress() > hope.1 {
                hope = (Instant::now(), progress());
            }
            let deadline = hope.0 + ROOM_WAIT;
            let waited = cancel::point(tokio::time::timeout_at(deadline.into(), freed)).await?;
            if waited.is_err() && how.uid.is_none() {
                // The kernel would drop a mapped page that has failed, so that one keeps waiting.
                hope.0 = Instant::now();
            } else if waited.is_err() && progress() <= hope.1 {
                self.cx.log_of(inode.ino, |path| {
                    tracing::error!(
                        path,
                        "a write failed because the buffer is full and nothing can be stored"
                    );
                });
                return Err(Errno::IO);
            }
        }
    }

    pub(crate) async fn sync(&self, file: &FileHandle) -> FsResult<()> {
        if Bug::EarlyAnswers.is_planted() {
            return Ok(());
        }
        if let Some(deferral) = &self.outbox.deferral {
            deferral.closes.begin_sync(&self.data, &file.inode).await?;
        }
        self.outbox.settled_all(Some(file.inode.ino)).await?;
        if let Some(deferral) = &self.outbox.deferral
            && deferral
                .stager
                .acknowledge_sync(&self.data, &file.inode)
                .await?
        {
            // With a lock its data is lost, and then nothing is left to be staged.
            return file.lost_lock().map_or(Ok(()), Err);
        }
        loop {
            let session = self.cx.session();
            let mut flushed = self.data.flush(&file.inode).await;
            if flushed.is_err() && self.fits_after_all(&file.inode).await {
                flushed = self.data.flush(&file.inode).await;
            }
            if let Some(error) = file.lost_lock() {
                return Err(error);
            }
            // A session that ended says nothing of the data: the next one stores it again.
            if flushed.is_ok() {
                return flushed;
            }
            if !self.cx.renewed(&session).await {
                file.inode.state().data.health.report_to_program();
                return flushed;
            }
        }
    }

    /// Flushes by `sync`, and then lets reads show what other hosts have synced before this call.
    pub(crate) async fn sync_both_ways(
        &self,
        file: &FileHandle,
        sync: impl Future<Output = FsResult<()>>,
    ) -> FsResult<()> {
        let (inode, ino) = (&file.inode, file.inode.ino);
        // The invalidations for their commits come before the reply to any later request.
        let sends_commit = inode
            .changing
            .try_lock()
            .is_ok_and(|_| inode.state().data.needs_commit());
        let was_delegated = self.cx.holds_write_lease(ino);
        sync.await?;
        if was_delegated && self.cx.holds_write_lease(ino) {
            return Ok(());
        }
        if !sends_commit {
            let question = |session: Session| async move { session.get_attr(Ino(ino)).await };
            cancel::point(self.cx.ask(question)).await??;
        }
        self.refresher.synced(ino).await
    }

    /// Whether the file's data was rejected for lack of space, which is reserved for it now.
    pub(super) async fn fits_after_all(&self, inode: &Inode) -> bool {
        let is_refused = inode.state().data.health.is_refused();
        is_refused && self.data.reservations.reserve_rejected(inode).await
    }

    pub(crate) async fn fallocate(
        &self,
        file: &FileHandle,
        (offset, length): (u64, u64),
        how: Allocation,
        caller: Caller,
    ) -> FsResult<()> {
        self.cx.writable()?;
        let inode = &file.inode;
        let changing = inode.changing.lock().await;
        let _staging = inode.staging.lock().await;
        self.data.flush_locked(inode).await?;
        if !how.punch_hole {
            self.check_space(inode, offset..offset.saturating_add(length))
                .await?;
        }
        let op = Op::Fallocate(v1::Fallocate {
            ino: inode.ino,
            offset,
            length,
            keep_size: how.keep_size,
            punch_hole: how.punch_hole,
            zero_range: how.zero_range,
            kill_suidgid: caller.uid != 0,
        });
        self.replace_content(inode, caller, op).await?;
        drop(changing);
        Ok(())
    }

    /// Proposes `op`, which changes the content in a way that only the server can tell.
    async fn replace_content(&self, inode: &Inode, caller: Caller, op: Op) -> FsResult<Changed> {
        let privileged = inode.state().privileges != Privileges::None;
        if privileged {
            self.names.drop_foreign_setgid(inode.ino, caller).await?;
        }
        let changed = self.outbox.mutate(caller, op).await?;
        if privileged {
            // Setuid and setgid may have been cleared with that, which the kernel does not expect.
            self.cx.coherence.tell_attr(inode.ino);
        }
        let attr = changed.reply.attr.ok_or(Errno::IO)?;
        let before = {
            let (mut state, current) = (inode.state(), self.cx.is_current(&changed));
            state.moved(&attr, changed.at, current, |it| it.extents.clear())
        };
        if let Some(before) = before {
            let cache = &self.cx.coherence.cache;
            cache.pages_moved(inode.ino, before, attr.data_seq);
        }
        Ok(changed)
    }

    pub(crate) async fn copy_range(
        &self,
        (source, source_offset): (&FileHandle, u64),
        (file, target_offset): (&FileHandle, u64),
        length: u64,
        caller: Caller,
    ) -> FsResult<u32> {
        self.cx.writable()?;
        let (source, target) = (&source.inode, &file.inode);
        let left = self.names.get_attr(source.ino).await?.attr.size;
        if length.min(left.saturating_sub(source_offset)) < SHARED_MIN {
            return Err(Errno::NOTSUP);
        }
        // The answer has 32 bits, and whole pages keep the kernel's copies aligned.
        let length = length.min(u64::from(u32::MAX) & !0xfff);
        let same = source.ino == target.ino;
        if same && source_offset.abs_diff(target_offset) < length {
            return Err(Errno::INVAL);
        }
        // In the order of their numbers, so that two copies in opposite directions don't wait for each other.
        let mut files = [source, target];
        files.sort_by_key(|file| file.ino);
        let _first = files[0].changing.lock().await;
        let _second = match same {
            true => None,
            false => Some(files[1].changing.lock().await),
        };
        let _staging = target.staging.lock().await;
        // The session may have ended since the call began. The next one waits for `changing`.
        file.lost_lock().map_or(Ok(()), Err)?;
        self.data.flush_locked(source).await?;
        if !same {
            self.data.flush_locked(target).await?;
        }
        let op = Op::CopyRange(v1::CopyRange {
            source: source.ino,
            source_offset,
            target: target.ino,
            target_offset,
            length,
            kill_suidgid: caller.uid != 0,
        });
        let changed = self.replace_content(target, caller, op).await?;
        u32::try_from(changed.reply.value).map_err(|_| Errno::IO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_of_fallocate_that_move_data_are_refused() {
        let (keep, punch) = (libc::FALLOC_FL_KEEP_SIZE, libc::FALLOC_FL_PUNCH_HOLE);
        let of = Allocation::from_mode;
        assert!(of(0).is_ok());
        assert!(of(keep).unwrap().keep_size);
        assert!(of(punch | keep).unwrap().punch_hole);
        assert!(of(libc::FALLOC_FL_ZERO_RANGE).unwrap().zero_range);
        assert_eq!(of(libc::FALLOC_FL_COLLAPSE_RANGE), Err(Errno::NOTSUP));
        assert_eq!(of(punch), Err(Errno::NOTSUP));
    }
}
