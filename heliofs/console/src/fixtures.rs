//! Models for unit tests. Region `rN` has cluster id N, and mirrors follow `r1`.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use heliofs_proto::v1;

use crate::assess::{Deployment, Region, Watches};
use crate::model::{Backup, BackupState, Contents, Extras, Observation, Reach, Scope, Volume};

pub(crate) fn volume(name: &str) -> Volume {
    Volume {
        id: 1,
        name: name.to_owned(),
        origin: name.to_owned(),
        extras: Extras {
            backup: BackupState::None,
            ..Extras::default()
        },
        ..Volume::default()
    }
}

pub(crate) fn mirror(name: &str, doing: &str, lag_ms: u64) -> Volume {
    Volume {
        mirror_of: Some(v1::MirrorOf {
            source: "helio://r1:7870".to_owned(),
            volume: name.to_owned(),
            slot: "standby".to_owned(),
            state: v1::MirrorState::Following.into(),
            ..v1::MirrorOf::default()
        }),
        replication: Some(v1::MirrorStatus {
            doing: doing.to_owned(),
            lag_ms,
            contact_ms: Some(lag_ms),
            copies: Some(v1::CopyState::default()),
            ..v1::MirrorStatus::default()
        }),
        ..volume(name)
    }
}

/// A backup whose recovery point is `age` seconds old.
pub(crate) fn backup(age: u64) -> Backup {
    Backup {
        bucket: "https://s3.example/backups".to_owned(),
        retention: Duration::from_secs(7 * 86_400),
        recovery_point: Some(SystemTime::now() - Duration::from_secs(age)),
        age: Some(Duration::from_secs(age)),
        windows: Vec::new(),
        retained_bytes: 3 << 30,
        verification: None,
        problem: None,
        is_full: false,
    }
}

pub(crate) fn contents(cluster_id: u32, volumes: Vec<Volume>) -> Contents {
    Contents {
        at: Instant::now(),
        time: SystemTime::now(),
        cluster_id,
        volumes,
        clients: Vec::new(),
        unmirrored: Vec::new(),
        proxy_groups: Vec::new(),
        scope: Scope {
            directory: false,
            mirrors: true,
            slots: true,
            proxy_groups: true,
            admin: true,
        },
    }
}

/// Live regions with these volumes.
pub(crate) fn deployment(regions: Vec<Vec<Volume>>) -> Deployment {
    let regions = regions.into_iter().zip(1..).map(|(volumes, id)| Region {
        index: id as usize,
        name: format!("r{id}"),
        url: format!("helio://r{id}").parse().expect("it is a URL"),
        seen: Observation {
            reach: Reach::Live,
            accepted: true,
            contents: Some(Arc::new(contents(id, volumes))),
            ..Observation::default()
        },
        attached: Watches::default(),
    });
    Deployment {
        regions: regions.collect(),
        hidden: Vec::new(),
    }
}

pub(crate) fn unreachable(region: &mut Region) {
    region.seen.reach = Reach::Unreachable("Connection refused.".to_owned());
}
