//! [`Copier`]: copies the content of files from the past into the volume.
//!
//! Nobody else can reach the new files, so their data is uploaded and committed without opening
//! them. That saves the commands of a write delegation for each file.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use heliofs_proto::limits::FRAME_BYTES_MAX;
use heliofs_proto::v1::{self, Attr, FsError, command::Op};
use heliofs_sdk::internal::{Client, KeySource, Role, Setup, Target, While, attach, regions};
use heliofs_sdk::{Config, Error, Result};
use heliofs_vfs::Errno;
use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::data::Seek;
use heliofs_vfs::fs::file::{FileHandle, OpenHow};
use meta_client::{ClientError, Session};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::backup::ReadOptions;
use crate::volume::required_key;

/// The most data of one file, and of all files, that has been read and is not committed yet.
const FILE_BUFFER_BYTES: u64 = 2 * FRAME_BYTES_MAX;
const BUFFER_BYTES: usize = 2 * FILE_BUFFER_BYTES as usize;

/// Each piece costs a commit, so small segments do not make pieces smaller than this.
const PIECE_BYTES_MIN: u64 = 1 << 20;

/// How often one piece is uploaded if the cluster no longer accepts its segment.
const UPLOADS_MAX: usize = 3;

pub(crate) struct Copier {
    from: Client,
    to: Client,
    piece_bytes: u64,
    /// Has a permit for each of [`BUFFER_BYTES`].
    buffer: Semaphore,
    /// The session of `from`, in which the originals are read.
    pub(crate) source: Session,
    pub(crate) cancel: CancellationToken,
}

struct Piece {
    offset: u64,
    bytes: Bytes,
}

impl Copier {
    pub(super) async fn open(
        past: &Target,
        live: &Target,
        segment_bytes: u64,
        options: &ReadOptions,
    ) -> Result<Self> {
        let from = client(past, true, options).await?;
        match client(live, false, options).await {
            Ok(to) => Ok(Self {
                source: from.fs.session(),
                cancel: options.cancel.clone(),
                piece_bytes: segment_bytes.clamp(PIECE_BYTES_MIN, FRAME_BYTES_MAX),
                buffer: Semaphore::new(BUFFER_BYTES),
                from,
                to,
            }),
            Err(error) => {
                stop(&from).await;
                Err(error)
            }
        }
    }

    /// Gives the empty file `target` the data, holes and size of `source`, durably.
    pub(crate) async fn copy(&self, source: &Attr, target: u64) -> Result<()> {
        if source.size == 0 {
            return Ok(());
        }
        let buffer = self
            .buffer
            .acquire_many(source.size.min(FILE_BUFFER_BYTES) as u32);
        let _buffer = buffer.await.expect("it is never closed");
        let from = &self.from.fs;
        let opened = from.open(source.ino, OpenHow::default(), Caller::default());
        let handle = opened.await.map_err(errno)?.handle;
        let reader = from.file(handle).map_err(errno)?;
        let copied = self.pieces(&reader, target, source.size).await;
        copied.and(from.release(handle).await.map_err(errno))
    }

    /// Reads in order, which keeps the read-ahead going, and uploads concurrently.
    async fn pieces(&self, reader: &FileHandle, ino: u64, size: u64) -> Result<()> {
        let mut has_data = false;
        let at_once = (FILE_BUFFER_BYTES / self.piece_bytes) as usize;
        stream::try_unfold(0..0, |data| self.read(reader, data, size))
            .try_for_each_concurrent(at_once, |piece| {
                has_data = true;
                self.store(piece, ino, size)
            })
            .await?;
        if !has_data {
            let resize = v1::SetAttr {
                ino,
                size: Some(size),
                ..v1::SetAttr::default()
            };
            self.change(Op::SetAttr(resize)).await?;
        }
        Ok(())
    }

    /// Reads the first piece of `data`, a range without holes, and returns the rest of it. An empty
    /// range continues after the next hole.
    async fn read(
        &self,
        reader: &FileHandle,
        mut data: Range<u64>,
        size: u64,
    ) -> Result<Option<(Piece, Range<u64>)>> {
        let from = &self.from.fs;
        if data.start >= size {
            return Ok(None);
        }
        if data.is_empty() {
            let start = match from.seek(reader, data.start, Seek::Data).await {
                Err(Errno::NXIO) => return Ok(None),
                found => found.map_err(errno)?,
            };
            data = start..from.seek(reader, start, Seek::Hole).await.map_err(errno)?;
        }
        let (offset, length) = (data.start, self.piece_bytes.min(data.end - data.start));
        let bytes = from.read(reader, offset, length).await.map_err(|failed| {
            let cause = from.read_failure(reader);
            let error = cause.map_or_else(|| errno(failed), Error::from);
            error.context("read the earlier data")
        })?;
        if bytes.is_empty() {
            return Err(Error::damaged("a file is shorter than its recorded size"));
        }
        data.start += bytes.len() as u64;
        Ok(Some((Piece { offset, bytes }, data)))
    }

    async fn store(&self, Piece { offset, bytes }: Piece, ino: u64, size: u64) -> Result<()> {
        let to = &self.to.fs;
        let commit = |segments, extent| {
            let files = vec![v1::FileCommit {
                ino,
                extents: vec![extent],
                size_min: size,
                ..v1::FileCommit::default()
            }];
            self.change(Op::Commit(v1::Commit { segments, files }))
        };
        if offset == 0 && size <= to.inline_bytes_max() {
            let extent = v1::Extent {
                length: bytes.len() as u64,
                inline_bytes: bytes,
                ..v1::Extent::default()
            };
            return Ok(commit(Vec::new(), extent).await?);
        }
        let mut uploads = 1;
        loop {
            // A task of its own lets checksums and signatures use all cores. The set aborts it if
            // the restore is interrupted.
            let (mut upload, fs, frame) = (JoinSet::new(), Arc::clone(to), vec![bytes.clone()]);
            upload.spawn(async move { fs.place(offset, frame).await });
            let placed = upload.join_next().await.expect("the set has a task");
            let placed = placed.while_("upload the data")?.map_err(errno)?;
            let (segment, extent) = placed.name();
            let committed = commit(vec![segment], extent).await;
            // A commit to a file that is gone takes effect, and frees the segment.
            if matches!(committed, Err(ClientError::Verdict(it)) if it != FsError::Stale) {
                placed.refused();
            }
            match committed {
                // The session was replaced, or a segment shared with other files was compacted.
                Err(ClientError::Verdict(FsError::SegmentFenced)) if uploads < UPLOADS_MAX => {
                    uploads += 1
                }
                committed => return Ok(committed?),
            }
        }
    }

    /// Only the session that uploaded a segment may commit it.
    async fn change(&self, op: Op) -> Result<(), ClientError> {
        let root = v1::Caller {
            pid: std::process::id(),
            ..v1::Caller::default()
        };
        self.to.fs.session().mutate(root, op).await.map(drop)
    }

    /// Every file was flushed or has failed the restore, so nothing is left to store.
    pub(super) async fn close(self) {
        stop(&self.from).await;
        stop(&self.to).await;
    }
}

fn errno(errno: Errno) -> Error {
    Error::from_errno(errno.number())
}

async fn client(target: &Target, read_only: bool, options: &ReadOptions) -> Result<Client> {
    let mut config = Config::default();
    (config.read_only, config.background_jobs) = (read_only, false);
    let key = options.key.clone();
    let setup = Setup {
        key: KeySource::new(move || required_key(key.as_ref())),
        ..Setup::new(config)
    };
    let regions = regions::collect([target.region()]);
    let attached = attach(setup, regions, Role::Library, String::new()).await?;
    attached.start().await
}

async fn stop(client: &Client) {
    client.fs.stop();
    client.fs.session().detach().await;
    client.stop();
}
