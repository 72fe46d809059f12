//! The power fails in the middle of a node's write, on a disk that another program keeps syncing.
//!
//! That program commits the journal with the log's new length, while the log's new blocks still count
//! as unwritten. They then read as zeros.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, command::Op};
use meta_client::{ClusterOptions, Session, SessionOptions, Token};
use rand::RngExt;

use crate::support::{Cluster, Disk, short_or_long, wait_for};

const VOLUME: &str = "power";
const NAME: Bytes = Bytes::from_static(b"user.count");

async fn attach(cluster: &Cluster) -> Session {
    let token = Token::new(fs::read_to_string(&cluster.token_file).unwrap().trim()).unwrap();
    let peers = vec![cluster.nodes[0].address()];
    let client = meta_client::Cluster::new(peers, token, ClusterOptions::default());
    let options = SessionOptions {
        volume: VOLUME.into(),
        ..SessionOptions::default()
    };
    Session::attach(client, options).await.unwrap()
}

/// Each commit spans several pages of the log.
async fn count_up(session: &Session, acknowledged: &AtomicU64) {
    loop {
        let next = acknowledged.load(SeqCst) + 1;
        let set = Op::SetXattr(v1::SetXattr {
            ino: Ino::ROOT.0,
            name: NAME,
            value: next.to_be_bytes().repeat(1500).into(),
            ..v1::SetXattr::default()
        });
        session.mutate(v1::Caller::default(), set).await.unwrap();
        acknowledged.store(next, SeqCst);
    }
}

fn sync_until_the_power_fails(path: &Path) -> std::io::Result<()> {
    loop {
        let mut file = File::create(path)?;
        file.write_all(b"busy")?;
        file.sync_all()?;
    }
}

#[test]
#[ignore = "needs root"]
fn a_node_starts_with_every_acknowledged_commit_after_each_power_cut() {
    let disk = Disk::new(1024);
    let place = |_, _: &Path| Some(disk.path().join("node"));
    let mut cluster = Cluster::with_dirs(1, place, &["--session-timeout", "10s"]);
    cluster.format_file(VOLUME, &["--no-backup"]);
    let (count, mut promised) = (AtomicU64::new(0), 0);
    let cuts = short_or_long(10, 300);
    for cut in 0..=cuts {
        // The session ends with its runtime, so that it repeats no command.
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let session = runtime.block_on(attach(&cluster));
        if cut > 0 {
            let (value, _) = runtime
                .block_on(session.get_xattr(Ino::ROOT, NAME))
                .unwrap();
            count.store(u64::from_be_bytes(*value.first_chunk().unwrap()), SeqCst);
            let found = count.load(SeqCst);
            assert!(
                found >= promised,
                "cut {cut} left {found} of {promised} commits"
            );
        }
        if cut == cuts {
            break;
        }
        disk.bypass_host_cache();
        let (stop, goal) = (tokio::sync::Notify::new(), count.load(SeqCst) + 10);
        std::thread::scope(|scope| {
            scope.spawn(|| sync_until_the_power_fails(&disk.path().join("busy")));
            scope.spawn(|| {
                runtime.block_on(async {
                    tokio::select! {
                        () = count_up(&session, &count) => {}
                        () = stop.notified() => {}
                    }
                });
            });
            wait_for("commits", Duration::from_secs(60), || {
                (count.load(SeqCst) >= goal).then_some(())
            });
            std::thread::sleep(Duration::from_micros(rand::rng().random_range(0..5000)));
            // A disk that is failing may confirm a sync that it drops, so later ones do not count.
            promised = disk.lose_power_after(|| count.load(SeqCst));
            stop.notify_one();
        });
        drop((session, runtime));
        cluster.kill_node(0);
        disk.restore_power();
        cluster.start_node(0);
    }
    let log = cluster.nodes[0].process.as_ref().unwrap().log();
    let torn = log.matches("dropping an unfinished last write").count();
    println!("{torn} of {cuts} power cuts tore a write");
}
