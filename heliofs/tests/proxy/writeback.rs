//! Proxies that take writes instead of the bucket: what was acknowledged outlives any one of them, and everybody can read it.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use meta_client::{Session, SessionOptions, Token};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::edge::{VOLUME, ask};
use crate::support::mirror::{self, catch_up, mirror_of, wait_for_status};
use crate::support::odd_s3::Habit;
use crate::support::{
    Disk, Edge, Mount, Proxy, Ran, Relay, SetAtEnd, free_ports, metric, noise, scratch, wait_for,
};

const WITHIN: Duration = Duration::from_secs(90);

/// Nothing is uploaded during a test unless something happens to a member.
const LATE: &[&str] = &["--writeback-delay", "1m"];

/// Too long to be kept in the metadata.
const FILE_BYTES: usize = 20_000;

/// A group with writeback, and a mount that writes through it.
struct Region {
    mount: Mount,
    metrics: String,
    proxies: Vec<Proxy>,
    folders: Vec<PathBuf>,
    flags: &'static [&'static str],
    edge: Edge,
}

fn wait_for_writeback(proxy: &Proxy, takes: bool) {
    let line = format!(
        "heliofs_proxy_writeback_bool{{volume=\"{VOLUME}\"}} {}",
        u8::from(takes)
    );
    wait_for(&line, WITHIN, || {
        proxy.ask("/metrics", &[]).1.contains(&line).then_some(())
    });
}

fn write(root: &Path, number: u64) {
    let mut file = File::create(root.join(number.to_string())).unwrap();
    file.write_all(&noise(FILE_BYTES, number)).unwrap();
    file.sync_all().unwrap();
}

fn check(mount: &Mount, files: u64) {
    for number in 0..files {
        let found = fs::read(mount.join(number.to_string()));
        assert!(found.unwrap() == noise(FILE_BYTES, number), "file {number}");
    }
}

impl Region {
    fn start(members: usize, disk: &Path, flags: &'static [&'static str]) -> Self {
        Self::with_addresses(members, disk, flags, |_| {})
    }

    fn with_addresses(
        members: usize,
        disk: &Path,
        flags: &'static [&'static str],
        change: impl FnOnce(&mut Vec<String>),
    ) -> Self {
        crate::support::always_upload();
        let edge = Edge::start(Duration::from_millis(5));
        let folders: Vec<_> = (0..members).map(|n| disk.join(n.to_string())).collect();
        let proxies: Vec<_> = folders
            .iter()
            .map(|it| edge.proxy_with(it, flags))
            .collect();
        let mut addresses = proxies.iter().map(|it| it.address.clone()).collect();
        change(&mut addresses);
        for words in [
            format!(
                "create proxy-group --code near --addresses {}",
                addresses.join(",")
            ),
            format!("create volume-proxy-group --volume {VOLUME} --proxy-group near --writeback"),
        ] {
            edge.cluster.admin(&words).success();
        }
        let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
        let mount = Mount::of(&edge.cluster, VOLUME, &["--metrics", &metrics]);
        wait_for("the group", WITHIN, || {
            (metric(&metrics, "heliofs_group_members") > 0).then_some(())
        });
        proxies.iter().for_each(|it| wait_for_writeback(it, true));
        Self {
            mount,
            metrics,
            proxies,
            folders,
            flags,
            edge,
        }
    }

    fn write(&self, files: std::ops::Range<u64>) {
        files.for_each(|number| write(&self.mount.path, number));
    }

    fn restart(&mut self, member: usize) {
        let address = self.proxies[member].address.clone();
        self.proxies[member] = Proxy::start(
            &self.edge.cluster,
            VOLUME,
            address,
            &self.folders[member],
            self.flags,
        );
    }

    fn lose(&mut self, member: usize) {
        self.proxies[member].process.kill();
        fs::remove_dir_all(&self.folders[member]).unwrap();
    }

    fn spooled(&self, member: usize) -> Vec<PathBuf> {
        let files = fs::read_dir(self.folders[member].join("dirty")).unwrap();
        let files = files.map(|file| file.unwrap().path());
        files.filter(|file| file.extension().is_none()).collect()
    }

    fn dirty(&self) -> Value {
        self.edge.cluster.volume(VOLUME)["dirty_segments"].clone()
    }

    fn handed_bytes(&self) -> u64 {
        metric(&self.metrics, "heliofs_group_writeback_bytes_total")
    }

    fn elsewhere(&self) -> Mount {
        Mount::of(
            &self.edge.cluster,
            VOLUME,
            &["--no-proxy-group", "--no-bgjob"],
        )
    }

    fn fsck(&self, more: &[&str]) -> Ran {
        let url = self.edge.cluster.volume_url(VOLUME);
        self.edge
            .cluster
            .run(&[&["fsck", &url, "--level", "data"], more].concat())
    }

    /// The bucket alone has the files.
    fn finish(mut self, files: u64) {
        wait_for("all uploads", WITHIN, || (self.dirty() == 0).then_some(()));
        self.proxies.clear();
        check(&self.elsewhere(), files);
        self.fsck(&[]).success();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn writes_go_on_without_the_bucket_and_each_byte_crosses_once() {
    let disk = scratch();
    let region = Region::start(3, disk.path(), &[]);
    let large = noise(24 << 20, 7);
    fs::write(region.mount.join("large"), &large).unwrap();
    File::open(region.mount.join("large"))
        .unwrap()
        .sync_all()
        .unwrap();
    wait_for("empty spools", WITHIN, || {
        (0..3).all(|it| region.spooled(it).is_empty()).then_some(())
    });
    let uploaded = region
        .proxies
        .iter()
        .map(|it| it.metric("heliofs_proxy_uploaded_bytes_total"));
    assert!(region.handed_bytes() > large.len() as u64);
    assert_eq!(uploaded.sum::<u64>(), region.handed_bytes());

    let neighbour = region.edge.mount(
        &region
            .proxies
            .iter()
            .map(|it| it.address.clone())
            .collect::<Vec<_>>(),
        &[],
    );
    region.edge.link.cut();
    region.write(0..10);
    check(&neighbour, 10);
    region.edge.link.heal();
    region.finish(10);
}

#[test]
#[ignore = "needs root and FUSE"]
fn others_read_dirty_data_at_once_and_mirrors_and_dumps_wait_for_the_bucket() {
    let disk = scratch();
    let mut region = Region::start(2, disk.path(), LATE);
    let source = &region.edge.cluster;
    let mirror = mirror_of(source, &source.url(), 1, &[]);
    catch_up(source, &mirror, VOLUME);
    region.write(0..5);
    assert_eq!(region.dirty(), 5);
    check(&region.elsewhere(), 5);
    assert_eq!(
        region.fsck(&["--json"]).success().json()["dirty_segments"],
        5
    );

    let source = &region.edge.cluster;
    let dumped = disk.path().join("dump");
    std::thread::scope(|scope| {
        let dump = scope
            .spawn(|| source.run(&["dump", &source.volume_url(VOLUME), dumped.to_str().unwrap()]));
        wait_for_status(&mirror, VOLUME, "its lag", |it| {
            it["lag_entries"].as_u64() > Some(4)
        });
        let (url, now) = (mirror.volume_url(VOLUME), mirror::token(source, VOLUME));
        assert_ne!(
            mirror
                .run(&["mirror", "wait", &url, &now, "--timeout", "3s"])
                .code,
            0
        );
        assert!(!dump.is_finished());
        // Members that are told to stop upload first.
        region
            .proxies
            .iter()
            .for_each(|it| it.process.signal(Signal::SIGTERM));
        dump.join().unwrap().success();
    });
    for member in 0..2 {
        assert!(region.proxies[member].process.wait(WITHIN).success());
        assert_eq!(region.spooled(member), [] as [PathBuf; 0]);
    }
    catch_up(&region.edge.cluster, &mirror, VOLUME);
    check(&mirror.mount(VOLUME), 5);
    region.write(5..7);
    region.finish(7);
}

/// `HELIOFS_WIPES` sets the number of rounds.
#[test]
#[ignore = "needs root and FUSE"]
fn nothing_is_lost_when_one_member_after_the_other_is_killed_and_wiped() {
    // Each member has its turn at least once.
    let usual = crate::support::short_or_long(3, 6);
    let rounds = std::env::var("HELIOFS_WIPES").map_or(usual, |it| it.parse().unwrap());
    let disk = scratch();
    let mut region = Region::start(3, disk.path(), LATE);
    let (written, over) = (AtomicU64::new(0), AtomicBool::new(false));
    let (root, mut wiped) = (region.mount.path.clone(), 0);
    std::thread::scope(|scope| {
        let _over = SetAtEnd(&over);
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                write(&root, written.fetch_add(1, Ordering::Relaxed));
                // The pace of the load: the bucket keeps all of it in memory.
                std::thread::sleep(Duration::from_millis(30));
            }
        });
        for member in (0..3).cycle().take(rounds) {
            wait_for("writes through the member", WITHIN, || {
                (region.spooled(member).len() > 2).then_some(())
            });
            region.proxies[member].process.kill();
            let lost = region.spooled(member);
            wiped += lost.len();
            region.lose(member);
            region.restart(member);
            // One loss at a time: until then other disks have the only copies.
            wait_for("its partners' uploads", WITHIN, || {
                let mut left = (0..3).flat_map(|it| region.spooled(it));
                left.all(|it| lost.iter().all(|lost| lost.file_name() != it.file_name()))
                    .then_some(())
            });
        }
    });
    region
        .proxies
        .iter()
        .for_each(|it| it.process.signal(Signal::SIGTERM));
    let written = written.into_inner();
    println!("{rounds} rounds, {written} files, {wiped} copies wiped");
    region.finish(written);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_power_cut_of_all_members_and_one_rotten_copy_lose_nothing() {
    let disk = Disk::new(128);
    let mut region = Region::start(2, disk.path(), LATE);
    region.write(0..8);
    disk.lose_power();
    region.proxies.iter_mut().for_each(|it| it.process.kill());
    disk.restore_power();
    region.edge.cluster.stop_node(0);
    region.edge.cluster.start_node(0);
    assert_eq!(region.dirty(), 8);
    for file in region.spooled(0) {
        let mut bytes = fs::read(&file).unwrap();
        bytes[FILE_BYTES / 2] ^= 1;
        fs::write(file, bytes).unwrap();
    }
    // A reader waits for holders that are away.
    let reader = region.elsewhere();
    std::thread::scope(|scope| {
        scope.spawn(|| check(&reader, 8));
        region.restart(0);
        wait_for("the rot to be found", WITHIN, || {
            region.spooled(0).is_empty().then_some(())
        });
        region.restart(1);
    });
    region.finish(8);
}

#[test]
#[ignore = "needs root and FUSE"]
fn members_whose_keys_are_revoked_keep_what_they_have_and_take_no_more() {
    let disk = scratch();
    let region = Region::start(
        2,
        disk.path(),
        &["--access-key", "theirs", "--secret-key", "secret"],
    );
    region.edge.s3.set(&[Habit::Keys("key".to_owned())]);
    region.write(0..1);
    let handed = region.handed_bytes();
    region
        .proxies
        .iter()
        .for_each(|it| wait_for_writeback(it, false));
    region.write(1..5);
    assert_eq!(region.handed_bytes(), handed);
    region.edge.s3.set(&[]);
    region
        .proxies
        .iter()
        .for_each(|it| wait_for_writeback(it, true));
    region.finish(5);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_bucket_takes_what_two_disks_can_not() {
    let disk = Disk::new(64);
    let region = Region::start(2, disk.path(), LATE);
    region.proxies[1].process.freeze();
    region.write(0..2);
    region.proxies[1].process.signal(Signal::SIGCONT);
    assert_eq!(region.handed_bytes(), 0);
    region.finish(2);

    let region = Region::start(2, disk.path(), LATE);
    disk.fill();
    region.write(0..2);
    assert_eq!(region.handed_bytes(), 0);
    region.finish(2);

    // One proxy under two addresses.
    let (disk, mut alias) = (scratch(), None);
    let region = Region::with_addresses(1, disk.path(), LATE, |addresses| {
        let relay = alias.insert(Relay::start(&addresses[0], Duration::ZERO));
        addresses.push(relay.address());
    });
    region.write(0..2);
    assert_eq!(region.handed_bytes(), 0);
    region.finish(2);
}

#[test]
#[ignore = "needs root and FUSE"]
fn when_both_holders_are_lost_the_operator_learns_which_files_and_goes_on() {
    let disk = scratch();
    let mut region = Region::start(2, disk.path(), LATE);
    region.write(0..1);
    region.proxies.iter().for_each(|it| it.process.freeze());
    (0..2).for_each(|member| region.lose(member));
    assert!(
        region
            .fsck(&[])
            .success()
            .out
            .contains("1 segment is not checked")
    );
    region
        .fsck(&["--give-up-dirty"])
        .failure(1, "--no-writeback");
    let off = format!("update volume-proxy-group {VOLUME}/near --no-writeback");
    region.edge.cluster.admin(&off).success();
    let found = region.fsck(&["--give-up-dirty"]);
    assert!(found.code != 0 && found.out.contains("  /0\n"), "{found:?}");
    fs::remove_file(region.mount.join("0")).unwrap();
    region.write(0..1);
    wait_for("a sound volume", WITHIN, || {
        (region.fsck(&[]).code == 0).then_some(())
    });
    region.finish(1);
}

#[test]
#[ignore = "needs root and FUSE"]
fn nothing_is_taken_from_readers_nor_beside_a_mount_of_an_earlier_release() {
    let disk = scratch();
    let region = Region::start(2, disk.path(), LATE);
    region.write(0..1);
    let (cluster, proxy) = (&region.edge.cluster, &region.proxies[0]);
    let file = region.spooled(0).remove(0);
    let path = format!(
        "/{}",
        file.file_name()
            .unwrap()
            .to_str()
            .unwrap()
            .replace('-', "/")
    );
    let bytes = file.metadata().unwrap().len();
    let (dirty, cached) = (
        "x-heliofs-writeback: first",
        format!("content-range: bytes 0-{}/{bytes}", bytes - 1),
    );
    let (object, nonsense) = (format!("@{}", file.display()), "nonsense");
    let put = |of: &str, header: &str, body: &str| {
        let token = cluster.admin(&format!("create token {of}")).success().out;
        let token = format!("authorization: Bearer {}", token.trim());
        ask(
            &proxy.address,
            &path,
            &[
                "-X",
                "PUT",
                "-H",
                &token,
                "-H",
                header,
                "--data-binary",
                body,
            ],
        )
        .0
    };
    for header in [dirty, &cached] {
        assert_eq!(
            put(&format!("{VOLUME} --read-only"), header, &object),
            "403"
        );
        assert_eq!(put("--for proxy", header, &object), "403");
        assert_eq!(put("--for metrics", header, &object), "401");
        assert_eq!(put(VOLUME, header, nonsense), "400");
    }
    assert_eq!(put(VOLUME, dirty, &object), "202");

    // As those releases do, it says nothing of proxies.
    let options = SessionOptions {
        volume: VOLUME.to_owned(),
        host: "old".to_owned(),
        mount_point: "/mnt".to_owned(),
        ..SessionOptions::default()
    };
    let nodes = meta_client::Cluster::from_url(
        &cluster.url().parse().unwrap(),
        Token::from_file(&cluster.token_file).unwrap(),
    );
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let old = runtime.block_on(Session::attach(nodes, options)).unwrap();
    wait_for_writeback(proxy, false);
    let before = region.handed_bytes();
    region.write(1..3);
    assert_eq!(region.handed_bytes(), before);
    runtime.block_on(old.detach());
    wait_for_writeback(proxy, true);
}
