//! The one place where a loss of acknowledged data is counted, logged and saved for recovery.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use blockstore::SegmentStore;
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::task::SpawnBoxed;
use parking_lot::Mutex;

use crate::context::storage::Storage;
use crate::context::{Context, paths};
use crate::errno::Errno;
use crate::file::buffer::pieces::Seen;
use crate::file::inode::{FileState, Inode};
use crate::options::StagingOptions;
use crate::recovery::cause::Cause;
use crate::recovery::ledger::{self, Flag};
use crate::recovery::staging::record::{Header, Remains};
use crate::recovery::staging::{RECORD_BYTES_MAX, conflicts, frames};

/// One file's loss.
struct Loss {
    cause: Cause,
    /// The header of its records, without number and ranges.
    header: Header,
    bytes: u64,
    /// How many staged records the file has.
    staged: usize,
    /// What was in memory, by file offset.
    parts: Vec<(u64, Bytes)>,
    /// The directory and name to log if the volume does not have the file.
    name: Option<(u64, Bytes)>,
}

/// See the module. The ledger decides what programs are told.
pub(crate) struct LossLog {
    cx: Arc<Context>,
    storage: Arc<Storage>,
    /// Losses that are counted, but not yet logged and saved.
    waiting: Mutex<Vec<Loss>>,
    /// Held while a batch is handled. Batches share the search for paths.
    turn: tokio::sync::Mutex<()>,
}

impl LossLog {
    pub(crate) fn new(cx: &Arc<Context>, storage: &Arc<Storage>) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            storage: storage.clone(),
            waiting: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Reports the loss of what `state` holds. Call it before that data is dropped.
    pub(crate) fn report_loss(self: &Arc<Self>, inode: &Inode, state: &FileState, cause: Cause) {
        let mut parts = Vec::new();
        let is_in_memory_only =
            state.data.pieces().has_unsafe() || !state.data.staged().has_records();
        // Its writer gets ENOSPC or EDQUOT, and a copy of each attempt would let it fill this disk
        // instead. Mapped pages have no writer who could be told.
        let is_reported = state.data.is_rejected()
            && state.data.writer().is_some()
            && !state.data.staged().has_records();
        if is_in_memory_only && !is_reported && self.cx.options.staging.is_some() {
            state
                .data
                .pieces()
                .visit(0..state.data.pieces().end(), |offset, seen| {
                    if let Seen::Bytes(bytes) = seen {
                        parts.push((offset, Bytes::copy_from_slice(bytes)));
                    }
                });
        }
        self.queue_loss(Loss {
            cause,
            header: Header {
                volume: self.cx.volume.0,
                epoch: self.cx.epoch(),
                ino: inode.ino,
                number: 0,
                base_seq: state.data.base().data_seq,
                known_seq: state.data.base().known_seq,
                mtime: state.data.mtime_on_wire(),
                ranges: Vec::new(),
            },
            bytes: state.data.pieces().bytes(),
            staged: state.data.staged().records().len(),
            parts,
            name: inode.created_as.lock().clone(),
        });
    }

    /// Like [`Self::report_lost_record`], for a record that failed verification.
    pub(crate) fn report_damaged_record(self: &Arc<Self>, remains: Remains) {
        match remains {
            Remains::Header(header) => return self.report_lost_record(header, Cause::Damaged),
            Remains::Inode(ino) => {
                self.cx
                    .coherence
                    .inodes
                    .lose(ino, ledger::Loss::of_content(Cause::Damaged));
                self.cx.log_of(ino, |path| {
                    tracing::error!(path, "staged data is damaged and is not stored");
                });
            }
            // Any file may lack the data, so the loss counts as one of the whole mount.
            Remains::Nothing => {
                let loss = ledger::Loss::of_operation(Cause::Damaged, Errno::IO);
                self.cx
                    .coherence
                    .ledger
                    .record(self.cx.coherence.root(), loss);
            }
        }
        self.cx.metrics.lost_data(Cause::Damaged);
    }

    /// Reports a record that an earlier mount staged and that was moved to `conflicts`.
    pub(crate) fn report_lost_record(self: &Arc<Self>, header: Header, cause: Cause) {
        let mut loss = ledger::Loss::of_content(cause);
        if cause == Cause::Conflict {
            // The file has the complete version of another mount.
            loss = loss.without(&[Flag::Use, Flag::Publish]);
        }
        self.cx.coherence.inodes.lose(header.ino, loss);
        self.queue_loss(Loss {
            cause,
            bytes: header.ranges.iter().map(|(_, length)| length).sum(),
            header,
            staged: 1,
            parts: Vec::new(),
            name: None,
        });
    }

    fn queue_loss(self: &Arc<Self>, loss: Loss) {
        self.cx.metrics.lost_data(loss.cause);
        self.waiting.lock().push(loss);
        let log = self.clone();
        self.cx
            .runtime
            .spawn_boxed(async move { log.handle().await });
    }

    /// The mount ends without having flushed these files. Returns when all losses are logged and
    /// saved. Staged records stay where they are, because the next mount can still commit them.
    pub(crate) async fn report_last_losses(self: &Arc<Self>, unflushed: &[u64]) {
        let inodes = &self.cx.coherence.inodes;
        for inode in unflushed.iter().filter_map(|ino| inodes.get(*ino)) {
            let state = inode.state();
            if state.data.pieces().has_unsafe() {
                self.report_loss(&inode, &state, Cause::ForcedUnmount);
            }
        }
        self.handle().await;
    }

    /// Updates the gauge of saved records. Unlike the counter, it outlives a forced unmount.
    pub(crate) fn show_conflicts(&self) {
        let Some(options) = &self.cx.options.staging else {
            return;
        };
        match conflicts::count(&options.directory) {
            Ok(count) => self.cx.metrics.conflict_records.set(count as i64),
            Err(error) => tracing::warn!(%error, "cannot list staging/conflicts"),
        }
    }

    async fn handle(&self) {
        let (cx, store) = (&self.cx, &self.storage.store());
        let _turn = self.turn.lock().await;
        let mut losses = std::mem::take(&mut *self.waiting.lock());
        if losses.is_empty() {
            return;
        }
        let mut inos: Vec<u64> = losses.iter().map(|loss| loss.header.ino).collect();
        inos.extend(losses.iter().filter_map(|loss| Some(loss.name.as_ref()?.0)));
        // The data does not wait for the paths, since the cluster may be unreachable.
        let save_all = async {
            let mut saved = Vec::new();
            for loss in &mut losses {
                saved.push(match &cx.options.staging {
                    Some(options) => loss.save(options, store).await,
                    None => Ok(0),
                });
            }
            saved
        };
        let (saved, paths) = futures::join!(save_all, cx.paths(&inos));
        for (loss, saved) in losses.iter().zip(saved) {
            loss.log(cx, loss.path(&paths), saved).await;
        }
    }
}

impl Loss {
    /// Returns the number of records written. The store encrypts them as it does segments.
    async fn save(&mut self, options: &StagingOptions, store: &SegmentStore) -> io::Result<usize> {
        let mut parts = std::mem::take(&mut self.parts).into_iter().peekable();
        let mut records = 0;
        while parts.peek().is_some() {
            let mut header = self.header.clone();
            header.number = conflicts::next_number();
            let (mut data, mut bytes) = (Vec::new(), 0);
            while let Some((offset, part)) = parts.next_if(|_| bytes < RECORD_BYTES_MAX) {
                bytes += part.len() as u64;
                header.ranges.push((offset, part.len() as u64));
                data.push(part);
            }
            let built = store.build(SegmentId(header.number), frames(data.into_iter()));
            let (segment, _) = built.await.map_err(io::Error::other)?;
            let options = options.clone();
            blocking(move || conflicts::save(&options, &header, &segment)).await?;
            records += 1;
        }
        Ok(records)
    }

    fn path(&self, paths: &HashMap<u64, String>) -> Option<String> {
        paths.get(&self.header.ino).cloned().or_else(|| {
            let (parent, name) = self.name.as_ref()?;
            let name = String::from_utf8_lossy(name);
            Some(match paths.get(parent) {
                Some(parent) => format!("{}/{name}", parent.trim_end_matches('/')),
                None => format!("(directory {parent})/{name}"),
            })
        })
    }

    async fn log(&self, cx: &Context, path: Option<String>, saved: io::Result<usize>) {
        let (ino, bytes, staged) = (self.header.ino, self.bytes, self.staged);
        let has_records = staged > 0 || saved.as_ref().is_ok_and(|records| *records > 0);
        let folder = cx.options.staging.as_ref().filter(|_| has_records);
        let folder = folder.map(|options| options.directory.clone());
        if let (Some(folder), Some(path)) = (folder.clone(), path.clone())
            && let Err(error) = blocking(move || conflicts::save_path(&folder, ino, &path)).await
        {
            tracing::warn!(ino, %error, "cannot save the path of rejected data");
        }
        let copy = match (saved, folder.as_ref().and_then(|folder| folder.parent())) {
            (Err(error), _) => format!("could not be saved: {error}"),
            (Ok(_), Some(volume)) => format!("see `heliofs staging ls {}`", volume.display()),
            (Ok(_), None) => "none".to_owned(),
        };
        let path = path.unwrap_or_else(|| paths::unnamed(ino));
        let why = self.cause.explanation();
        if bytes == 0 && self.cause == Cause::ForcedPromotion {
            tracing::error!(
                ino,
                path,
                "committed data of this open file was lost in a forced promotion"
            );
        } else {
            tracing::error!(
                path,
                bytes,
                staged,
                why,
                copy,
                "uncommitted data is not stored"
            );
        }
    }
}

async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await?
}
