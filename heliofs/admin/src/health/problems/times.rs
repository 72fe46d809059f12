//! Problems of a node's clock, and of certificates that expire.

use std::time::{Duration, SystemTime};

use heliofs_proto::v1;

use super::List;
use crate::health::deployment::Region;
use crate::health::model::Node;
use crate::health::{Level, text};

const WARN_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);

/// `who` names the node at the beginning of a sentence.
pub(super) fn find(list: &mut List, region: &Region, node: &Node, who: &str) {
    if let Some(skew) = node.skew {
        let skew = text::span(skew);
        list.add(
            Level::Warning,
            "clock",
            format!("{who} and its leader have different clocks"),
        )
        .detail(format!(
            "They differ by {skew}, so file times jump when the leader changes. Synchronize the \
                 clocks of all nodes."
        ));
    }
    if node.is_leader && !node.clock_behind.is_zero() {
        let jump = text::span(node.clock_behind);
        list.add(
            Level::Warning,
            "clock",
            format!("{who} has a clock that has jumped back"),
        )
        .detail(format!(
            "It is {jump} behind the cluster's time, which file times keep following. If it is \
                 wrong, set it right."
        ))
        .run(
            "Only if it is right, and the earlier time was wrong",
            format!("raft accept-clock {}", region.meta()),
        );
    }
    let Some(now) = node.time else { return };
    if let Some((level, when)) = node.certificate.and_then(|it| expiry(it, now)) {
        list.add(
            level,
            "certificate",
            format!("{who} has a certificate that {when}"),
        )
        .detail(
            "Without a valid one, clients and other nodes cannot connect to it. Renew it where \
                 the CA is. Then repeat `init cluster` and `init node`, or copy it to the node.",
        )
        .run("Renew it", "cert renew FILE".to_owned());
    }
    if let Some((level, when)) = node.authority.and_then(|it| expiry(it, now)) {
        list.add(
            level,
            "certificate",
            format!("{who} has a CA certificate that {when}"),
        )
        .detail(
            "Its own certificate ends with it. Add a new CA to the CA file of every node and \
                 client, and then replace the certificates of the nodes.",
        );
    }
}

/// How urgent a certificate's expiry is, and when that is.
fn expiry(validity: v1::Validity, now: SystemTime) -> Option<(Level, String)> {
    let until = text::from_unix_seconds(validity.until);
    let Ok(left) = until.duration_since(now) else {
        return Some((Level::Critical, format!("expired on {}", text::utc(until))));
    };
    // Tools that renew short-lived certificates do so when a third of their time is left.
    let lifetime = Duration::from_secs(validity.until.saturating_sub(validity.from));
    let level = if left > lifetime / 4 {
        Level::Notice
    } else {
        Level::Warning
    };
    (left <= WARN_BEFORE).then(|| (level, format!("expires in {}", text::span(left))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_30_days_are_reported_and_a_short_lived_certificate_is_healthy_until_it_is_overdue()
    {
        const DAY: u64 = 86_400;
        for (days, day, expected) in [
            (730, 699, None),
            (730, 700, Some(Level::Warning)),
            (730, 731, Some(Level::Critical)),
            (8, 5, Some(Level::Notice)),
            (8, 7, Some(Level::Warning)),
        ] {
            let (from, until) = (0, days * DAY);
            let found = expiry(
                v1::Validity { from, until },
                text::from_unix_seconds(day * DAY),
            );
            assert_eq!(found.map(|it| it.0), expected, "day {day} of {days}");
        }
    }
}
