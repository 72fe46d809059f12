//! A close succeeds only if its data fits, whoever else fills the volume or the quota.

use std::sync::Arc;

use heliofs_proto::v1::{self, QuotaKind, command::Op};
use heliofs_vfs::{Errno, FsResult};
use meta_leader::Node;

use super::{content, elect, save};
use crate::cluster::Cluster;
use crate::invariants::{broken, closes};
use crate::machine::pause;
use crate::mount::Mount;
use crate::records::VOLUME;

const LIMIT_BYTES: u64 = 400_000;

/// A directory in which only [`LIMIT_BYTES`] fit.
struct Limited {
    place: u64,
    /// The error of a file that does not fit.
    errno: Errno,
}

/// The names and lengths of files that were closed successfully.
type Closed = Vec<(String, usize)>;

impl Limited {
    /// Sets the volume's capacity, or a quota of any kind.
    async fn new(cluster: &Cluster, a: &Mount, b: &Mount) -> FsResult<Self> {
        let place = a.directory("limited").await?;
        let quota = |kind: QuotaKind, id| {
            let quota = v1::QuotaSet {
                kind: kind.into(),
                id,
                bytes_max: Some(LIMIT_BYTES),
                inodes_max: None,
            };
            (Op::QuotaSet(quota), Errno::DQUOT)
        };
        let (op, errno) = match rand::random_range(0..5) {
            0 => quota(QuotaKind::Directory, place),
            1 => quota(QuotaKind::User, 0),
            2 => quota(QuotaKind::Group, 0),
            _ => {
                let settings = Some(v1::VolumeSettings {
                    core_level: meta_core::limits::CORE_LEVEL_MAX,
                    capacity_bytes_max: LIMIT_BYTES,
                    ..Default::default()
                });
                let update = v1::SettingsUpdate { settings };
                (Op::SettingsUpdate(update), Errno::NOSPC)
            }
        };
        // The listing recalls the directory, as the command that sets a quota does.
        b.list(place).await?;
        pause(1_000..1_200).await;
        let count = match &op {
            Op::QuotaSet(quota) => Some(v1::QuotaStep {
                directory: quota.id,
            }),
            _ => None,
        };
        let leader = cluster.leader().expect("one is elected at the start");
        let reply = leader.propose(VOLUME, op).await.expect("it leads");
        assert_eq!(reply.error, 0, "the limit is rejected");
        // A quota is enforced once its usage is counted.
        while let Some(step) = count {
            let counted = leader
                .propose(VOLUME, Op::QuotaStep(step))
                .await
                .expect("it leads");
            if counted.done || counted.error != 0 {
                break;
            }
        }
        pause(2_000..3_000).await;
        Ok(Self { place, errno })
    }

    /// Writes a file as `mv` does, which removes it if it does not fit. Returns whether it fits.
    async fn copy(&self, mount: &Mount, length: usize, closed: &mut Closed) -> FsResult<bool> {
        let name = format!("{:016x}", rand::random::<u64>());
        let saved = save(mount, self.place, &name, &vec![7; length]).await;
        tracing::info!(name, length, ?saved, "copied");
        match saved {
            Ok(_) => closed.push((name, length)),
            Err(errno) if errno == self.errno => match mount.unlink(self.place, &name).await {
                Err(Errno::NOENT) => {}
                removed => removed?,
            },
            Err(errno) => return Err(errno),
        }
        Ok(saved.is_ok())
    }

    /// Writes ever smaller files until none fits, or until the limit has clearly been ignored.
    async fn fill(&self, mount: &Mount) -> FsResult<Closed> {
        let mut closed = Closed::new();
        for length in [rand::random_range(20_000..60_000), 4_000] {
            while bytes(&closed) <= LIMIT_BYTES && self.copy(mount, length, &mut closed).await? {
                pause(0..[2, 300][rand::random_range(0..2)]).await;
            }
        }
        Ok(closed)
    }

    async fn check(&self, writer: &Mount, reader: &Mount, closed: &Closed) {
        for (name, length) in closed {
            let found = content(reader, self.place, name).await;
            closes::check(name, &vec![7; *length], found);
        }
        let unflushed = writer.fs.flush_all().await;
        if !unflushed.is_empty() {
            broken("space", format!("inodes {unflushed:?} block an unmount"));
        }
    }
}

fn bytes(closed: &Closed) -> u64 {
    closed.iter().map(|(_, length)| *length as u64).sum()
}

/// Reservations neither exceed the limit nor keep most of it unused.
fn check_total(total: u64) {
    if !(LIMIT_BYTES / 2..=LIMIT_BYTES).contains(&total) {
        broken("space", format!("{total} of {LIMIT_BYTES} bytes fit"));
    }
}

pub(super) async fn filled_by_other(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let (limited, mut of_a) = (Limited::new(cluster, a, b).await?, Closed::new());
    for _ in 0..rand::random_range(0..4) {
        pause(0..1_500).await;
        limited.copy(a, 9_000, &mut of_a).await?;
    }
    // The last file stays unflushed while the other mount takes all the space that it can get.
    a.bucket.set_down(true);
    if rand::random() {
        elect(cluster);
    }
    let of_b = limited.fill(b).await?;
    pause(0..3_000).await;
    a.bucket.set_down(false);
    limited.copy(a, 9_000, &mut of_a).await?;
    limited.check(a, b, &of_a).await;
    limited.check(b, a, &of_b).await;
    check_total(bytes(&of_a) + bytes(&of_b));
    Ok(())
}

pub(super) async fn filled_by_both(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let limited = Limited::new(cluster, a, b).await?;
    let faults = async {
        for _ in 0..rand::random_range(0..3) {
            pause(0..1_000).await;
            match rand::random() {
                true => elect(cluster),
                false => a.link.reset(),
            }
        }
        Ok(())
    };
    let (of_a, of_b, ()) = tokio::try_join!(limited.fill(a), limited.fill(b), faults)?;
    limited.check(a, b, &of_a).await;
    limited.check(b, a, &of_b).await;
    check_total(bytes(&of_a) + bytes(&of_b));
    Ok(())
}
