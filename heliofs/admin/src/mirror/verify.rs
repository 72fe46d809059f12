//! Compares a mirror's metadata with its source's.

mod comparison;

use std::time::Duration;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::MirrorState;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use serde::Serialize;

pub use self::comparison::{Difference, Found, Volumes};
use self::comparison::{Side, compare};
use super::{as_text, as_text_or_null};

/// The result of [`verify`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Verification {
    /// The volume's name at the mirror.
    pub volume: String,
    /// `first_differing_position` if there is one, and otherwise `position`.
    #[serde(serialize_with = "as_text")]
    pub index: Position,
    /// Which of the two `index` is: `diverged` or `compared`.
    pub index_is: &'static str,
    /// The position at which the source was read.
    #[serde(serialize_with = "as_text")]
    pub position: Position,
    /// The position at which the mirror was read. It differs only if the mirror has stopped.
    #[serde(serialize_with = "as_text")]
    pub mirror_position: Position,
    /// Why the mirror stopped, if it did.
    #[serde(skip)]
    pub stop_reason: String,
    /// The first position at which the continuous comparison of digests found a difference.
    #[serde(serialize_with = "as_text_or_null")]
    pub first_differing_position: Option<Position>,
    /// The records that differ.
    #[serde(flatten)]
    pub found: Found,
}

/// Compares every record of the mirror `target` with its source. Differences are a part of the
/// result, not an error.
///
/// `connect` gets the source's META-URL as the mirror knows it, and returns a client for the source.
///
/// # Errors
///
/// `target` is not a mirror, a cluster does not respond, or the mirror does not reach the source's
/// position within `timeout`.
pub async fn verify(
    target: &Target,
    connect: impl FnOnce(&str) -> Result<Cluster>,
    timeout: Duration,
) -> Result<Verification> {
    let status = target.cluster.mirror_status(Some(&target.volume)).await?;
    let status = status.into_iter().next().unwrap_or_default();
    let diverged = status.diverged.map(Position::from);
    let mirror = status.mirror;
    let mirror = mirror.ok_or_else(|| Error::no_mirror(&target.volume))?;
    // It will not come to the source's position any more: what it has is compared with what the source has now.
    let stopped = mirror.state() == MirrorState::Stopped;
    let source = connect(&mirror.source)?;
    let volumes = Volumes {
        source: &source,
        source_name: &mirror.volume,
        mirror: &target.cluster,
        mirror_name: &target.volume,
    };
    let (mut one, mut other) = match stopped {
        true => (
            Side::open(&source, &mirror.volume).await?,
            Side::open(&target.cluster, &target.volume).await?,
        ),
        false => volumes.open_both(timeout).await?,
    };
    let found = compare(&mut one, &mut other).await?;
    let (index, index_is) = match diverged {
        Some(first) => (first, "diverged"),
        None => (one.position(), "compared"),
    };
    Ok(Verification {
        volume: target.volume.clone(),
        index,
        index_is,
        position: one.position(),
        mirror_position: other.position(),
        stop_reason: mirror.reason,
        first_differing_position: diverged,
        found,
    })
}
