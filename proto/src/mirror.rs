//! The state of a mirror, and what its status says about its lag.

use std::fmt;
use std::time::Duration;

use crate::ids::UnixNanos;
use crate::v1;

/// What replication is doing. The wire and `--json` carry its [name](Self::name).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doing {
    /// The leader has not heard from the source yet.
    Starting,
    /// It is loading a copy of the source's metadata.
    Loading,
    /// It applies the changes that were made while it was not following.
    CatchingUp,
    /// It applies changes as they are made.
    Following,
    /// An operator has paused its slot.
    Paused,
    /// It waits for disk space, or for objects to be copied.
    Waiting,
    /// The source has fallen silent.
    CutOff,
    /// A call has failed, and is repeated.
    Retrying,
    /// It cannot go on without an operator.
    Refused,
    /// It cannot go on without a newer release.
    Upgrade,
    /// Its records differ from the source's.
    Stopped,
    /// The volume should be mirrored and is not.
    Unmirrored,
    /// It is the copy of a restore drill, which follows nothing.
    Drill,
    /// It is the source now.
    Promoted,
    /// It was the source, and has not rejoined.
    HandedOver,
    /// A state of a later release.
    Unknown,
}

const NAMES: [(Doing, &str); 15] = [
    (Doing::Starting, "starting"),
    (Doing::Loading, "loading"),
    (Doing::CatchingUp, "catching-up"),
    (Doing::Following, "following"),
    (Doing::Paused, "paused"),
    (Doing::Waiting, "waiting"),
    (Doing::CutOff, "cut-off"),
    (Doing::Retrying, "retrying"),
    (Doing::Refused, "refused"),
    (Doing::Upgrade, "upgrade"),
    (Doing::Stopped, "stopped"),
    (Doing::Unmirrored, "unmirrored"),
    (Doing::Drill, "drill"),
    (Doing::Promoted, "promoted"),
    (Doing::HandedOver, "handed-over"),
];

impl Doing {
    /// Its name in `heliofs mirror status`.
    pub fn name(self) -> &'static str {
        let found = NAMES.iter().find(|(doing, _)| *doing == self);
        found.map_or("unknown", |(_, name)| name)
    }

    /// The inverse of [`Self::name`].
    pub fn named(name: &str) -> Self {
        let found = NAMES.iter().find(|(_, it)| *it == name);
        found.map_or(Self::Unknown, |(doing, _)| *doing)
    }

    /// Whether the mirror stays behind until somebody acts, although it reaches its source.
    pub fn is_blocked(self) -> bool {
        matches!(
            self,
            Self::Waiting | Self::Refused | Self::Upgrade | Self::Stopped
        )
    }

    /// Whether the mirror is getting closer to its source, or keeping up with it.
    pub fn advances(self) -> bool {
        matches!(self, Self::Loading | Self::CatchingUp | Self::Following)
    }
}

impl fmt::Display for Doing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl v1::MirrorStatus {
    /// A status that has only a state and its reason.
    #[doc(hidden)]
    pub fn of(doing: Doing, detail: impl Into<String>) -> Self {
        Self {
            doing: doing.name().to_owned(),
            detail: detail.into(),
            ..Self::default()
        }
    }

    /// What replication is doing.
    #[doc(hidden)]
    pub fn doing(&self) -> Doing {
        Doing::named(&self.doing)
    }

    /// How old the mirror's metadata is at most. `None` if its leader has not measured that.
    #[doc(hidden)]
    pub fn lag(&self) -> Option<Duration> {
        let lag = self.lag_ms.max(self.contact_ms?);
        if self.upstream.as_ref().is_some_and(|it| it.lag_ms.is_none()) {
            return None;
        }
        let is_measured = match self.doing() {
            Doing::Following | Doing::Paused | Doing::CutOff => true,
            Doing::Starting | Doing::Loading => false,
            // Leaders of earlier releases report zero until they have received some changelog.
            _ => self.lag_ms >= 1000,
        };
        is_measured.then(|| Duration::from_millis(lag))
    }
}

/// Stands in for a lag that was not measured: the age of the last change that the mirror has. It is
/// never zero, even if the source's clock is ahead.
pub fn lag_estimate(last_change: UnixNanos, now: UnixNanos) -> Duration {
    let age = now.0.saturating_sub(last_change.0).max(0).unsigned_abs();
    Duration::from_nanos(age).max(Duration::from_millis(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_survives_the_wire() {
        for (doing, _) in NAMES {
            assert_eq!(v1::MirrorStatus::of(doing, "").doing(), doing);
        }
        assert_eq!(v1::MirrorStatus::default().doing(), Doing::Unknown);
    }

    #[test]
    fn a_lag_is_unknown_without_contact() {
        let mut status = v1::MirrorStatus::of(Doing::Following, "");
        assert_eq!(status.lag(), None);
        status.contact_ms = Some(0);
        assert_eq!(status.lag(), Some(Duration::ZERO));
        assert!(!lag_estimate(UnixNanos(9), UnixNanos(5)).is_zero());
    }
}
