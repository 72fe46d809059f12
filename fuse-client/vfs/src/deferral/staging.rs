//! Writes buffered data to the staging directory, so that `fsync` need not wait for the bucket.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;

use crate::context::Context;
use crate::context::storage::Storage;
use crate::errno::FsResult;
use crate::file::base::Base;
use crate::file::inode::Inode;
use crate::file::unflushed::{Pass, Step};
use crate::recovery::staging::record::Header;
use crate::recovery::staging::{RECORD_BYTES_MAX, StagedRecord, Staging, frames};
use crate::write::Data;
use crate::write::inline::InlinePolicy;

/// Attempts to learn what identifies a file's content while others change it.
const BASES_MAX: usize = 4;

/// Whose data is staged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// Delegated files that are too large to commit inline.
    Private,
    /// The same, for a call that tells a program that its data is durable.
    Synced,
    /// Whatever can be: the mount is about to end.
    All,
}

/// How staging a file goes on.
enum Next {
    /// All of it is staged.
    Done,
    /// All of it is stored.
    Stored,
    /// It must be flushed instead.
    Refused,
    /// What identifies the file's content must be asked for.
    Learn,
    /// This record is to be written.
    Write(Arc<StagedRecord>, Header, Vec<(u64, Bytes)>),
}

/// Writes buffered data to records in the staging directory.
pub(crate) struct Stager {
    cx: Arc<Context>,
    storage: Arc<Storage>,
    inline: Arc<InlinePolicy>,
}

impl Stager {
    pub(crate) fn new(
        cx: &Arc<Context>,
        storage: &Arc<Storage>,
        inline: &Arc<InlinePolicy>,
    ) -> Self {
        Self {
            cx: cx.clone(),
            storage: storage.clone(),
            inline: inline.clone(),
        }
    }

    /// Stages the file if its data is sure to fit. Returns whether `fsync` may return.
    pub(crate) async fn acknowledge_sync(&self, data: &Data, inode: &Arc<Inode>) -> FsResult<bool> {
        let is_staged = (self.storage.staging.as_ref()).is_some_and(|it| it.is_active())
            && self.cx.holds_write_lease(inode.ino)
            && data.reservations.reserve(inode).await
            && self.stage(data, inode, Stage::Synced).await?;
        let mut state = inode.state();
        // Without a reservation, the file was flushed meanwhile and the dirty data is newer.
        if is_staged && data.reservations.reservation_of(&state).is_some() {
            state.data.deferred_mut().closes.acknowledge_sync();
        }
        Ok(is_staged)
    }

    /// Stages what was written to `inode` before the call. True once all of it would survive the end of this mount; false when
    /// it must be flushed instead.
    ///
    /// Errors: the file's data was lost before.
    pub(crate) async fn stage(
        &self,
        data: &Data,
        inode: &Arc<Inode>,
        whose: Stage,
    ) -> FsResult<bool> {
        if whose != Stage::Synced {
            return self.write_records(data, inode, whose).await;
        }
        // Once the fence lease has ended, another region may take over without the staged data.
        let may_defer = || self.cx.session().may_defer();
        Ok(may_defer() && self.write_records(data, inode, Stage::Private).await? && may_defer())
    }

    async fn write_records(&self, data: &Data, inode: &Arc<Inode>, whose: Stage) -> FsResult<bool> {
        let takes_it = |it: &&Arc<Staging>| it.is_active() && !it.is_stuck(inode.ino);
        let Some(staging) = self.storage.staging.as_ref().filter(takes_it) else {
            return Ok(false);
        };
        let _turn = inode.staging.lock().await;
        let mut pass = Pass::default();
        let mut rewritten = 0;
        for _ in 0..BASES_MAX {
            loop {
                match self.next_record(staging, inode, whose, &mut pass)? {
                    Next::Done => return Ok(true),
                    Next::Stored => {
                        // Perhaps others have just done that.
                        return self.storage.sync_removed(inode.ino).await.map(|()| true);
                    }
                    Next::Refused => return Ok(false),
                    Next::Learn => break,
                    Next::Write(record, header, parts) => {
                        let base_seq = header.base_seq;
                        let written = self.write_record(staging, &record, header, parts).await;
                        let mut state = inode.state();
                        if let Err(why) = written {
                            self.cx.log_of(inode.ino, move |path| {
                                tracing::warn!(
                                    path,
                                    why,
                                    "a file is not staged and must be uploaded to the bucket instead"
                                );
                            });
                            pass.withdraw(&mut state.data, &record);
                            return Ok(false);
                        }
                        let content = state.content.as_ref();
                        let moved = content.is_none_or(|now| now.data_seq != base_seq);
                        if moved && whose == Stage::Private {
                            // Something was committed meanwhile: after a crash the record might come to lie over that.
                            pass.withdraw(&mut state.data, &record);
                            staging.remove(&[record]);
                            rewritten += 1;
                            if rewritten < BASES_MAX {
                                continue;
                            }
                            return Ok(false);
                        }
                        pass.written(&mut state.data, record);
                    }
                }
            }
            if let Err(error) = data.reader.fetch_extents(inode, 0).await {
                self.cx.log_of(inode.ino, move |path| {
                    tracing::warn!(path, %error, "a file is not staged");
                });
                break;
            }
        }
        pass.interrupt(&mut inode.state().data);
        Ok(false)
    }

    /// The next record of a file that is being staged.
    fn next_record(
        &self,
        staging: &Staging,
        inode: &Inode,
        whose: Stage,
        pass: &mut Pass,
    ) -> FsResult<Next> {
        let mut state = inode.state();
        if let Some(lost) = state.data.health.lost() {
            return Err(lost);
        }
        if state.data.is_empty() {
            *pass = Pass::default();
            self.storage.remove_loose_records(&mut state);
            return Ok(Next::Stored);
        }
        let may_stage = state.data.prepare_to_stage();
        let private = may_stage
            && state.data.health.failure().is_none()
            && state.needs_the_bucket(self.inline.inline_bytes_max())
            && self.cx.holds_write_lease(inode.ino);
        let base = match (whose, &state.content) {
            // Perhaps nobody can be asked. The next mount finds out whether it is still for what the file is then.
            (Stage::All, _) if may_stage => state.data.base(),
            (Stage::Private, None) if private => return Ok(Next::Learn),
            (Stage::Private, Some(now))
                if private && now.data_seq <= state.data.base().known_seq =>
            {
                Base {
                    data_seq: now.data_seq,
                    ..state.data.base()
                }
            }
            // Something was committed beside records, the file is not private, or others may have changed it since this was written:
            // the commit finds out whose data stays.
            _ => {
                pass.interrupt(&mut state.data);
                return Ok(Next::Refused);
            }
        };
        let new_record = || staging.begin(inode.ino);
        let step = pass.next(
            &mut state.data,
            new_record,
            RECORD_BYTES_MAX,
            Instant::now(),
        );
        let (record, parts) = match step {
            Step::Write(record, parts) => (record, parts),
            Step::Refused => return Ok(Next::Refused),
            Step::Done => {
                self.storage.remove_loose_records(&mut state);
                return Ok(Next::Done);
            }
        };
        let ranges = parts.iter().map(|(at, bytes)| (*at, bytes.len() as u64));
        let header = Header {
            volume: self.cx.volume.0,
            epoch: self.cx.epoch(),
            ino: inode.ino,
            number: record.number(),
            base_seq: base.data_seq,
            known_seq: base.known_seq,
            mtime: state.data.mtime_on_wire(),
            ranges: ranges.collect(),
        };
        Ok(Next::Write(record, header, parts))
    }

    async fn write_record(
        &self,
        staging: &Arc<Staging>,
        record: &Arc<StagedRecord>,
        header: Header,
        parts: Vec<(u64, Bytes)>,
    ) -> Result<(), String> {
        let frames = frames(parts.into_iter().map(|(_, bytes)| bytes));
        let id = SegmentId(record.number());
        let built = self.storage.store().build(id, frames).await;
        let (segment, _) = built.map_err(|error| error.to_string())?;
        let record = Arc::clone(record);
        let written = staging.on_disk(move |it| it.write(&record, &header, &segment));
        written.await.flatten().map_err(|error| error.to_string())
    }
}
