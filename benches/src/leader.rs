//! Fills a leader's tables as if every client had opened every file, for `benches/fleet`.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, response::Body};
use meta_leader::grace::Grace;
use meta_leader::hub::INODES_TOLD_MAX;
use meta_leader::interest::{Told, What};
use meta_leader::outbox::outbox;
use meta_leader::soft::{ClientFacts, Soft, Telling};
use serde_json::json;

/// The sessions send no heartbeats, so their leases must outlast the run.
const LEASE: Duration = Duration::from_secs(3600);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The number of sessions.
    #[arg(long)]
    clients: u64,
    /// The number of files.
    #[arg(long)]
    files: u64,
    /// Only every Nth session opens the files.
    #[arg(long, value_name = "N")]
    every: NonZeroUsize,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let (before, now) = (peak_kib()?, Instant::now());
    let sessions: Vec<u64> = (1..=options.clients).collect();
    let mut soft = Soft::new(&sessions, Grace::new([], now, LEASE), INODES_TOLD_MAX);
    for &id in &sessions {
        // Without a receiver, no response is queued.
        let outbox = outbox().0.confirming(LEASE);
        let is_attached = soft.attach(id, id, outbox, ClientFacts::default(), now);
        ensure!(is_attached, "the leader rejected session {id}");
    }
    let what = What::ATTR.and(What::CONTENT);
    for &id in sessions.iter().step_by(options.every.get()) {
        for ino in 2..2 + options.files {
            let told = [Told { ino, what }];
            let outcome = soft.tell(id, Position::START, &told, &mut Some(opened(ino)));
            ensure!(outcome == Telling::Told, "the leader postponed an open");
        }
    }
    let bytes = peak_kib()?.saturating_sub(before) * 1024;
    let files_max = INODES_TOLD_MAX.get();
    println!("{}", json!({ "bytes": bytes, "files_max": files_max }));
    Ok(())
}

fn opened(ino: u64) -> v1::Response {
    let attr = v1::Attr {
        ino,
        kind: v1::FileKind::File.into(),
        nlink: 1,
        parent: 1,
        ..v1::Attr::default()
    };
    v1::Response {
        read_lease: true,
        body: Some(Body::Opened(v1::Opened {
            attr: Some(attr),
            ..v1::Opened::default()
        })),
        ..v1::Response::default()
    }
}

fn peak_kib() -> anyhow::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let peak = peak.context("the kernel does not report peak memory")?;
    Ok(peak.trim_end_matches("kB").trim().parse()?)
}
