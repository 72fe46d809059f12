//! What an earlier mount has staged and not stored: it becomes this mount's uncommitted data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use meta_client::ClientError;

use super::conflict::Base;
use super::pieces::StagedAt;
use super::staging::record::Header;
use super::staging::{StagedRecord, Staging};
use crate::data::Data;
use crate::inode::Inode;

/// Extents asked for with the open, and per request after that.
const EXTENTS: u32 = 512;

impl Data {
    /// Takes over the records of the staging folder, in their order. Each file is opened at the server, which recalls the write
    /// lease from whoever holds it (an earlier mount that died loses it within seconds), and stays open until its data is stored.
    /// Records of files that others have changed since, that are gone, or that can't be read are put aside.
    ///
    /// Errors: the session is gone, or nobody answers; the records stay where they are.
    pub(crate) async fn resume(self: &Arc<Self>, found: Vec<PathBuf>) -> Result<(), ClientError> {
        let Some(staging) = self.staging.as_ref().cloned() else {
            return Ok(());
        };
        let (_, at) = self.cx.session().get_attr(Ino::ROOT).await?;
        self.cx.saw_epoch(at);
        let mut files: BTreeMap<u64, Vec<(Header, Arc<StagedRecord>)>> = BTreeMap::new();
        for path in found {
            let (folder, store, file) = (staging.clone(), self.store(), path.clone());
            let read = self
                .cx
                .runtime
                .spawn_blocking(move || folder.read(&file, &store))
                .await
                .unwrap_or_else(|error| Err(error.to_string()));
            let read = read.and_then(|(header, record)| {
                if header.volume != self.cx.volume.0 {
                    return Err(format!("it is volume {}'s", header.volume));
                }
                Ok((header, record))
            });
            match read {
                Ok((header, record)) => files.entry(header.ino).or_default().push((header, record)),
                Err(why) => {
                    let folder = staging.clone();
                    let aside = move || folder.put_aside(&path, &format!("it is damaged: {why}"));
                    if let Err(error) = self.cx.runtime.spawn_blocking(aside).await {
                        tracing::error!(%error, "a damaged record stays where it is");
                    }
                }
            }
        }
        let count = files.len();
        // They are stored in the order in which they are taken over: the file that was staged first comes first.
        let mut files: Vec<_> = files.into_iter().collect();
        files.sort_by_key(|(_, records)| records.first().map(|(_, record)| record.number()));
        for (ino, records) in files {
            self.resume_file(&staging, ino, records).await?;
        }
        if count > 0 {
            tracing::info!(
                files = count,
                "staged data of an earlier mount is stored now"
            );
        }
        Ok(())
    }

    async fn resume_file(
        self: &Arc<Self>,
        staging: &Staging,
        ino: u64,
        records: Vec<(Header, Arc<StagedRecord>)>,
    ) -> Result<(), ClientError> {
        let inode = self.cx.coherence.inodes.acquire(ino);
        // A recall of the lease that the open brings waits until there is something to be stored (`Upkeep::answer_recalls`).
        let changing = inode.changing.lock().await;
        inode.lock().resuming = true;
        let taken = self.take_over(staging, &inode, records).await;
        inode.lock().resuming = false;
        drop(changing);
        match taken {
            Ok(true) => {
                // The open goes back once the data is stored.
                if self.cx.coherence.inodes.release(&inode, true) {
                    self.cx.session().release(Ino(ino));
                }
                Ok(())
            }
            Ok(false) => {
                self.cx.coherence.inodes.abandon(&inode);
                Ok(())
            }
            Err(error) => {
                self.cx.coherence.inodes.abandon(&inode);
                Err(error)
            }
        }
    }

    /// Opens the file under its write lease and takes its records over. False: there are none to be stored, and it is not open.
    async fn take_over(
        &self,
        staging: &Staging,
        inode: &Arc<Inode>,
        records: Vec<(Header, Arc<StagedRecord>)>,
    ) -> Result<bool, ClientError> {
        let (session, ino) = (self.cx.session(), inode.ino);
        let mut opened = session.open(Ino(ino), EXTENTS, true).await;
        if opened.is_ok() && !session.holds_write_lease(Ino(ino)) {
            // The mount that died counted when the lease could have been given; by now its session has ended.
            session.release(Ino(ino));
            opened = session.open(Ino(ino), EXTENTS, true).await;
        }
        let (opened, at) = match opened {
            Ok(opened) => opened,
            Err(ClientError::Verdict(FsError::Stale | FsError::NotFound)) => {
                for (_, record) in records {
                    let why = format!("the file (inode {ino}) is gone");
                    staging.put_aside(record.path(), &why);
                }
                return Ok(false);
            }
            Err(error) => return Err(error),
        };
        let attr = opened.attr.unwrap_or_default();
        let noted = self.noted_base(staging, &opened).await;
        let noted = noted.inspect_err(|_| session.release(Ino(ino)))?;
        // No commit leaves a file empty: the mount ended while it cut off what it had staged.
        let is_cut = |base: Base| attr.size == 0 && ![0, attr.data_seq].contains(&base.data_seq);
        let mut accepted = Vec::new();
        for (header, record) in records {
            let base = header.base().max(noted);
            // Without a version, an empty file that was made ahead is taken to be as it was made.
            let is_as_made = base.data_seq == 0 && header.known_seq == 0 && attr.size == 0;
            let stands = base.stands(&opened, session.mount()) && !is_cut(base) || is_as_made;
            let fits = header.epoch == u64::from(at.epoch.0) && (!accepted.is_empty() || stands);
            if fits {
                accepted.push((header, record));
            } else {
                let path = session.path_of(Ino(ino)).await.ok().flatten();
                let path = path.unwrap_or_else(|| format!("inode {ino}"));
                let why = format!("{path} was changed by others since");
                staging.put_aside(record.path(), &why);
            }
        }
        tracing::debug!(
            ino,
            records = accepted.len(),
            leased = session.holds_write_lease(Ino(ino)),
            "staged data is taken over"
        );
        if accepted.is_empty() {
            session.release(Ino(ino));
            return Ok(false);
        }
        {
            let mut state = inode.lock();
            state.saw(&attr, at, false);
            if let Some(page) = &opened.extents {
                state.learn(&attr, at, 0..page.complete_to, &page.extents);
            }
            // Somebody may write to it before this is stored, if it has no lease: not over that.
            state.base = Base::of(&attr, at);
            for (header, record) in accepted {
                let mut offset = 0;
                for (place, length) in header.ranges {
                    let record = record.clone();
                    state
                        .pieces
                        .put_staged(place, StagedAt { record, offset }, length);
                    offset += length;
                }
                if header.mtime != 0 {
                    // A time that was set after the write stays.
                    state.mtime = Some(match attr.ctime > header.mtime {
                        true => attr.mtime,
                        false => header.mtime,
                    });
                }
                state.records.push_back(record);
            }
            // What lies over earlier records is in later ones.
            state.pieces.take_hidden();
            self.remove_loose_records(&mut state);
            state.dirty_since = Some(Instant::now());
        }
        self.dirty.lock().insert(ino, inode.clone());
        Ok(true)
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
