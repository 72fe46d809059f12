//! How results write positions, times and segment ids as JSON strings.

use heliofs_proto::ids::{Position, SegmentId};
use heliofs_sdk::internal::units::show_time;
use serde::{Serialize, Serializer};

/// `EPOCH:SEQ`
pub(crate) fn position<S: Serializer>(at: &Position, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(at)
}

/// Nanoseconds since 1970, as RFC 3339 in UTC.
pub(crate) fn time<S: Serializer>(nanos: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&show_time(*nanos))
}

pub(crate) fn optional_time<S: Serializer>(
    nanos: &Option<i64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    nanos.map(show_time).serialize(serializer)
}

/// As [`time`], but not rounded, so that it names the same moment of a backup when it is typed.
pub(crate) fn exact_time<S: Serializer>(nanos: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&heliofs_backup::show_time(*nanos))
}

pub(crate) fn optional_exact_time<S: Serializer>(
    nanos: &Option<i64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    nanos.map(heliofs_backup::show_time).serialize(serializer)
}

/// The message.
pub(crate) fn error<S: Serializer>(
    error: &heliofs_sdk::Error,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(error.message())
}

/// 16 hexadecimal digits.
pub(crate) fn segment<S: Serializer>(id: &SegmentId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{:016x}", id.0))
}

pub(crate) fn optional_segment<S: Serializer>(
    id: &Option<SegmentId>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match id {
        Some(id) => segment(id, serializer),
        None => serializer.serialize_none(),
    }
}
