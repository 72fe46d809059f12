//! Problems of a volume's buckets and their credentials.

use std::time::{Duration, SystemTime};

use heliofs_proto::lineage;
use heliofs_proto::v1::BucketCheck;
use heliofs_proto::v1::bucket_check::{Outcome, Role};

use super::List;
use crate::health::deployment::Region;
use crate::health::model::Volume;
use crate::health::{Level, text};

/// As for access tokens.
const EXPIRY_WARNING: Duration = Duration::from_secs(7 * 86_400);

pub(super) fn find(list: &mut List, region: &Region, volume: &Volume, now: SystemTime) {
    let meta = region.meta_of(volume);
    let replica = volume.follows().and(volume.second_bucket.as_ref());
    let status = replica.and(volume.replication.as_ref());
    if let Some(other) = status.and_then(|it| lineage::keeper(&volume.bucket_uuid, &it.keepers)) {
        let title = format!(
            "{} in {} shares its replica bucket",
            volume.name, region.name
        );
        list.add(Level::Critical, "shared-bucket", title)
            .detail(format!(
                "The cluster {other:08x} keeps {} too, so nothing is deleted from it. Stop one of the \
                 two clusters, or give it another bucket.",
                volume.bucket
            ))
            .run("Move this one", format!("mirror bucket {meta} --bucket BUCKET"));
    }
    for check in &volume.buckets {
        let has_replica = volume.follows().is_some() && volume.second_bucket.is_some();
        let (noun, command) = match check.role() {
            Role::Own if has_replica => ("replica bucket", "mirror status"),
            Role::Own | Role::Unspecified => ("bucket", "config"),
            Role::Second => ("source bucket", "mirror status"),
            Role::Backup => ("backup bucket", "backup status"),
        };
        let bucket = format!("{noun} of {} in {}", volume.name, region.name);
        let mut add = |level, kind, title, detail| {
            list.add(level, kind, title)
                .detail(format!("{}: {detail}", check.bucket))
                .run("See its settings", format!("{command} {meta}"));
        };
        if let Some((state, advice)) = describe(check.outcome()) {
            let detail = format!("{} {advice}", check.detail);
            add(
                level(volume, check),
                "bucket",
                format!("The {bucket} {state}"),
                detail,
            );
        }
        if !check.expiration.is_empty() {
            let title = format!("A lifecycle rule of the {bucket} deletes its objects");
            let detail = format!(
                "The store announces {}. Remove that rule.",
                check.expiration
            );
            add(Level::Critical, "bucket-expiry", title, detail);
        }
        for (credentials, expiry) in [
            ("credentials", check.credentials_expire),
            ("read-only credentials", check.read_only_credentials_expire),
        ] {
            let at = text::from_unix_seconds(expiry);
            let (level, state) = match at.duration_since(now) {
                _ if expiry == 0 => continue,
                Ok(left) if left > EXPIRY_WARNING => continue,
                Ok(left) => (Level::Warning, format!("expire in {}", text::span(left))),
                Err(_) => (Level::Critical, "have expired".to_owned()),
            };
            let title = format!("The {credentials} for the {bucket} {state}");
            let detail = format!("The SAS token's expiry is {}. Replace it.", text::utc(at));
            add(level, "bucket-credentials", title, detail);
        }
    }
}

/// The end of the title, and what to do.
fn describe(outcome: Outcome) -> Option<(&'static str, &'static str)> {
    Some(match outcome {
        Outcome::Usable => return None,
        Outcome::Lost => ("is lost", "Restore it, or set its new address."),
        Outcome::Rejected => (
            "rejects the credentials",
            "Restore their access, or replace them.",
        ),
        Outcome::Unreachable => ("is unreachable", "Check the object store and the network."),
        Outcome::Unwritable => (
            "does not accept writes",
            "Check its policy and its free space.",
        ),
        Outcome::Unknown => (
            "cannot be checked",
            "It may be lost. Run `heliofs status` on a host that mounts the volume.",
        ),
    })
}

fn level(volume: &Volume, check: &BucketCheck) -> Level {
    let copies = volume
        .replication
        .as_ref()
        .and_then(|it| it.copies.as_ref());
    let is_complete = copies.is_some_and(|it| it.is_complete());
    // A complete replica bucket serves all reads.
    let is_spare = check.role() == Role::Second && is_complete;
    match (check.outcome(), is_spare) {
        (Outcome::Unknown, true) => Level::Notice,
        (Outcome::Unknown, false) => Level::Unknown,
        (_, true) => Level::Warning,
        (_, false) => Level::Critical,
    }
}
