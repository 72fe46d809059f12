//! The request with which a client fills, checks or empties a member's cache without reading data.
//!
//! It is `POST /VOLUME/SEGMENT?ACTION=RANGE`, where `RANGE` is the number of a range. An eviction
//! removes all ranges. The response is 204, and members of earlier releases respond with 405.

use blockstore::store::warmup::Action;

/// The response has this header, with the length of the object, if the range is cached.
pub(crate) const CACHED: &str = "x-heliofs-cached";

fn name(action: Action) -> &'static str {
    match action {
        Action::Fill => "fill",
        Action::Check => "check",
        Action::Evict => "evict",
    }
}

pub(crate) fn query(action: Action, range: u32) -> String {
    format!("{}={range}", name(action))
}

pub(crate) fn parse_query(query: &str) -> Option<(Action, u32)> {
    let (given, range) = query.split_once('=')?;
    let mut actions = [Action::Fill, Action::Check, Action::Evict].into_iter();
    let action = actions.find(|action| name(*action) == given)?;
    Some((action, range.parse().ok()?))
}
