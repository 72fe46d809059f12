//! Operations on mirrors.
//!
//! A mirror is a read-only copy of a volume in another region. [`slots`] run at the source, and a
//! consistency [`token`] is taken at the source and waited for at the mirror. All other operations
//! take the mirror as their target.

pub mod bucket;
#[doc(hidden)]
pub mod changelog;
pub mod promote;
pub mod rejoin;
pub mod slots;
pub mod status;
pub mod token;
pub mod verify;

use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use serde::{Serialize, Serializer};

/// An absent position is `0:0`.
fn position(position: Option<v1::Position>) -> Position {
    position.map(Position::from).unwrap_or_default()
}

/// Serializes a position as `EPOCH:SEQUENCE`.
fn as_text<S: Serializer>(position: &Position, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(position)
}

fn as_text_or_null<S: Serializer>(position: &Option<Position>, to: S) -> Result<S::Ok, S::Error> {
    position.map(|it| it.to_string()).serialize(to)
}

fn millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use heliofs_sdk::internal::Target;

    use super::*;

    /// Fails to compile unless a multi-threaded server can await these operations.
    #[expect(dead_code)]
    fn reports_can_be_awaited_on_any_thread(at: &Target, options: &promote::Options) {
        fn is_send(_: impl Send) {}
        is_send(crate::cluster::status::status(&at.cluster, None));
        is_send(status::status(&at.cluster, None));
        is_send(promote::dry_run::one(at, options));
        is_send(promote::dry_run::all(&at.cluster, &at.url, options));
    }
}
