//! Regions as equals: each writes its own volumes and mirrors the others, and volumes move.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::health::tls_flags;
use crate::support::mirror::{
    catch_up, give_bucket, mirror_of, wait_complete, wait_for_status, with_volume_id_1,
};
use crate::support::token::{keep, token};
use crate::support::{Cluster, Load, Mount, Relay, noise, scratch, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn cluster(flags: &[&str]) -> Cluster {
    Cluster::with_dirs(1, |_, _| None, flags)
}

fn restart_with(cluster: &mut Cluster, flags: &[String]) {
    cluster.stop_node(0);
    cluster.flags.extend_from_slice(flags);
    cluster.start_node(0);
}

fn wait_for_report(mirror: &Cluster, wanted: &str) -> String {
    wait_for(wanted, WITHIN, || {
        let said = mirror.run(&["mirror", "status", &mirror.url()]).out;
        said.contains(wanted).then_some(said)
    })
}

fn slots(source: &Cluster) -> usize {
    let listed = source.run(&["mirror", "list", &source.url(), "--json"]);
    listed.success().json().as_array().unwrap().len()
}

/// A cluster that shares no CA, token or bucket with the others, and a volume of the same name.
struct Region {
    name: &'static str,
    cluster: Cluster,
    /// The other regions replicate through this.
    link: Relay,
    ca: String,
    replication: PathBuf,
}

impl Region {
    fn start(name: &'static str, keys: &Path) -> Self {
        let keys = keys.join(name);
        fs::create_dir(&keys).unwrap();
        let tls = tls_flags(&keys, "127.0.0.1");
        let mut cluster = cluster(&[&*tls[0], &tls[1], &tls[2], &tls[3], "--tls-required"]);
        keep(&cluster.token_file, &name.repeat(8));
        cluster.wipe();
        cluster.format_file(name, &[]);
        Self {
            name,
            link: Relay::start(&cluster.nodes[0].address(), Duration::ZERO),
            ca: tls[1].clone(),
            replication: token(&cluster, "mirrors", &["--for", "replication"]),
            cluster,
        }
    }

    fn url(&self) -> String {
        format!("helio://{}", self.link.address())
    }

    fn flags_of_mirrors(&self) -> [String; 3] {
        [
            format!("--mirror-of={}", self.url()),
            format!("--mirror-token-file={}", text(&self.replication)),
            format!("--mirror-tls-ca={}", self.ca),
        ]
    }

    fn mount(&self, volume: &str) -> Mount {
        let file = token(&self.cluster, volume, &[volume]);
        Mount::with_token(&self.cluster, volume, &file, &["--tls-ca", &self.ca])
    }

    fn digest(&self, volume: &str) -> String {
        let ask = ["raft", "digest", &self.cluster.volume_url(volume), "--json"];
        let nodes = self.cluster.run(&ask).success().json();
        nodes[0]["digest"].as_str().unwrap().to_owned()
    }

    fn wait_follows(&self, volume: &str, source: &Self) {
        wait_for_status(&self.cluster, volume, "its source", |it| {
            it["doing"] == "following" && it["source"] == source.url()
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn three_independent_regions_mirror_each_other_and_write_through_a_partition() {
    let keys = scratch();
    let mut regions = ["west", "east", "north"].map(|name| Region::start(name, keys.path()));
    let flags = regions.each_ref().map(Region::flags_of_mirrors);
    for (index, region) in regions.iter_mut().enumerate() {
        let others = [1, 2].map(|step| flags[(index + step) % 3].clone());
        restart_with(&mut region.cluster, others.as_flattened());
    }
    let pairs = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
    let pairs = pairs.map(|(source, mirror)| (&regions[source], &regions[mirror]));
    for (source, mirror) in pairs {
        mirror.wait_follows(source.name, source);
    }

    let mounts = regions.each_ref().map(|it| it.mount(it.name));
    let loads = mounts.each_ref().map(|it| Load::light(&it.path, 1));
    for region in &regions {
        region.link.cut();
    }
    for (region, load) in regions.iter().zip(&loads) {
        // All regions know the same ids by now, and none hears of the others' next one.
        let name = format!("{}-later", region.name);
        region.cluster.format_file(&name, &[]);
        load.wait_for_more(5, WITHIN);
    }
    for (source, mirror) in pairs {
        assert_ne!(source.digest(source.name), mirror.digest(source.name));
    }
    for region in &regions {
        region.link.heal();
    }
    let written = loads.map(Load::stop);
    mounts.into_iter().for_each(Mount::unmount);

    for (source, mirror) in pairs {
        mirror.wait_follows(&format!("{}-later", source.name), source);
        wait_for("equal digests", WITHIN, || {
            (source.digest(source.name) == mirror.digest(source.name)).then_some(())
        });
    }
    for (index, region) in regions.iter().enumerate() {
        assert_eq!(slots(&region.cluster), 4, "no mirror is mirrored again");
        let elsewhere = regions[(index + 1) % 3].mount(region.name);
        written[index].assert_no_errors();
        written[index].verify(&elsewhere.path);
        elsewhere.unmount();
    }

    // One region takes over from another, and the third finds it with that region's token and CA.
    regions[0].cluster.kill_node(0);
    let [west, east, north] = regions;
    let (url, dead) = (east.cluster.url(), west.url());
    drop(west.link);
    let sure = "--i-know-the-source-is-dead";
    let promote = ["mirror", "promote", &url, "--force", sure, "--json"];
    let rejected = east.cluster.run(&promote[..5]);
    rejected.failure(2, "several sources");
    let promote = [&promote[..], &["--source", &dead]].concat();
    let promoted = east.cluster.run(&promote).success().json();
    assert_eq!(promoted.as_array().unwrap().len(), 2, "{promoted}");
    north.wait_follows("west", &east);
    east.wait_follows("north", &north);
}

#[test]
#[ignore = "needs root and FUSE"]
fn workers_fill_a_replica_of_each_source_and_mounts_read_it_with_another_ca() {
    let keys = scratch();
    let [west, north, mut east] =
        ["west", "north", "east"].map(|it| Region::start(it, keys.path()));
    let flags = [&west, &north].map(Region::flags_of_mirrors);
    restart_with(&mut east.cluster, flags.as_flattened());
    let (near, config) = (&east.cluster, keys.path().join("config"));
    for (source, seed) in [(&west, 1), (&north, 2)] {
        let (name, far, data) = (source.name, &source.cluster, noise(2 << 20, seed));
        let writer = source.mount(name);
        fs::write(writer.join("file"), &data).unwrap();
        writer.unmount();
        catch_up(far, near, name);
        give_bucket(near, name, &keys.path().join("replica"), &[]).success();
        let (url, local) = (near.volume_url(name), token(near, name, &[name]));
        let access = ["--token-file", text(&local), "--tls-ca", &east.ca];
        near.run_with(&["mirror", "worker", &url, "--once"], |worker| {
            worker.args(access);
        })
        .success();
        wait_complete(far, near, name);

        near.run_with(&["auth", name, "--meta", &url], |auth| {
            auth.env("XDG_CONFIG_HOME", &config).args(access);
        })
        .success();
        for entry in fs::read_dir(far.directory.join("bucket").join(name)).unwrap() {
            let entry = entry.unwrap();
            if entry.file_name().len() == 2 {
                fs::remove_dir_all(entry.path()).unwrap();
            }
        }
        let environment = format!("XDG_CONFIG_HOME={}", text(&config));
        let flags = ["--tls-ca", &source.ca, "--read-from", name, "--no-bgjob"];
        let reader = Mount::wrapped(&["env", &environment], far, name, &flags);
        assert!(fs::read(reader.join("file")).unwrap() == data);
        reader.unmount();
    }
}

#[test]
fn a_mirror_takes_the_namesake_in_a_rebuilt_source_only_after_it_was_destroyed() {
    let mut source = cluster(&[]);
    source.format_file("data", &[]);
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, "data");
    source.wipe();
    fs::remove_dir_all(source.directory.join("bucket")).unwrap();
    source.format_file("data", &[]);
    wait_for_status(&mirror, "data", "the advice", |it| {
        it["detail"].to_string().contains("heliofs destroy")
    });

    let url = mirror.volume_url("data");
    mirror.run(&["destroy", &url, "--yes"]).success();
    mirror.run(&["mirror", "reload", &url]).success();
    catch_up(&source, &mirror, "data");
    assert_eq!(mirror.volume("data")["id"], source.volume("data")["id"]);
}

#[test]
fn a_volume_whose_id_is_taken_is_mirrored_elsewhere_or_as_a_copy() {
    let (west, mut east) = (with_volume_id_1(1, "data"), with_volume_id_1(1, "own"));
    let files = scratch();
    let [input, output] = ["in", "out"].map(|it| files.path().join(it));
    fs::create_dir(&input).unwrap();
    fs::write(input.join("file"), noise(200_000, 1)).unwrap();
    let copy = |from: &str, to: &str| west.run(&["sync", "--preserve", from, to]).success();
    copy(&format!("{}/", text(&input)), &west.volume_url("data/dir/"));

    restart_with(&mut east, &[format!("--mirror-of={}", west.url())]);
    let said = wait_for_report(&east, "data is not mirrored");
    assert!(said.contains("heliofs sync --preserve"), "{said}");
    assert_eq!(slots(&west), 0, "the source retains no log in vain");

    let beside = mirror_of(&west, &west.url(), 1, &["--mirror-volume", "data"]);
    catch_up(&west, &beside, "data");

    west.format_file("data2", &[]);
    copy(
        &west.volume_url("data/dir/"),
        &west.volume_url("data2/dir/"),
    );
    catch_up(&west, &east, "data2");
    copy(
        &east.volume_url("data2/dir/"),
        &format!("{}/", text(&output)),
    );
    assert!(fs::read(output.join("file")).unwrap() == noise(200_000, 1));
    assert_eq!(east.volume("own")["id"], west.volume("data")["id"]);
}

#[test]
fn namesakes_with_one_id_in_two_sources_do_not_replace_each_other() {
    let [west, east] = [(); 2].map(|()| with_volume_id_1(1, "data"));
    let mut mirror = mirror_of(&west, &west.volume_url("data"), 1, &[]);
    catch_up(&west, &mirror, "data");
    let second = format!("--mirror-of={}=eastern", east.volume_url("data"));
    restart_with(&mut mirror, &[second]);
    wait_for_report(&mirror, "eastern is not mirrored: `data` has the same");
    catch_up(&west, &mirror, "data");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_in_use_moves_to_a_cluster_that_has_volumes_of_its_own() {
    let (mut old, mut new) = (cluster(&[]), cluster(&[]));
    old.format_file("music", &[]);
    new.format_file("resident", &[]);
    let (from, to) = (old.volume_url("music"), new.volume_url("music"));
    let app = token(&old, "app", &["music"]);
    let mount = Mount::with_token(&old, "music", &app, &["--follow-promotion"]);
    let load = Load::light(&mount.path, 2);

    let replication = token(&old, "move", &["music", "--for", "replication"]);
    let flags = [
        format!("--mirror-of={from}"),
        format!("--mirror-token-file={}", text(&replication)),
    ];
    restart_with(&mut new, &flags);
    catch_up(&old, &new, "music");
    let register = format!("create token music --name app --secret-file {}", text(&app));
    new.admin(&register).success();
    load.wait_for_more(5, WITHIN);
    let admin = text(&old.token_file);
    new.run(&["mirror", "promote", &to, "--source-token-file", admin])
        .success();
    load.wait_for_more(5, WITHIN);

    let destroyed = old.run(&["destroy", &from, "--yes", "--json"]).success();
    assert_eq!(destroyed.json()["objects_deleted"], 0);
    old.kill_node(0);
    new.flags.clear();
    restart_with(&mut new, &[]);
    load.wait_for_more(5, WITHIN);
    let written = load.stop();
    written.assert_no_errors();
    mount.unmount();
    let fresh = new.mount("music");
    written.verify(&fresh.path);
    fresh.unmount();
}
