//! Failures at compaction's swap: a mount has uploaded the new segment, and `Relocate` lets the extents follow.
//!
//! The nemesis leaves a bait, a file in a sparse segment. An upload with bytes that the bait has synced before is a compaction's, and
//! the cluster tells whether `Relocate` has named that segment. Where either can't be shown, the run is void.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::Duration;

use heliofs_proto::v1::{self, SegmentState, maintain::Ask, maintained::Answer};
use meta_client::{Cluster, MetaUrl, Session, SessionOptions, Token};
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Excuse, Nemesis, clients, some_seconds};
use crate::harness::hosts::MOUNTS;
use crate::harness::site::{Needs, Site, VOLUME};
use crate::support::faults::Held;
use crate::support::{noise, wait_for};

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "fail-compact",
        class: "N10",
        what: "a mount has uploaded a compacted segment: the answer is lost; then SIGKILL before the extents follow",
        excuses: Excuse::Closes,
        needs: Needs::Plaintext,
        strike: before_the_swap,
    },
    Nemesis {
        name: "fail-relocate",
        class: "N10",
        what: "the same just after the extents have followed",
        excuses: Excuse::Closes,
        needs: Needs::Plaintext,
        strike: after_the_swap,
    },
];

/// A bait's segment is sparse although it shares it with what programs write at that moment.
const WRITTEN_BYTES: usize = 2 << 20;
const KEPT_BYTES: usize = 100_000;

/// The bait's first bytes, by which its copy is known: less than a page, so that no header lies in between.
const MARK_BYTES: usize = 32;

/// A mount that was killed keeps the compaction lease until its session is over, after 30 s.
const COMPACTED_WITHIN: Duration = Duration::from_secs(90);

/// A file that a mount is compacting.
struct Bait {
    name: String,
    content: Vec<u8>,
    /// The compacting mount.
    slot: usize,
    /// Where it has copied the file to.
    segment: u64,
}

impl Bait {
    /// Returns when its copy is in the bucket, with the answer that the mount waits for.
    fn taken(site: &Site, random: &mut StdRng) -> (Self, Held) {
        let name = format!("compacted-{}", site.faults.len());
        let path = |slot: usize| site.roots()[slot % MOUNTS].read().join(&name);
        let mut content = noise(WRITTEN_BYTES, random.random()).to_vec();
        let mut file = File::create(path(0)).expect("nothing is broken");
        file.write_all(&content).expect("nothing is broken");
        file.sync_all().expect("nothing is broken");

        let (mounts, mark) = (site.hosts.mount_addresses(), content[..MARK_BYTES].to_vec());
        let copied = site.bucket.hold_answer(move |sender, request| {
            mounts.contains(&sender) && request.body.windows(MARK_BYTES).any(|it| it == mark)
        });
        content.truncate(KEPT_BYTES);
        file.set_len(KEPT_BYTES as u64).expect("nothing is broken");
        drop(file);
        let held = copied.recv_timeout(COMPACTED_WITHIN);
        let held = held.expect("no mount compacts a sparse segment");
        let slot = site.hosts.slot_at(held.sender);
        let segment = held.target.rsplit('/').next();
        let segment = segment.and_then(|id| u64::from_str_radix(id, 16).ok());

        // The copy is out of date in its middle: these bytes must stay where they are.
        let (at, newer) = (KEPT_BYTES / 2, noise(KEPT_BYTES / 4, random.random()));
        let overwrite = || -> io::Result<()> {
            let file = File::options().write(true).open(path(slot + 1))?;
            file.write_all_at(&newer, at as u64)?;
            file.sync_all()
        };
        overwrite().expect("nothing is broken");
        content[at..][..newer.len()].copy_from_slice(&newer);
        let bait = Self {
            name,
            content,
            slot,
            segment: segment.expect("a segment's key ends with its id"),
        };
        assert!(!bait.is_swapped(site), "the upload is not before a swap");
        (bait, held)
    }

    /// Whether a command has named the new segment. Asked while the compacting mount's session lasts.
    fn is_swapped(&self, site: &Site) -> bool {
        let states = segment_states(site, vec![self.segment]).expect("the leader answers");
        assert!(states != [SegmentState::Unknown], "no segment was uploaded");
        states != [SegmentState::Open]
    }

    fn wait_for_swap(&self, site: &Site) {
        wait_for("the swap of a compaction", Duration::from_secs(20), || {
            self.is_swapped(site).then_some(())
        });
    }

    /// Lets the mount go on until the cluster has applied its `Relocate`. It hears no answer until the links are healed.
    fn swap_unanswered(&self, site: &Site, upload: Held) {
        let mount = site.hosts.mount(self.slot);
        mount.lose_answers(&site.hosts.nodes.hosts());
        drop(upload);
        self.wait_for_swap(site);
        wait_for("a lost answer", Duration::from_secs(20), || {
            (site.hosts.clients.dropped() > 0).then_some(())
        });
    }

    /// Each mount finds what was synced.
    fn expect_content(&self, site: &mut Site) {
        let name = &self.name;
        site.comes_back(|site| {
            for (slot, root) in site.roots().iter().enumerate() {
                let found = fs::read(root.read().join(name));
                let found = found.unwrap_or_else(|error| panic!("{name} on mount {slot}: {error}"));
                assert!(found == self.content, "{name} has changed on mount {slot}");
            }
        });
    }
}

/// Errors: the cluster does not say.
fn segment_states(site: &Site, ids: Vec<u64>) -> anyhow::Result<Vec<SegmentState>> {
    let url: MetaUrl = site.cluster.url().parse()?;
    let token = Token::from_file(&site.cluster.token_file)?;
    let options = SessionOptions {
        volume: VOLUME.to_owned(),
        read_only: true,
        short_lived: true,
        ..Default::default()
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(async {
        let session = Session::attach(Cluster::from_url(&url, token), options).await?;
        let ask = Ask::CheckSegments(v1::CheckSegments { ids });
        let answer = session.maintain(ask).await;
        session.detach().await;
        match answer? {
            Answer::States(found) => Ok(found.states().collect()),
            other => anyhow::bail!("another answer than was asked for: {other:?}"),
        }
    })
}

fn before_the_swap(site: &mut Site, random: &mut StdRng) {
    let (first, upload) = Bait::taken(site, random);
    let what = format!(
        "mount {} misses the answer to a compaction's PUT",
        first.slot
    );
    site.broken(what, |site| {
        upload.lose();
        first.wait_for_swap(site);
    });
    let (second, _upload) = Bait::taken(site, random);
    let what = format!("mount {} is killed before a Relocate", second.slot);
    site.broken(what, |site| {
        clients::end_mount(site, second.slot, |mount| mount.process.kill());
        assert!(!second.is_swapped(site), "it was killed too late");
    });
    first.expect_content(site);
    second.expect_content(site);
}

fn after_the_swap(site: &mut Site, random: &mut StdRng) {
    let (first, upload) = Bait::taken(site, random);
    let what = format!("mount {} misses the answer to a Relocate", first.slot);
    site.broken(what, |site| {
        first.swap_unanswered(site, upload);
        // Until it gives up its stream, and will send the command again.
        sleep(some_seconds(random, 2.0, 4.0));
        site.hosts.clients.heal();
    });
    let (second, upload) = Bait::taken(site, random);
    let what = format!("mount {} is killed after a Relocate", second.slot);
    site.broken(what, |site| {
        second.swap_unanswered(site, upload);
        let mount = site.mounts[second.slot].as_mut().expect("it is mounted");
        mount.process.kill();
        site.hosts.clients.heal();
        clients::end_mount(site, second.slot, |_| ());
    });
    first.expect_content(site);
    second.expect_content(site);
}
