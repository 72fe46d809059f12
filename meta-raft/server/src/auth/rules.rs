//! Which tokens a call takes. Admin tokens, and the nodes' own, are good for every call; a call that is not listed takes no others.
//!
//! What a call tells depends on who asks: services show of volumes only what [`super::Grant::sees`].

use heliofs_proto::v1::TokenKind::{self, Metrics, Proxy, Replication, Volume};

const ADMINS: &[TokenKind] = &[];

/// Every call, as HTTP/2 names it, and the tokens that it takes beside admins'.
pub const RULES: &[(&str, &[TokenKind])] = &[
    ("/heliofs.v1.RaftTransport/Vote", ADMINS),
    ("/heliofs.v1.RaftTransport/Append", ADMINS),
    ("/heliofs.v1.RaftTransport/InstallSnapshot", ADMINS),
    ("/heliofs.v1.RaftTransport/TransferSnapshot", ADMINS),
    ("/heliofs.v1.RaftTransport/TransferLeader", ADMINS),
    ("/heliofs.v1.RaftTransport/ReadIndex", ADMINS),
    (
        "/heliofs.v1.Admin/Status",
        &[Volume, Metrics, Proxy, Replication],
    ),
    ("/heliofs.v1.Admin/InitCluster", ADMINS),
    ("/heliofs.v1.Admin/AddNode", ADMINS),
    ("/heliofs.v1.Admin/RemoveNode", ADMINS),
    ("/heliofs.v1.Admin/Transfer", ADMINS),
    ("/heliofs.v1.Admin/Snapshot", ADMINS),
    ("/heliofs.v1.Admin/Compact", ADMINS),
    ("/heliofs.v1.Admin/CreateVolume", ADMINS),
    ("/heliofs.v1.Admin/UpdateVolume", ADMINS),
    ("/heliofs.v1.Admin/DestroyVolume", ADMINS),
    ("/heliofs.v1.Admin/LoadVolume", ADMINS),
    (
        "/heliofs.v1.Admin/ListVolumes",
        &[Volume, Metrics, Proxy, Replication],
    ),
    ("/heliofs.v1.Admin/GetVolume", &[Volume, Proxy, Replication]),
    ("/heliofs.v1.Admin/Digest", &[Volume, Metrics, Replication]),
    ("/heliofs.v1.Admin/ListOpens", &[Volume]),
    ("/heliofs.v1.Admin/Inspect", &[Volume]),
    ("/heliofs.v1.Admin/CreateSlot", &[Replication]),
    ("/heliofs.v1.Admin/ListSlots", &[Metrics]),
    ("/heliofs.v1.Admin/ChangeSlot", ADMINS),
    ("/heliofs.v1.Admin/ReportSlot", &[Replication]),
    (
        "/heliofs.v1.Admin/MirrorStatus",
        &[Volume, Metrics, Replication],
    ),
    ("/heliofs.v1.Admin/MirrorWait", &[Volume, Replication]),
    ("/heliofs.v1.Admin/MirrorReload", ADMINS),
    ("/heliofs.v1.Admin/DemoteVolume", ADMINS),
    ("/heliofs.v1.Admin/PromoteMirror", ADMINS),
    ("/heliofs.v1.Admin/SetBucket", ADMINS),
    ("/heliofs.v1.Admin/ListMissing", ADMINS),
    ("/heliofs.v1.Admin/PutObject", ADMINS),
    ("/heliofs.v1.Admin/ListObjects", ADMINS),
    ("/heliofs.v1.Admin/DeleteObject", ADMINS),
    (
        "/heliofs.v1.Admin/ListProxyGroups",
        &[Volume, Proxy, Replication],
    ),
    ("/heliofs.v1.Admin/SettleDirty", &[Volume, Proxy]),
    (
        "/heliofs.v1.Admin/LocateVolume",
        &[Volume, Metrics, Proxy, Replication],
    ),
    ("/heliofs.v1.Admin/Inherit", ADMINS),
    ("/heliofs.v1.Backups/Status", &[Volume, Metrics]),
    ("/heliofs.v1.Backups/Change", ADMINS),
    ("/heliofs.v1.Clients/Evict", ADMINS),
    ("/heliofs.v1.Clock/Accept", ADMINS),
    (
        "/heliofs.v1.Health/CheckBuckets",
        &[Volume, Metrics, Proxy, Replication],
    ),
    // Mounts look there what became of a commit without an answer.
    ("/heliofs.v1.Changelog/Follow", &[Volume, Replication]),
    ("/heliofs.v1.Changelog/Copy", &[Replication]),
    ("/heliofs.v1.Changelog/Hold", &[Replication]),
    ("/heliofs.v1.Elections/AwaitLeader", &[Volume]),
    ("/heliofs.v1.Sessions/Attach", &[Volume]),
    // It also takes the origin of a volume: see `Guarded::accepting_origins`.
    ("/heliofs.v1.Lineage/Role", ADMINS),
    ("/heliofs.v1.Regions/Exchange", &[Replication]),
    ("/heliofs.v1.Regions/Leave", &[Replication]),
    ("/heliofs.v1.Regions/ListPlaced", &[Replication]),
    ("/heliofs.v1.Regions/SetSource", ADMINS),
];

/// The calls that a token of a volume is good for also when it opens one directory: they show nothing of what is outside.
const OF_DIRECTORIES: &[&str] = &[
    "/heliofs.v1.Admin/Status",
    "/heliofs.v1.Admin/GetVolume",
    "/heliofs.v1.Admin/Inspect",
    "/heliofs.v1.Admin/ListProxyGroups",
    "/heliofs.v1.Admin/SettleDirty",
    "/heliofs.v1.Admin/MirrorWait",
    "/heliofs.v1.Admin/LocateVolume",
    "/heliofs.v1.Changelog/Follow",
    "/heliofs.v1.Elections/AwaitLeader",
    "/heliofs.v1.Sessions/Attach",
];

/// The queries that a follower serves after catching up with the leader. Streams are not listed,
/// because they watch their token. Calls that change something cannot be rejected afterwards.
const QUERIES: &[&str] = &[
    "/heliofs.v1.Admin/ListVolumes",
    "/heliofs.v1.Admin/GetVolume",
    "/heliofs.v1.Admin/ListOpens",
    "/heliofs.v1.Admin/Inspect",
    "/heliofs.v1.Admin/ListSlots",
    "/heliofs.v1.Admin/MirrorStatus",
    "/heliofs.v1.Admin/ListMissing",
    "/heliofs.v1.Admin/ListObjects",
    "/heliofs.v1.Admin/LocateVolume",
    "/heliofs.v1.Backups/Status",
    "/heliofs.v1.Health/CheckBuckets",
    "/heliofs.v1.Regions/ListPlaced",
];

/// Whether the token is checked again before the response leaves the node.
pub(super) fn is_query(path: &str) -> bool {
    QUERIES.contains(&path)
}

/// Whether a call takes tokens that open one directory.
pub fn heeds_directories(path: &str) -> bool {
    OF_DIRECTORIES.contains(&path)
}

/// The tokens that a call takes beside admins'.
pub fn takers(path: &str) -> &'static [TokenKind] {
    let rule = RULES.iter().find(|(call, _)| *call == path);
    rule.map_or(ADMINS, |(_, kinds)| kinds)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_call_has_a_rule() {
        let calls: BTreeSet<&str> = heliofs_proto::CALLS.iter().copied().collect();
        let ruled: BTreeSet<&str> = RULES.iter().map(|(call, _)| *call).collect();
        assert_eq!(calls, ruled, "say here who may make a new call");
        assert_eq!(ruled.len(), RULES.len(), "a call has two rules");
        assert!(QUERIES.iter().all(|query| calls.contains(query)));
    }
}
