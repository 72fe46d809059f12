//! Data that outlives its session: this mount's, and what an earlier mount has staged. Both go on by `Data::take_up`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use meta_client::{ClientError, Session};

use super::conflict::{Base, Overtaken};
use super::pieces::StagedAt;
use super::staging::record::Header;
use super::staging::{StagedRecord, Staging};
use crate::data::Data;
use crate::inode::Inode;

/// Extents asked for at once.
const EXTENTS: u32 = 512;

/// The records of one file, in their order; at least one.
type Records = Vec<(Header, Arc<StagedRecord>)>;

/// A file as a new session finds it. `None`: it is gone.
pub(crate) type Reopened = Option<(v1::Opened, Position)>;

/// Opens a file that an earlier session had open.
pub(crate) async fn reopen(
    session: &Session,
    ino: u64,
    write: bool,
) -> Result<Reopened, ClientError> {
    match session.open(Ino(ino), 0, write).await {
        Err(ClientError::Verdict(FsError::Stale | FsError::NotFound)) => Ok(None),
        opened => opened.map(Some),
    }
}

impl Data {
    /// What is uncommitted of a file was written in `epoch`, in a session that has ended. It is uploaded again, under new segment ids,
    /// and is late. The caller holds `changing`.
    ///
    /// Errors: why it can't be stored; the caller gives it over.
    pub(crate) fn take_up(
        &self,
        inode: &Inode,
        epoch: u64,
        found: &Reopened,
    ) -> Result<(), Overtaken> {
        let (opened, at) = found.as_ref().ok_or(Overtaken::Removed)?;
        let mut state = inode.lock();
        if epoch != u64::from(at.epoch.0) {
            return Err(Overtaken::Superseded);
        }
        // The commit would tell, too; but until then programs here would read it.
        if !state.base.stands(opened, self.cx.session().mount()) {
            return Err(Overtaken::Changed);
        }
        let (attr, bytes) = (opened.attr.unwrap_or_default(), state.pieces.bytes());
        self.cx.log_of(inode.ino, move |path| {
            tracing::info!(path, bytes, "what was written to a file is uploaded again");
        });
        state.batches.clear();
        state.pieces.unsend_all();
        state.retry = None;
        state.set_failure(None);
        state.size_hint = attr.size;
        state.base = Base::of(&attr, *at);
        state.is_late = true;
        Ok(())
    }

    /// See [`crate::Fs::resume`].
    pub(crate) async fn resume(self: &Arc<Self>, found: Vec<PathBuf>) -> Result<(), ClientError> {
        let Some(staging) = &self.staging else {
            return Ok(());
        };
        let (_, at) = self.cx.session().get_attr(Ino::ROOT).await?;
        self.cx.saw_epoch(at);
        let mut files: BTreeMap<u64, Records> = BTreeMap::new();
        for path in found {
            let (store, volume) = (self.store(), self.cx.volume.0);
            let read = staging.on_disk(move |staging| {
                let read = staging
                    .read(&path, &store)
                    .and_then(|read| match read.0.volume {
                        other if other != volume => Err(format!("it is volume {other}'s")),
                        _ => Ok(read),
                    });
                read.map_err(|why| staging.put_aside(&path, &format!("it is damaged: {why}")))
            });
            match read.await {
                Ok(Ok(read)) => files.entry(read.0.ino).or_default().push(read),
                Ok(Err(())) => {}
                Err(error) => return Err(ClientError::Invalid(error.to_string())),
            }
        }
        // They are stored in the order in which they are taken over: the file that was staged first comes first.
        let mut files: Vec<_> = files.into_iter().collect();
        files.sort_by_key(|(_, records)| records[0].0.number);
        let count = files.len();
        for (ino, records) in files {
            self.resume_file(staging, ino, records).await?;
        }
        if count > 0 {
            tracing::info!(
                files = count,
                "staged data of an earlier mount is stored now"
            );
        }
        Ok(())
    }

    /// Makes records a file's uncommitted data. The file stays open until they are stored.
    async fn resume_file(
        &self,
        staging: &Staging,
        ino: u64,
        records: Records,
    ) -> Result<(), ClientError> {
        let (session, inodes) = (self.cx.session(), &self.cx.coherence.inodes);
        let inode = inodes.acquire(ino);
        let _changing = inode.changing.lock().await;
        // Before the open: a recall of the hold that it brings finds something to be stored.
        let epoch = put_staged(&inode, records);
        let found = match self.open_staged(staging, &inode).await {
            Ok(found) => found,
            Err(error) => {
                inode.lock().records.clear();
                inode.lock().pieces.clear();
                inodes.abandon(&inode);
                return Err(error);
            }
        };
        let attr = found.as_ref().and_then(|(opened, _)| opened.attr);
        let taken = match attr.is_some_and(|attr| inode.lock().base.was_cut(&attr)) {
            true => Err(Overtaken::Changed),
            false => self.take_up(&inode, epoch, &found),
        };
        match taken {
            Ok(()) => {
                self.remove_loose_records(&mut inode.lock());
                self.dirty.lock().insert(ino, inode.clone());
            }
            Err(why) => self.give_over(&inode, why),
        }
        if inodes.release(&inode) && found.is_some() {
            session.release(Ino(ino));
        }
        Ok(())
    }

    /// Opens a file of which records were found, with its hold, and completes what these say.
    async fn open_staged(&self, staging: &Staging, inode: &Inode) -> Result<Reopened, ClientError> {
        let (session, ino) = (self.cx.session(), inode.ino);
        let mut found = reopen(&session, ino, true).await?;
        if found.is_some() && !session.holds_write_lease(Ino(ino)) {
            // The mount that died counted when the hold could have been given; by now its session may have ended.
            session.release(Ino(ino));
            found = reopen(&session, ino, true).await?;
        }
        if let Some((opened, at)) = &found {
            let noted = self.noted_base(staging, opened).await?;
            let (attr, mut state) = (opened.attr.unwrap_or_default(), inode.lock());
            state.base = state.base.max(noted);
            // Without a version, an empty file that was made ahead is taken to be as it was made.
            if state.base == Base::default() && attr.size == 0 {
                state.base = Base::of(&attr, *at);
            }
            // A time that was set after the write stays.
            if state.mtime.is_some_and(|written| attr.ctime > written) {
                state.mtime = Some(attr.mtime);
            }
        }
        Ok(found)
    }

    /// The last change of a file by another mount, if that was one of an earlier release which used the folder before.
    async fn noted_base(
        &self,
        staging: &Staging,
        opened: &v1::Opened,
    ) -> Result<Base, ClientError> {
        let (session, attr) = (self.cx.session(), opened.attr.unwrap_or_default());
        let Some(notes) = staging.notes(attr.ino) else {
            return Ok(Base::default());
        };
        let version = opened.version.filter(|it| it.mount == session.mount().0);
        let seq = version.map_or(attr.data_seq, |it| it.others_seq);
        let (mut extents, mut from) = (Vec::new(), 0);
        while from < attr.size {
            let asked = session.get_extents(Ino(attr.ino), from, u64::MAX - from, EXTENTS);
            let (page, _) = asked.await?;
            extents.extend(page.extents.into_iter().filter(|it| it.seq == seq));
            from = page.complete_to.max(from + 1);
        }
        let seq = if notes.made(seq, &extents) { seq } else { 0 };
        Ok(Base {
            data_seq: seq,
            known_seq: seq,
        })
    }
}

/// Returns the epoch in which the last record was written.
fn put_staged(inode: &Inode, records: Records) -> u64 {
    let (mut state, mut epoch) = (inode.lock(), 0);
    state.base = records[0].0.base();
    for (header, record) in records {
        let mut offset = 0;
        for (place, length) in header.ranges {
            let record = record.clone();
            let at = StagedAt { record, offset };
            state.pieces.put_staged(place, at, length);
            offset += length;
        }
        if header.mtime != 0 {
            state.mtime = Some(header.mtime);
        }
        state.records.push_back(record);
        epoch = header.epoch;
    }
    // What lies over earlier records is in later ones.
    state.pieces.take_hidden();
    state.dirty_since = Some(Instant::now());
    epoch
}
