//! The receiving side of a resumable snapshot transfer.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{self, transfer_snapshot_request::Step};
use openraft::Snapshot;
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::blocks::Partial;
use super::{SnapshotData, on_disk, parse_header};
use crate::grpc::checks::internal;
use crate::raft::types::{SnapshotMeta, Vote};
use crate::raft::{Raft, wire};
use crate::store::{LogStore, State};

/// How often the node checks whether it still needs a partial snapshot.
const TIDY_EVERY: Duration = Duration::from_secs(60);

type Outcome = Result<v1::TransferSnapshotResponse, Status>;

struct Transfer {
    id: u64,
    vote: Vote,
    meta: SnapshotMeta,
    files: Partial,
}

#[derive(Default)]
struct Slot {
    transfer: Option<Arc<Transfer>>,
    /// A step has arrived since the last check for a needless snapshot.
    is_used: bool,
}

impl Slot {
    fn get(&self, id: u64) -> Result<Arc<Transfer>, Status> {
        let current = self.transfer.clone().filter(|it| it.id == id);
        current.ok_or_else(|| Status::aborted("the transfer must begin again"))
    }
}

/// Receives one snapshot at a time. A new transfer ends the previous one and inherits its files.
#[derive(Clone)]
pub(crate) struct Incoming {
    raft: Raft,
    state: State,
    slot: Arc<Mutex<Slot>>,
}

impl Incoming {
    pub(crate) fn new(raft: Raft, state: State) -> Self {
        let slot = Arc::default();
        Self { raft, state, slot }
    }

    /// Runs a step to its end even if the caller hangs up. Otherwise its write could outlive the
    /// lock, and change a block that the next transfer has already verified.
    pub(crate) async fn step(&self, from: u64, request: v1::TransferSnapshotRequest) -> Outcome {
        let task = spawn_boxed(self.clone().perform(from, request));
        task.await.map_err(internal)?
    }

    async fn perform(self, from: u64, request: v1::TransferSnapshotRequest) -> Outcome {
        let mut response = v1::TransferSnapshotResponse::default();
        let Some(step) = request.step else {
            return Ok(response);
        };
        let mut slot = self.slot.lock().await;
        slot.is_used = true;
        match step {
            Step::Begin(offer) => {
                let (vote, meta) = parse_header(offer.header)?;
                if let Some(vote) = self.decline(vote, &meta).await? {
                    response.vote = Some(wire::vote_to_wire(&vote));
                    return Ok(response);
                }
                tracing::info!(from, last = ?meta.last_log_id, "receiving a snapshot");
                slot.transfer = None;
                let (path, sizes) = (self.state.incoming_path(), offer.files);
                let files = on_disk(move || Partial::open(path, sizes)).await?;
                let id = rand::random();
                slot.transfer = Some(Arc::new(Transfer {
                    id,
                    vote,
                    meta,
                    files,
                }));
                response.transfer = id;
            }
            Step::Hash(range) => {
                let transfer = slot.get(request.transfer)?;
                response.hashes = on_disk(move || transfer.files.hashes(&range)).await?;
            }
            Step::Write(block) => {
                let transfer = slot.get(request.transfer)?;
                on_disk(move || transfer.files.write(&block)).await?;
            }
            Step::Install(_) => {
                let transfer = slot.get(request.transfer)?;
                slot.transfer = None;
                response.vote = Some(wire::vote_to_wire(&self.install(transfer).await?));
            }
        }
        Ok(response)
    }

    /// This node's vote, if the sender has been deposed or the snapshot is already installed.
    async fn decline(&self, vote: Vote, meta: &SnapshotMeta) -> Result<Option<Vote>, Status> {
        // The sender counts the response as a heartbeat, so Raft must see one.
        let heartbeat = self.raft.append_entries(AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        });
        if let Err(AppendError::HigherVote(higher)) = heartbeat.await.map_err(internal)? {
            return Ok(Some(higher));
        }
        let last = meta.last_log_id.map(|id| id.index);
        Ok((self.state.flushed_index() >= last).then_some(vote))
    }

    async fn install(&self, transfer: Arc<Transfer>) -> Result<Vote, Status> {
        let (vote, meta, state) = (transfer.vote, transfer.meta.clone(), self.state.clone());
        let moved = on_disk(move || {
            let complete = transfer.files.finish()?;
            let data = SnapshotData::temporary(state.receiving()?);
            fs::rename(complete, data.path())?;
            Ok(data)
        });
        let snapshot = moved.await?;
        let installed = self
            .raft
            .install_full_snapshot(vote, Snapshot { meta, snapshot });
        Ok(installed.await.map_err(internal)?.vote)
    }

    /// Removes a partial snapshot once the log has advanced without it, as it does under a new
    /// leader with a longer log. A failure is logged and retried.
    pub(crate) async fn run(self, log: LogStore, cancel: CancellationToken) {
        loop {
            let before = log.last();
            let pause = tokio::time::sleep(TIDY_EVERY);
            if cancel.run_until_cancelled(pause).await.is_none() {
                return;
            }
            let Ok(mut slot) = self.slot.try_lock() else {
                continue;
            };
            if std::mem::take(&mut slot.is_used) || log.last() == before {
                continue;
            }
            slot.transfer = None;
            if let Err(error) = tokio::fs::remove_dir_all(self.state.incoming_path()).await
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, "cannot remove a partial snapshot");
            }
        }
    }
}
