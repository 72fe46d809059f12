//! Consistency tokens: positions that are taken at the source and waited for at a mirror.

use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::text::{plural, span};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use serde::Serialize;

use super::{as_text, millis, position};

/// The result of [`take`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ConsistencyToken {
    /// The volume's name.
    pub volume: String,
    /// Its position.
    #[serde(serialize_with = "as_text")]
    pub token: Position,
}

/// How to wait.
#[derive(Clone, Copy, Debug)]
pub struct WaitOptions {
    /// Also wait until the replica bucket has every object that is referenced at the position.
    pub data: bool,
    /// How long to wait at most.
    pub timeout: Duration,
}

/// The result of [`wait`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Waited {
    /// The volume's name.
    pub volume: String,
    /// Where the mirror is now, which may be past the token.
    #[serde(flatten)]
    pub reached: Reached,
    /// How long the wait took, in milliseconds.
    pub waited_ms: u64,
}

/// A position of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Reached {
    /// The metadata is applied up to here.
    Applied(#[serde(serialize_with = "as_text")] Position),
    /// The replica bucket also has the data up to here.
    Complete(#[serde(serialize_with = "as_text")] Position),
}

/// Returns the volume's current position. At the source it covers every acknowledged change.
///
/// # Errors
///
/// The cluster does not respond, or it has no such volume.
pub async fn take(target: &Target) -> Result<ConsistencyToken> {
    let volume = target.cluster.get_volume(&target.volume).await?;
    Ok(ConsistencyToken {
        volume: target.volume.clone(),
        token: position(volume.position),
    })
}

/// Waits until the mirror `target` has reached `token`.
///
/// # Errors
///
/// [`ErrorKind::Unavailable`] if the time runs out, or any error of the cluster.
pub async fn wait(target: &Target, token: Position, options: WaitOptions) -> Result<Waited> {
    let WaitOptions { data, timeout } = options;
    let begun = Instant::now();
    let waited = target
        .cluster
        .mirror_wait(&target.volume, token, data, timeout);
    let (has_reached, at) = waited.await?;
    let (what, reached) = match data {
        true => ("complete", Reached::Complete(at)),
        false => ("applied", Reached::Applied(at)),
    };
    if !has_reached {
        return Err(Error::new(format!(
            "{} has not reached {token} within {}: {what} is {at}",
            target.volume,
            span(timeout)
        ))
        .with_kind(ErrorKind::Unavailable)
        .hint("`heliofs mirror status` shows the mirror's state"));
    }
    if data {
        expect_no_quarantine(target).await?;
    }
    Ok(Waited {
        volume: target.volume.clone(),
        reached,
        waited_ms: millis(begun.elapsed()),
    })
}

/// The complete position passes the objects that could not be copied.
async fn expect_no_quarantine(target: &Target) -> Result<()> {
    let volume = target.cluster.get_volume(&target.volume).await?;
    if volume.second.is_none() {
        return Ok(());
    }
    let status = match target.cluster.mirror_status(Some(&target.volume)).await {
        // A token for one directory may wait, but not read the status.
        Err(meta_client::ClusterError::Denied(_)) => return Ok(()),
        status => status?,
    };
    let copies = status.into_iter().find_map(|it| it.copies);
    match copies.map_or(0, |it| it.quarantined_segments) {
        0 => Ok(()),
        count => Err(Error::new(format!(
            "{} could not be copied from the source bucket",
            plural(count, "object", "objects")
        ))
        .hint("`heliofs mirror status --missing` lists them; `heliofs mirror bucket --retry` retries them")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_field_of_the_position_is_named_after_what_was_waited_for() {
        let at = "1:7".parse().unwrap();
        for (reached, field) in [
            (Reached::Applied(at), "applied"),
            (Reached::Complete(at), "complete"),
        ] {
            let waited = Waited {
                volume: "v".to_owned(),
                reached,
                waited_ms: 3,
            };
            assert_eq!(
                json!(waited),
                json!({ "volume": "v", field: "1:7", "waited_ms": 3 })
            );
        }
    }
}
