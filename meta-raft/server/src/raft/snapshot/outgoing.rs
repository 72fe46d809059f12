//! The sending side of a resumable snapshot transfer.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use heliofs_proto::v1::{self, transfer_snapshot_request::Step};
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::blocks::{self, BLOCK_BYTES, RANGE_BYTES};
use super::{SnapshotData, file_names, on_disk};
use crate::raft::network::PeerClient;

/// This bounds the memory of both sides, and allows 160 MiB/s at a round-trip time of 50 ms.
const BLOCKS_IN_FLIGHT: usize = 8;

/// The metrics of the snapshots that this node sends.
#[derive(Clone)]
pub(crate) struct SnapshotBytes {
    pub(crate) sent: IntCounter,
    pub(crate) reused: IntCounter,
}

impl SnapshotBytes {
    pub(crate) fn new() -> Self {
        let counter = |name: &str, help: &str| {
            IntCounter::new(name, help).expect("the name is a valid metric name")
        };
        Self {
            sent: counter(
                "heliofs_meta_snapshot_sent_bytes_total",
                "Bytes of Raft snapshots that this node has delivered",
            ),
            reused: counter(
                "heliofs_meta_snapshot_reused_bytes_total",
                "Bytes of Raft snapshots that a resumed transfer verified instead of sending",
            ),
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.sent.get() + self.reused.get()
    }
}

/// Makes one call of a transfer. The default request only tests whether the peer responds.
pub(crate) async fn call(
    mut client: PeerClient,
    request: v1::TransferSnapshotRequest,
    within: Duration,
) -> Result<v1::TransferSnapshotResponse, Status> {
    match timeout(within, client.transfer_snapshot(request)).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded(
            "the node did not respond in time",
        )),
    }
}

/// A transfer of one checkpoint, which outlives connections and restarts of the receiver.
pub(crate) struct Outgoing {
    data: SnapshotData,
    offer: v1::SnapshotOffer,
    /// The receiver's number for the transfer, while it has one.
    id: Option<u64>,
    /// The ranges that have been neither verified nor written under that number.
    remaining: Vec<v1::SnapshotRange>,
    stall_max: Duration,
    progressed: Mutex<Instant>,
    /// Everything has arrived once. Repeating that is not progress, or a checkpoint that the
    /// receiver cannot install would be kept and offered forever.
    was_complete: bool,
    bytes: SnapshotBytes,
}

impl Outgoing {
    pub(crate) async fn new(
        data: SnapshotData,
        header: v1::SnapshotHeader,
        stall_max: Duration,
        bytes: SnapshotBytes,
    ) -> Result<Self, Status> {
        let path = data.path().to_owned();
        let listed = on_disk(move || {
            let mut files = HashMap::new();
            for name in file_names(&path)? {
                let size = path.join(&name).metadata()?.len();
                files.insert(name, size);
            }
            Ok(files)
        });
        let (header, files) = (Some(header), listed.await?);
        Ok(Self {
            data,
            offer: v1::SnapshotOffer { header, files },
            id: None,
            remaining: Vec::new(),
            stall_max,
            progressed: Mutex::new(Instant::now()),
            was_complete: false,
            bytes,
        })
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.progressed.lock().elapsed() >= self.stall_max
    }

    /// Continues where the last attempt failed, and returns the receiver's vote.
    pub(crate) async fn attempt(
        &mut self,
        client: &PeerClient,
    ) -> Result<Option<v1::RaftVote>, Status> {
        let outcome = self.send(client).await;
        if outcome.as_ref().is_err_and(|it| it.code() == Code::Aborted) {
            self.id = None;
        }
        outcome
    }

    async fn send(&mut self, client: &PeerClient) -> Result<Option<v1::RaftVote>, Status> {
        if self.id.is_none() {
            let begun = self.step(client, Step::Begin(self.offer.clone())).await?;
            if begun.vote.is_some() {
                return Ok(begun.vote);
            }
            self.id = Some(begun.transfer);
            // A restart may have lost any block, so all of them are compared again.
            self.remaining.clear();
            for (file, size) in &self.offer.files {
                for offset in (0..*size).step_by(RANGE_BYTES) {
                    let file = file.clone();
                    self.remaining.push(v1::SnapshotRange { file, offset });
                }
            }
        }
        while let Some(range) = self.remaining.last() {
            self.send_range(client, range).await?;
            self.remaining.pop();
        }
        self.was_complete = true;
        Ok(self.step(client, Step::Install(true)).await?.vote)
    }

    async fn send_range(
        &self,
        client: &PeerClient,
        range: &v1::SnapshotRange,
    ) -> Result<(), Status> {
        let present = self.step(client, Step::Hash(range.clone())).await?;
        let mut hashes = present.hashes.into_iter();
        let end = self.offer.files[&range.file].min(range.offset + RANGE_BYTES as u64);
        let mut offsets = (range.offset..end).step_by(BLOCK_BYTES);
        let mut in_flight = FuturesUnordered::new();
        let mut reused = 0;
        loop {
            while in_flight.len() < BLOCKS_IN_FLIGHT
                && let Some(offset) = offsets.next()
            {
                in_flight.push(self.send_block(client, &range.file, offset, hashes.next()));
            }
            match in_flight.next().await {
                Some(outcome) => reused += outcome?,
                None => break,
            }
        }
        // Only now, because comparing the same blocks before each failure is not progress.
        self.progress(&self.bytes.reused, reused);
        Ok(())
    }

    /// Sends a block unless it has the hash `present`. Returns the bytes that this saved.
    async fn send_block(
        &self,
        client: &PeerClient,
        file: &str,
        offset: u64,
        present: Option<Bytes>,
    ) -> Result<u64, Status> {
        let (path, file) = (self.data.path().join(file), file.to_owned());
        let read = on_disk(move || {
            let data = Bytes::from(blocks::read(&path, offset)?);
            let is_present = present.is_some_and(|hash| hash == blocks::hash(&data));
            let crc32 = crc32fast::hash(&data);
            Ok((
                v1::SnapshotBlock {
                    file,
                    offset,
                    data,
                    crc32,
                },
                is_present,
            ))
        });
        let (block, is_present) = read.await?;
        let length = block.data.len() as u64;
        if is_present {
            return Ok(length);
        }
        self.step(client, Step::Write(block)).await?;
        self.progress(&self.bytes.sent, length);
        Ok(0)
    }

    fn progress(&self, counter: &IntCounter, bytes: u64) {
        counter.inc_by(bytes);
        if !self.was_complete {
            *self.progressed.lock() = Instant::now();
        }
    }

    async fn step(
        &self,
        client: &PeerClient,
        step: Step,
    ) -> Result<v1::TransferSnapshotResponse, Status> {
        let request = v1::TransferSnapshotRequest {
            transfer: self.id.unwrap_or_default(),
            step: Some(step),
        };
        call(client.clone(), request, self.stall_max).await
    }
}
