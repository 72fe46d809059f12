//! Data that outlives its session: this mount's, and what an earlier mount has staged. Both go on by `Data::take_up`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use meta_client::{ClientError, Session};

use crate::file::base::Base;
use crate::file::buffer::fence::Progress;
use crate::file::inode::Inode;
use crate::recovery::cause::Cause;
use crate::recovery::cause::Overtaken;
use crate::recovery::staging::record::{Header, Remains};
use crate::recovery::staging::{StagedRecord, Staging};
use crate::write::Data;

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

/// Takes over the records that an earlier mount has staged, and what a crashed worker has kept.
pub(crate) struct Recovery {
    pub(super) data: Arc<Data>,
    /// Makes a file's writers fail, before its data is given up.
    pub(super) stop_writers: Box<dyn Fn(u64) + Send + Sync>,
}

impl Recovery {
    pub(crate) fn new(data: &Arc<Data>, stop_writers: Box<dyn Fn(u64) + Send + Sync>) -> Self {
        let data = data.clone();
        Self { data, stop_writers }
    }

    /// See [`crate::Fs::resume`].
    pub(crate) async fn resume(&self, found: Vec<PathBuf>) -> Result<(), ClientError> {
        self.resume_staged(found).await?;
        self.resume_inherited_files().boxed().await
    }

    async fn resume_staged(&self, found: Vec<PathBuf>) -> Result<(), ClientError> {
        let Some(staging) = &self.data.storage.staging else {
            return Ok(());
        };
        let mut files: BTreeMap<u64, Records> = BTreeMap::new();
        for path in found {
            let (store, volume) = (self.data.storage.store(), self.data.cx.volume.0);
            let read = staging.on_disk(move |staging| {
                let read = staging
                    .read(&path, &store)
                    .and_then(|read| match read.0.volume {
                        other if other != volume => Err(format!("it belongs to volume {other}")),
                        _ => Ok(read),
                    });
                read.map_err(|why| {
                    let remains = Remains::of(&path, volume);
                    staging.put_aside(&path, &format!("it is damaged: {why}"));
                    remains
                })
            });
            match read.await {
                Ok(Ok(read)) => files.entry(read.0.ino).or_default().push(read),
                Ok(Err(remains)) => self.data.loss_log.report_damaged_record(remains),
                Err(error) => return Err(ClientError::Invalid(error.to_string())),
            }
        }
        // They are stored in the order in which they are taken over: the file that was staged first comes first.
        let mut files: Vec<_> = files.into_iter().collect();
        files.sort_by_key(|(_, records)| records[0].0.number);
        let count = files.len();
        for (ino, records) in files {
            if self.inherited_facts(ino).is_some_and(|it| it.is_committed) {
                staging.remove(&Vec::from_iter(
                    records.into_iter().map(|(_, record)| record),
                ));
            } else {
                self.resume_file(staging, ino, records).await?;
            }
        }
        if count > 0 {
            tracing::info!(
                files = count,
                "recovering data that an earlier mount staged"
            );
        }
        Ok(())
    }

    /// Makes records a file's uncommitted data. The file stays open until they are stored.
    async fn resume_file(
        &self,
        staging: &Staging,
        ino: u64,
        mut records: Records,
    ) -> Result<(), ClientError> {
        let inodes = &self.data.cx.coherence.inodes;
        let inode = inodes.acquire(ino);
        let _changing = inode.changing.lock().await;
        // Before the open: a recall of the hold that it brings finds something to be stored.
        put_staged(&inode, &records);
        let opened = self.open_staged(staging, ino).await;
        let (found, noted) = opened.inspect_err(|_| {
            put_staged(&inode, &[]);
            inodes.abandon(&inode);
        })?;
        let is_empty = found
            .as_ref()
            .and_then(|(opened, _)| opened.attr)
            .is_some_and(|it| it.size == 0);
        if is_empty
            && self
                .inherited_facts(ino)
                .is_some_and(|it| it.truncating_to == Some(0))
        {
            // The crashed worker was about to remove them.
            put_staged(&inode, &[]);
            staging.remove(&Vec::from_iter(
                records.into_iter().map(|(_, record)| record),
            ));
            self.resume_inherited(&inode, &found).await;
            self.release(&inode, &found);
            return Ok(());
        }
        let stands = |(header, _): &(Header, _)| {
            let base = base_of(header, noted, &found);
            base.is_ok_and(|base| self.data.judge(base, header.epoch, &found).is_ok())
        };
        // Below core level 11 not even this mount's own commit between two records can be told from another's.
        let first = records.iter().position(stands).unwrap_or(0);
        for (header, record) in records.drain(..first) {
            self.data
                .loss_log
                .report_lost_record(header, Cause::Conflict);
            staging.put_aside(record.path(), &format!("inode {ino}: it was changed since"));
        }
        put_staged(&inode, &records);
        let header = &records[0].0;
        let taken = base_of(header, noted, &found).and_then(|base| {
            inode.state().data.rebase(base);
            self.data
                .take_up(&inode, header.epoch, &found)
                .map(|()| base)
        });
        drop(records);
        match taken {
            Ok(base) => self.keep_staged(&inode, base, &found),
            Err(why) => self.data.give_over(&inode, why),
        }
        self.resume_inherited(&inode, &found).await;
        self.release(&inode, &found);
        Ok(())
    }

    /// Takes back the recovery's open, or leaves that to the flush.
    pub(super) fn release(&self, inode: &Inode, found: &Reopened) {
        if self.data.cx.coherence.inodes.release(inode, true) && found.is_some() {
            self.data.cx.session().release(Ino(inode.ino));
        }
    }

    /// Leaves records that were taken up to the flusher.
    fn keep_staged(&self, inode: &Arc<Inode>, base: Base, found: &Reopened) {
        let mut state = inode.state();
        // A time that was set after the write stays. That makes a version, which chmod does not.
        if let Some((opened, _)) = found
            && opened.version.is_none_or(|it| it.seq > base.known_seq)
            && let Some(attr) = opened.attr
            && state
                .data
                .mtime()
                .is_some_and(|written| attr.ctime > written)
        {
            state.data.set_mtime(attr.mtime);
        }
        self.data.storage.remove_loose_records(&mut state);
        drop(state);
        self.data.dirty.insert(inode.clone());
    }

    /// Opens a file of which records were found, with its hold. Returns what is noted of it, too.
    async fn open_staged(
        &self,
        staging: &Staging,
        ino: u64,
    ) -> Result<(Reopened, Base), ClientError> {
        let session = self.data.cx.session();
        let mut found = reopen(&session, ino, true).await?;
        // Such a file stays open, so a second open would bring neither a delegation nor its version.
        let is_inherited = self.inherited_facts(ino).is_some();
        if found.is_some() && !is_inherited && !session.holds_write_lease(Ino(ino)) {
            // The mount that died counted when the hold could have been given; by now its session may have ended.
            session.release(Ino(ino));
            found = reopen(&session, ino, true).await?;
        }
        let Some((opened, _)) = &found else {
            return Ok((None, Base::default()));
        };
        let noted = self.noted_base(staging, opened).await;
        Ok((found, noted.inspect_err(|_| session.release(Ino(ino)))?))
    }

    /// The last change of a file by another mount, if that was one of an earlier release which used the folder before.
    async fn noted_base(
        &self,
        staging: &Staging,
        opened: &v1::Opened,
    ) -> Result<Base, ClientError> {
        let (session, attr) = (self.data.cx.session(), opened.attr.unwrap_or_default());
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
        let mut state = inode.state();
        if found.is_none() && state.unlinked {
            return Err(Overtaken::Gone);
        }
        let (attr, at) = self.judge(state.data.base(), epoch, found)?;
        let bytes = state.data.pieces().bytes();
        self.cx.log_of(inode.ino, move |path| {
            tracing::info!(path, bytes, "uploading a file's unflushed data again");
        });
        state.size_hint = attr.size;
        state.data.take_up(Base::of(&attr, at));
        Ok(())
    }

    /// Like [`Self::take_up`], for data that programs may still be writing. After
    /// [`Overtaken::ChangedBeforeSync`], the caller makes the file's writers fail.
    pub(crate) fn take_up_written(
        &self,
        inode: &Inode,
        epoch: u64,
        found: &Reopened,
    ) -> Result<(), Overtaken> {
        let is_acknowledged = {
            let state = inode.state();
            state.data.progress() == Progress::Staged || state.data.closes().is_held_back()
        };
        match self.take_up(inode, epoch, found) {
            Err(Overtaken::Changed) if !is_acknowledged => Err(Overtaken::ChangedBeforeSync),
            taken => taken,
        }
    }

    /// The file, if data can be stored in it that was written over `base` in `epoch`. The commit would tell, too; but until then
    /// programs here would read that data.
    fn judge(
        &self,
        base: Base,
        epoch: u64,
        found: &Reopened,
    ) -> Result<(v1::Attr, Position), Overtaken> {
        match found {
            None => Err(Overtaken::Removed),
            Some((_, at)) if epoch != u64::from(at.epoch.0) => Err(Overtaken::Superseded),
            Some((opened, _)) if !base.stands(opened, self.cx.session().mount()) => {
                Err(Overtaken::Changed)
            }
            Some((opened, at)) => Ok((opened.attr.unwrap_or_default(), *at)),
        }
    }
}

/// What a record was written over.
fn base_of(header: &Header, noted: Base, found: &Reopened) -> Result<Base, Overtaken> {
    let base = header.base().max(noted);
    let (opened, at) = found.as_ref().ok_or(Overtaken::Removed)?;
    match opened.attr.filter(|attr| attr.size == 0) {
        // Without a version, an empty file that was made ahead is taken to be as it was made.
        Some(attr) if base == Base::default() => Ok(Base::of(&attr, *at)),
        // No commit leaves a file empty: the mount ended while it cut off what it had staged.
        Some(attr) if ![0, attr.data_seq].contains(&base.data_seq) => Err(Overtaken::Changed),
        _ => Ok(base),
    }
}

/// These records are all that is uncommitted of a file.
fn put_staged(inode: &Inode, records: &[(Header, Arc<StagedRecord>)]) {
    inode.state().data.resume_staged(records, Instant::now());
}
