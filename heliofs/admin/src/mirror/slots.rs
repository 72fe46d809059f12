//! Replication slots, which make a source retain its changelog and segments for a mirror.

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, change_slot_request};
use heliofs_sdk::Result;
use heliofs_sdk::internal::Target;
use meta_client::Cluster;
use serde::Serialize;

use super::{as_text, position};

/// A replication slot.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Slot {
    /// The volume's name.
    pub volume: String,
    /// The slot's name, which is the mirror's.
    pub mirror: String,
    /// `kept`, `paused`, or `invalid` if nothing is retained for it any more.
    pub state: &'static str,
    /// Why it is invalid. It is empty otherwise.
    pub why: String,
    /// The position that the mirror has applied. The changelog is retained from here.
    #[serde(serialize_with = "as_text")]
    pub applied: Position,
    /// The latest position whose objects are all in the mirror's bucket.
    #[serde(serialize_with = "as_text")]
    pub complete: Position,
    /// Segments that were freed after this position are retained.
    #[serde(serialize_with = "as_text")]
    pub oldest: Position,
    /// The most changelog that is retained, in bytes.
    pub log_cap_bytes: u64,
    /// The id of the mirror's cluster, as 8 hex digits.
    pub cluster: String,
}

/// A slot and how far behind it is.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct SlotStatus {
    /// The slot.
    #[serde(flatten)]
    pub slot: Slot,
    /// The volume's position.
    #[serde(serialize_with = "as_text")]
    pub head: Position,
    /// Approximately how much changelog is retained for it, in bytes.
    pub log_bytes: u64,
    /// Milliseconds since the mirror last reported.
    pub silent_ms: u64,
    /// What the mirror has just said that it is doing, as in `mirror status`.
    pub doing: Option<String>,
}

/// What to do with a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stop replication. The changelog and segments are retained up to the slot's cap.
    Pause,
    /// Continue replication.
    Resume,
    /// Delete the slot. A mirror that is still running creates a new one and reloads.
    Delete,
}

/// The result of [`change`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Changed {
    /// The volume's name.
    pub volume: String,
    /// The slot's name.
    pub mirror: String,
    /// `paused`, `resumed` or `deleted`.
    pub state: &'static str,
}

impl Slot {
    fn new(volume: String, slot: v1::MirrorSlot) -> Self {
        Self {
            volume,
            mirror: slot.name,
            state: match (slot.invalid.is_empty(), slot.paused) {
                (false, _) => "invalid",
                (true, true) => "paused",
                (true, false) => "kept",
            },
            why: slot.invalid,
            applied: position(slot.applied),
            complete: position(slot.complete),
            oldest: position(slot.oldest),
            log_cap_bytes: slot.log_bytes_max,
            cluster: format!("{:08x}", slot.cluster_id),
        }
    }

    /// Whether it belongs to `heliofs dump --hold`, which retains objects and follows nothing.
    pub fn holds_a_dump(&self) -> bool {
        self.applied == heliofs_proto::v1::MirrorSlot::HAS_ALL_LOG.into()
    }
}

/// Creates the slot `mirror` at the source `target`. `log_cap` is in bytes, and defaults to 1 GiB.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn create(target: &Target, mirror: &str, log_cap: Option<u64>) -> Result<Slot> {
    let request = v1::CreateSlotRequest {
        volume: target.volume.clone(),
        mirror: mirror.to_owned(),
        log_bytes_max: log_cap.unwrap_or(0),
        ..Default::default()
    };
    let slot = target.cluster.create_slot(request).await?;
    Ok(Slot::new(target.volume.clone(), slot))
}

/// Lists the slots of one volume, or of all volumes.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn list(cluster: &Cluster, volume: Option<&str>) -> Result<Vec<SlotStatus>> {
    let listed = cluster.list_slots(volume).await?.into_iter();
    let slots = listed.map(|status| SlotStatus {
        slot: Slot::new(status.volume, status.slot.unwrap_or_default()),
        head: position(status.head),
        log_bytes: status.log_bytes,
        silent_ms: status.silent_ms,
        doing: Some(status.doing).filter(|it| !it.is_empty()),
    });
    Ok(slots.collect())
}

/// Pauses, resumes or deletes the slot `mirror` at the source `target`.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn change(target: &Target, mirror: &str, change: Change) -> Result<Changed> {
    let (change, state) = match change {
        Change::Pause => (change_slot_request::Change::Pause(true), "paused"),
        Change::Resume => (change_slot_request::Change::Pause(false), "resumed"),
        Change::Delete => (change_slot_request::Change::Delete(true), "deleted"),
    };
    let request = v1::ChangeSlotRequest {
        volume: target.volume.clone(),
        mirror: mirror.to_owned(),
        change: Some(change),
    };
    target.cluster.change_slot(request).await?;
    Ok(Changed {
        volume: target.volume.clone(),
        mirror: mirror.to_owned(),
        state,
    })
}
