//! The result of a promotion: what was lost, and which files are incomplete.

use std::time::{Duration, Instant, SystemTime};

use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use serde::Serialize;

use super::incomplete::{self, Incomplete};
use crate::mirror::{as_text, as_text_or_null, millis};

/// What happened to one volume when a whole cluster was promoted.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Attempt {
    /// It accepts writes now.
    Succeeded(Promoted),
    /// Its promotion was rejected or failed.
    Failed(NotPromoted),
}

/// A promotion that was rejected or failed.
#[derive(Clone, Debug, Serialize)]
pub struct NotPromoted {
    /// The volume's name.
    pub volume: String,
    promoted: bool,
    /// Why, and how to continue.
    #[serde(flatten)]
    pub error: Error,
}

impl Attempt {
    pub(super) fn new(volume: String, outcome: Result<Promoted>) -> Self {
        match outcome {
            Ok(promoted) => Self::Succeeded(promoted),
            Err(error) => Self::Failed(NotPromoted {
                volume,
                promoted: false,
                error,
            }),
        }
    }
}

/// How a volume came to accept writes.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Promoted {
    /// It was the source, and its successor was never promoted.
    TakenBack(TakenBack),
    /// It was a mirror, and a new epoch has begun.
    Begun(Box<Begun>),
}

/// A hand-over that was undone.
#[derive(Clone, Debug, Serialize)]
pub struct TakenBack {
    /// The volume's name.
    pub volume: String,
    pub(super) promoted: bool,
    /// The position after which it continues.
    #[serde(rename = "taken_back_at", serialize_with = "as_text")]
    pub at: Position,
}

/// A promotion that took effect.
#[derive(Clone, Debug, Serialize)]
pub struct Begun {
    /// The volume's name.
    pub volume: String,
    pub(super) promoted: bool,
    /// The last position of the source that the mirror had applied.
    #[serde(rename = "last_position", serialize_with = "as_text")]
    pub last: Position,
    /// The first position of the new epoch.
    #[serde(rename = "first_position", serialize_with = "as_text")]
    pub first: Position,
    /// Whether the promotion was forced.
    #[serde(skip)]
    pub forced: bool,
    /// The replication lag in milliseconds. It is 0 for a planned promotion.
    pub lag_ms: u64,
    /// What was lost.
    #[serde(flatten)]
    pub loss: Loss,
    /// How many objects the replica bucket lacks.
    #[serde(rename = "objects_at_source_only")]
    pub source_only: u64,
    /// How long the promotion took, in seconds.
    pub seconds: f64,
    /// Whether a fence store was used.
    pub fenced: bool,
    /// How long it waited for the source's lease to expire, in milliseconds.
    pub lease_waited_ms: u64,
    /// What else was given up, such as commits that the backup has or the fence store.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The mounts of this region that stay read-only until they are mounted again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub read_only_mounts: Vec<String>,
    /// The files that need objects of the source bucket. Only a forced promotion searches for them.
    /// `None` before the search, and if it failed.
    #[serde(flatten, serialize_with = "incomplete::as_fields")]
    pub incomplete: Option<Incomplete>,
    /// Why that search failed.
    #[serde(skip)]
    pub search_error: Option<Error>,
}

impl Promoted {
    /// Looks for the files that are not complete, until then. Not before the promotion took effect: the region waits for its
    /// volume, and nobody for this.
    pub(super) async fn look(&mut self, target: &Target, until: Instant) {
        let Self::Begun(begun) = self else { return };
        let found = match begun.forced && begun.source_only > 0 {
            true => tokio::time::timeout_at(until.into(), Incomplete::remaining(target))
                .await
                .unwrap_or_else(|_| Err(Error::new("the search timed out"))),
            false => Ok(Incomplete::default()),
        };
        match found {
            Ok(found) => begun.incomplete = Some(found),
            Err(error) => begun.search_error = Some(error),
        }
    }
}

/// What a promotion lost, as far as the mirror can know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "LossFields")]
pub enum Loss {
    /// Nothing, because the promotion was planned.
    None,
    /// At least this. Changes that the source acknowledged after `last_heard` are also lost.
    Known {
        /// How many entries up to `head` the mirror lacks.
        entries: u64,
        /// The source's position at the last contact.
        head: Position,
        /// How long ago the last contact was.
        silent: Duration,
        /// When the last contact was, by this machine's clock.
        last_heard: SystemTime,
    },
    /// The mirror's current leader has never been in contact with the source.
    Unknown,
}

impl Loss {
    /// Of a forced promotion after `last`.
    pub(super) fn known(status: &v1::MirrorStatus, last: Position) -> Self {
        let Some(head) = status.source_head.map(Position::from) else {
            return Self::Unknown;
        };
        // A source that is a mirror had heard of the writer still earlier.
        let Some(upstream) = status.upstream.as_ref().map_or(Some(0), |it| it.lag_ms) else {
            return Self::Unknown;
        };
        let silent = Duration::from_millis(status.contact_ms.unwrap_or_default() + upstream);
        Self::Known {
            entries: head.seq.saturating_sub(last.seq),
            head,
            silent,
            last_heard: SystemTime::now() - silent,
        }
    }
}

#[derive(Default, Serialize)]
struct LossFields {
    lost_entries_known: Option<u64>,
    #[serde(serialize_with = "as_text_or_null")]
    source_known_up_to: Option<Position>,
    source_silent_ms: Option<u64>,
    source_last_heard: Option<String>,
}

impl From<Loss> for LossFields {
    fn from(loss: Loss) -> Self {
        match loss {
            Loss::None => Self {
                lost_entries_known: Some(0),
                ..Self::default()
            },
            Loss::Known {
                entries,
                head,
                silent,
                last_heard,
            } => Self {
                lost_entries_known: Some(entries),
                source_known_up_to: Some(head),
                source_silent_ms: Some(millis(silent)),
                source_last_heard: Some(clock(last_heard)),
            },
            Loss::Unknown => Self::default(),
        }
    }
}

fn clock(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

impl std::fmt::Display for Loss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::None => write!(f, "lost: nothing"),
            Self::Known {
                entries,
                head,
                silent,
                last_heard,
            } => {
                let (time, ago) = (clock(*last_heard), silent.as_secs_f64());
                match entries {
                    0 => write!(
                        f,
                        "lost: any changes that the source made after {time} ({ago:.1} s ago). It was \
                         last heard of then, and the mirror has all earlier ones"
                    ),
                    _ => write!(
                        f,
                        "lost: {} up to {head}, and any that the source made after {time} \
                         ({ago:.1} s ago), when it was last heard of",
                        crate::health::text::count(*entries, "change")
                    ),
                }
            }
            Self::Unknown => write!(
                f,
                "lost: not known; the mirror's leader has had no contact with the source since its election, and any \
                 changes that the source acknowledged after that position are lost"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_loss_is_counted_as_far_as_it_is_known_and_never_called_nothing() {
        let at = |seq| v1::Position { epoch: 2, seq };
        let mut status = v1::MirrorStatus {
            source_head: Some(at(50)),
            contact_ms: Some(7000),
            ..v1::MirrorStatus::default()
        };
        let loss = Loss::known(&status, at(38).into());
        let shown = json!(loss);
        assert_eq!(shown["lost_entries_known"], 12);
        assert_eq!(shown["source_known_up_to"], "2:50");
        assert_eq!(shown["source_silent_ms"], 7000);
        assert!(loss.to_string().contains("12 changes up to 2:50"), "{loss}");
        assert!(loss.to_string().contains("7.0 s ago"), "{loss}");
        let none_known = Loss::known(&status, at(50).into()).to_string();
        assert!(none_known.contains("has all earlier ones"), "{none_known}");
        status.source_head = None;
        let loss = Loss::known(&status, at(38).into());
        let shown = json!(loss);
        assert!(shown["lost_entries_known"].is_null(), "{shown}");
        assert!(loss.to_string().contains("not known"), "{loss}");
    }

    #[test]
    fn every_outcome_serializes_with_its_released_fields() {
        let at = |epoch, seq| Position::from(v1::Position { epoch, seq });
        let begun = Begun {
            volume: "a".to_owned(),
            promoted: true,
            last: at(0, 8),
            first: at(1, 9),
            forced: false,
            lag_ms: 0,
            loss: Loss::None,
            source_only: 2,
            seconds: 0.5,
            fenced: true,
            lease_waited_ms: 3,
            warnings: Vec::new(),
            read_only_mounts: Vec::new(),
            incomplete: None,
            search_error: Some(Error::new("timed out")),
        };
        let back = TakenBack {
            volume: "b".to_owned(),
            promoted: true,
            at: at(0, 4),
        };
        let attempts = [
            Attempt::Succeeded(Promoted::Begun(Box::new(begun))),
            Attempt::Succeeded(Promoted::TakenBack(back)),
            Attempt::new("c".to_owned(), Err(Error::new("no"))),
        ];
        let expected = json!([
            {
                "volume": "a", "promoted": true, "last_position": "0:8", "first_position": "1:9",
                "lag_ms": 0, "objects_at_source_only": 2, "seconds": 0.5, "fenced": true,
                "lease_waited_ms": 3, "lost_entries_known": 0, "source_known_up_to": null,
                "source_silent_ms": null, "source_last_heard": null,
                "incomplete_files": null, "incomplete_file_names": null,
            },
            { "volume": "b", "promoted": true, "taken_back_at": "0:4" },
            { "volume": "c", "promoted": false, "error": "no", "hint": null, "code": 1 },
        ]);
        assert_eq!(json!(attempts), expected);
    }
}
