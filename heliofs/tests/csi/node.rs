//! The Node service and the mounter, with real mounts.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use heliofs_csi::wire::csi::node_client::NodeClient;
use heliofs_csi::wire::csi::{self, Empty};
use heliofs_csi::wire::registration::InfoRequest;
use heliofs_csi::wire::registration::registration_client::RegistrationClient;
use nix::sys::statvfs::{FsFlags, statvfs};
use tonic::Code;

use super::driver::{
    Controller, MIB, Node, VOLUME, assert_fails, capability, connect, creation, map, range, secrets,
};
use crate::HELIOFS;
use crate::support::health::tls_flags;
use crate::support::token::{keep, token};
use crate::support::{Cluster, need_root_and_fuse, noise, scratch, wait_for};

pub(super) fn write_synced(path: &Path, bytes: i64) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&vec![7; bytes as usize])?;
    file.sync_all()
}

/// The files in a tree that may be changing, with their sizes.
fn files_below(directory: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.metadata() {
        Ok(found) if found.is_file() => vec![(entry.path(), found.len())],
        _ => files_below(&entry.path()),
    });
    files.collect()
}

fn bytes_below(directory: &Path) -> i64 {
    files_below(directory).iter().map(|it| it.1 as i64).sum()
}

/// The command lines that mention `path`, with their process ids.
fn processes_using(path: &Path) -> Vec<(String, String)> {
    let all = fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let entry = entry.ok()?;
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        Some((entry.file_name().into_string().ok()?, line))
    });
    all.filter(|(_, line)| line.contains(path.to_str().unwrap()))
        .collect()
}

#[test]
fn the_node_plugin_registers_describes_itself_and_rejects_malformed_requests() {
    let node = Node::start();
    let socket = node.path("csi.heliofs@registration.sock");
    wait_for("the registration socket", Duration::from_secs(60), || {
        socket.exists().then_some(())
    });
    let info = async |_| {
        RegistrationClient::new(connect(&socket).await)
            .get_info(InfoRequest {})
            .await
    };
    let info = node.plugin.call(info).unwrap();
    assert_eq!((&*info.r#type, &*info.name), ("CSIPlugin", "csi.heliofs"));
    assert_eq!(
        Path::new(&info.endpoint),
        node.path("state/csi.sock").canonicalize().unwrap()
    );
    let info = node
        .plugin
        .call(async |it| NodeClient::new(it).node_get_info(Empty {}).await);
    let info = info.unwrap();
    assert_eq!((&*info.node_id, info.max_volumes_per_node), ("worker", 3));
    let own = node
        .plugin
        .call(async |it| NodeClient::new(it).node_get_capabilities(Empty {}).await);
    let numbers: Vec<_> = own
        .unwrap()
        .capabilities
        .iter()
        .map(|it| it.rpc.unwrap().r#type)
        .collect();
    assert_eq!(numbers, [2, 6]);

    let invalid = Code::InvalidArgument;
    type Change = fn(&mut csi::PublishRequest);
    let cases: [(Change, Code, &str); 9] = [
        (|it| it.volume_id.clear(), invalid, "id is missing"),
        (|it| it.target_path.clear(), invalid, "path is missing"),
        (|it| it.target_path = "relative".into(), invalid, "absolute"),
        (
            |it| it.volume_capability = None,
            invalid,
            "access type is missing",
        ),
        (
            |it| it.volume_capability = Some(capability(&["token-file=/x"], "")),
            invalid,
            "not allowed",
        ),
        (
            |it| it.volume_capability = Some(capability(&[], "staff")),
            invalid,
            "numeric",
        ),
        (
            |it| it.volume_context = map(&[("subPath", "a")]),
            invalid,
            "`subPath` is unknown",
        ),
        (
            |it| it.volume_context = map(&[("csi.storage.k8s.io/ephemeral", "true")]),
            invalid,
            "inline",
        ),
        (
            |it| it.volume_id = "photos/a/..".into(),
            Code::NotFound,
            "not a volume handle",
        ),
    ];
    for (change, code, message) in cases {
        let mut request = node.publication(VOLUME, "pod", &map(&[]));
        change(&mut request);
        assert_fails(node.publish(request), code, message);
    }
    let (target, nowhere) = (node.target("pod"), Path::new(""));
    assert_fails(node.unpublish("", &target), invalid, "id is missing");
    assert_fails(node.unpublish(VOLUME, nowhere), invalid, "path is missing");
    assert_fails(node.stats("", &target), invalid, "id is missing");
    assert_fails(node.stats(VOLUME, nowhere), invalid, "path is missing");
    assert_fails(node.stats(VOLUME, &target), Code::NotFound, "not mounted");
    node.unpublish(VOLUME, &target).unwrap();
    assert!(node.list("pods").is_empty());
}

#[test]
#[ignore = "needs root and FUSE"]
fn pods_share_an_encrypted_volume_over_tls_with_a_limited_token_within_its_capacity() {
    need_root_and_fuse();
    let files = scratch();
    let tls = tls_flags(files.path(), "127.0.0.1");
    let flags: Vec<&str> = tls
        .iter()
        .map(String::as_str)
        .chain(["--tls-required"])
        .collect();
    let cluster = Cluster::with_dirs(1, |_, _| None, &flags);
    let (passphrase, file) = (
        "a passphrase to keep secret",
        files.path().join("passphrase"),
    );
    keep(&file, passphrase);
    cluster.format_file(
        VOLUME,
        &[
            "--encrypt",
            "--passphrase-file",
            file.to_str().unwrap(),
            "--trash-days",
            "1",
        ],
    );
    let (controller, node) = (Controller::start(), Node::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let id = &controller
        .create(creation("claim", 2 * MIB, &admin))
        .unwrap()
        .volume_id;

    let mut limited = secrets(&cluster, &token(&cluster, "nodes", &[VOLUME]));
    assert_fails(
        node.publish(node.publication(id, "a", &limited)),
        Code::InvalidArgument,
        "passphrase",
    );
    assert!(node.list("pods").is_empty() && node.list("secrets").is_empty());
    limited.extend(map(&[("passphrase", passphrase)]));
    let [a, b, _] =
        ["a", "b", "a"].map(|pod| node.publish(node.publication(id, pod, &limited)).unwrap());
    assert_eq!(node.list("state/mounts").len(), 1);
    write_synced(&a.join("file"), MIB).unwrap();
    assert_eq!(fs::read(b.join("file")).unwrap().len(), MIB as usize);
    assert!(
        statvfs(&a)
            .unwrap()
            .flags()
            .contains(FsFlags::ST_NOSUID | FsFlags::ST_NODEV)
    );

    let reading = |pod| csi::PublishRequest {
        readonly: true,
        ..node.publication(id, pod, &limited)
    };
    assert_fails(
        node.publish(reading("a")),
        Code::AlreadyExists,
        "already mounted",
    );
    assert_fails(
        node.publish(node.publication(VOLUME, "a", &limited)),
        Code::AlreadyExists,
        "already mounted",
    );
    assert_fails(
        node.unpublish(VOLUME, &a),
        Code::FailedPrecondition,
        "something other",
    );
    let reader = node.publish(reading("reader")).unwrap();
    assert_eq!(
        fs::remove_file(reader.join("file")).unwrap_err().kind(),
        ErrorKind::ReadOnlyFilesystem
    );

    let usage = node.stats(id, &a).unwrap();
    assert_eq!(
        (usage[0].unit, usage[0].total, usage[0].used),
        (1, 2 * MIB, MIB)
    );
    assert_eq!(
        write_synced(&a.join("large"), 2 * MIB).unwrap_err().kind(),
        ErrorKind::QuotaExceeded
    );
    controller.expand(id, range(8 * MIB, 0), &admin).unwrap();
    write_synced(&a.join("large"), 2 * MIB).unwrap();

    let mut public = vec![node.plugin.process.log(), node.mounter.process.log()];
    public.extend(
        processes_using(&node.path("state/mounts"))
            .into_iter()
            .map(|it| it.1),
    );
    assert!(public.len() >= 4, "the mounts' processes were not found");
    for secret in [passphrase, limited["token"].trim()] {
        assert!(public.iter().all(|text| !text.contains(secret)));
    }

    node.unpublish(id, &a).unwrap();
    fs::write(b.join("last"), "not synced").unwrap();
    for target in [&b, &b, &reader] {
        node.unpublish(id, target).unwrap();
    }
    for directory in ["pods", "state/mounts", "secrets"] {
        assert!(node.list(directory).is_empty(), "{directory}");
    }
    assert!(
        processes_using(&node.path("state/mounts"))
            .iter()
            .all(|it| it.1.contains("mount-guard"))
    );
    let again = node.publish(reading("reader")).unwrap();
    assert_eq!(
        fs::read_to_string(again.join("last")).unwrap(),
        "not synced"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn static_volumes_respect_fs_group_directory_tokens_and_the_memory_limit() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let (node, admin) = (Node::start(), secrets(&cluster, &cluster.token_file));
    let root = node
        .publish(node.publication(VOLUME, "root", &admin))
        .unwrap();
    fs::create_dir_all(root.join("team/deep")).unwrap();
    for file in ["outside", "team/deep/file"] {
        write_synced(&root.join(file), 1).unwrap();
        fs::set_permissions(root.join(file), fs::Permissions::from_mode(0o600)).unwrap();
    }
    symlink("../outside", root.join("team/link")).unwrap();
    symlink("/", root.join("team/up")).unwrap();
    let publish = |id, pod, secrets| node.publish(node.publication(id, pod, secrets));
    assert_fails(
        publish("photos/team/up", "x", &admin),
        Code::FailedPrecondition,
        "symbolic links",
    );
    assert_fails(
        publish("photos/missing", "x", &admin),
        Code::NotFound,
        "/missing does not exist",
    );

    let team = node.publish(csi::PublishRequest {
        volume_capability: Some(capability(&[], "2000")),
        ..node.publication("photos/team", "team", &admin)
    });
    let team = team.unwrap();
    let owner = |path: &Path| {
        fs::metadata(path)
            .map(|it| (it.gid(), it.mode() & 0o2770))
            .unwrap()
    };
    assert_eq!(owner(&team), (2000, 0o2770));
    assert_eq!(owner(&team.join("deep")), (2000, 0o2770));
    assert_eq!(owner(&team.join("deep/file")), (2000, 0o660));
    assert_eq!(owner(&root.join("outside")), (0, 0o600));

    let ann = secrets(
        &cluster,
        &token(&cluster, "ann", &[VOLUME, "--directory", "/ann"]),
    );
    assert_fails(
        publish("photos/team#ann", "x", &ann),
        Code::NotFound,
        "does not exist",
    );
    let home = publish("photos#ann", "ann", &ann).unwrap();
    write_synced(&home.join("own"), 1).unwrap();
    assert!(root.join("ann/own").exists());

    let reader = secrets(
        &cluster,
        &token(&cluster, "reader", &[VOLUME, "--read-only"]),
    );
    assert_fails(
        publish("photos#reader", "x", &reader),
        Code::PermissionDenied,
        "readOnly",
    );
    assert_fails(
        publish("photos#fourth", "x", &admin),
        Code::ResourceExhausted,
        "memory limit",
    );
    node.unpublish("photos#ann", &home).unwrap();

    let claim = Controller::start().create(creation("claim", MIB, &admin));
    let claim = root.join(claim.unwrap().volume_id.trim_start_matches("photos/"));
    let all = node.publish(csi::PublishRequest {
        volume_capability: Some(capability(&[], "3000")),
        ..node.publication("photos#fourth", "x", &admin)
    });
    assert_eq!(owner(&all.unwrap().join("outside")), (3000, 0o660));
    assert_eq!(owner(claim.parent().unwrap()), (0, 0o700));
}

#[test]
#[ignore = "needs root and FUSE"]
fn one_handle_gives_separate_mounts_for_other_tokens_and_for_a_replaced_directory() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let node = Node::start();
    let tenant = |name: &str| {
        secrets(
            &cluster,
            &token(&cluster, name, &[VOLUME, "--directory", name]),
        )
    };
    let publish = |id, pod, secrets| node.publish(node.publication(id, pod, secrets)).unwrap();
    let (ann, bob) = (tenant("ann"), tenant("bob"));
    let (home, other) = (publish(VOLUME, "ann", &ann), publish(VOLUME, "bob", &bob));
    fs::create_dir(home.join("current")).unwrap();
    write_synced(&home.join("current/old"), 1).unwrap();
    assert_eq!(fs::read_dir(&other).unwrap().count(), 0);
    node.unpublish(VOLUME, &other).unwrap();

    let before = publish("photos/current", "before", &ann);
    fs::rename(home.join("current"), home.join("previous")).unwrap();
    fs::create_dir(home.join("current")).unwrap();
    let after = publish("photos/current", "after", &ann);
    assert!(before.join("old").exists() && !after.join("old").exists());

    node.unpublish("photos/current", &after).unwrap();
    fs::create_dir_all(home.join("daily.snapshot/data")).unwrap();
    let named_so = publish("photos/daily.snapshot/data", "named-so", &ann);
    write_synced(&named_so.join("new"), 1).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_snapshot_and_the_directories_in_it_are_mounted_read_only() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let (node, controller) = (Node::start(), Controller::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let publish = |id: &str, pod| node.publish(node.publication(id, pod, &admin)).unwrap();
    let claim = controller.create(creation("claim", MIB, &admin)).unwrap();
    fs::create_dir(publish(&claim.volume_id, "claim").join("inner")).unwrap();
    let snapshot = controller.snapshot("daily", &claim.volume_id, &admin);
    let snapshot = snapshot.unwrap().snapshot_id;
    for (id, pod) in [(format!("{snapshot}/inner"), "inner"), (snapshot, "top")] {
        let written = write_synced(&publish(&id, pod).join("new"), 1).unwrap_err();
        assert_eq!(written.kind(), ErrorKind::ReadOnlyFilesystem);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_file_survives_a_new_plugin_and_a_new_token_and_a_dead_mount_is_replaced() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let mut node = Node::start();
    let first = secrets(&cluster, &token(&cluster, "first", &[VOLUME]));
    let second = secrets(&cluster, &token(&cluster, "second", &[VOLUME]));
    let target = node
        .publish(node.publication(VOLUME, "pod", &first))
        .unwrap();
    // Another build of the program: the same code in a different file.
    let newer = node.path("newer");
    fs::copy(HELIOFS, &newer).unwrap();
    File::options()
        .append(true)
        .open(&newer)
        .unwrap()
        .write_all(b"newer")
        .unwrap();
    let mut file = File::create(target.join("log")).unwrap();
    let mut append = |text: &str| {
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_all())
    };
    let mounts = node.path("state/mounts");

    let before = processes_using(&mounts);
    node.replace_plugin(Path::new(HELIOFS));
    node.plugin
        .process
        .wait_for_line("all mounts run this plugin's program");
    assert_eq!(processes_using(&mounts), before);
    append("restarted ").unwrap();

    node.replace_plugin(&newer);
    node.plugin
        .process
        .wait_for_line("all mounts run this plugin's program");
    let size = |path: &Path| fs::metadata(path).map(|it| it.len()).ok();
    let runs_newer =
        |(pid, _): &(String, _)| size(Path::new(&format!("/proc/{pid}/exe"))) == size(&newer);
    assert!(processes_using(&mounts).iter().any(runs_newer));
    append("upgraded ").unwrap();

    node.publish(node.publication(VOLUME, "pod", &second))
        .unwrap();
    cluster.admin("delete token first").success();
    wait_for("the new token", Duration::from_secs(60), || {
        let status = cluster.status();
        status["mounts"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["token"] == "second")
            .then_some(())
    });
    append("rotated").unwrap();
    drop(file);

    node.restart_mounter();
    assert_eq!(statvfs(&target).unwrap_err(), nix::errno::Errno::ENOTCONN);
    // The kubelet repeats a call that fails while the plugin reconnects.
    let publish = || node.publish(node.publication(VOLUME, "pod", &second)).ok();
    wait_for("a new mount", Duration::from_secs(60), publish);
    assert_eq!(
        fs::read_to_string(target.join("log")).unwrap(),
        "restarted upgraded rotated"
    );
    node.unpublish(VOLUME, &target).unwrap();
    assert!(node.list("state/mounts").is_empty());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_claim_limits_inodes_and_its_failed_writes_leave_no_copy_on_the_node() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let (controller, node) = (Controller::start(), Node::start());
    let admin = secrets(&cluster, &cluster.token_file);
    let claim = controller.create(creation("claim", MIB, &admin)).unwrap();
    let id = &claim.volume_id;
    let pod = node.publish(node.publication(id, "a", &admin)).unwrap();
    assert_eq!(statvfs(&pod).unwrap().files(), 4096);
    let error = write_synced(&pod.join("output"), 2 * MIB).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
    node.unpublish(id, &pod).unwrap();
    for (path, _) in files_below(&node.path("cache")) {
        assert!(!path.parent().unwrap().ends_with("conflicts"), "{path:?}");
    }
    assert!(bytes_below(&node.path("cache")) <= MIB);

    controller.expand(id, range(32 * MIB, 0), &admin).unwrap();
    let pod = node.publish(node.publication(id, "b", &admin)).unwrap();
    assert_eq!(statvfs(&pod).unwrap().files(), 8192);
    node.unpublish(id, &pod).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_pod_ends_although_others_keep_its_mount_open_or_the_cluster_is_down() {
    need_root_and_fuse();
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let (node, admin) = (Node::start(), secrets(&cluster, &cluster.token_file));
    let request = csi::PublishRequest {
        volume_capability: Some(capability(&["deferred", "flush-age=60s"], "")),
        ..node.publication(VOLUME, "pod", &admin)
    };
    let pod = node.publish(request.clone()).unwrap();
    // It keeps the file system alive as a private copy in a node agent's mount namespace does.
    let _agent = File::open(&pod).unwrap();
    fs::write(pod.join("result"), "not synced").unwrap();
    node.unpublish(VOLUME, &pod).unwrap();

    node.publish(request).unwrap();
    assert_eq!(fs::read(pod.join("result")).unwrap(), b"not synced");
    cluster.kill_node(0);
    wait_for(
        "a statfs that waits for the cluster",
        Duration::from_secs(60),
        || node.stats(VOLUME, &pod).err(),
    );
    node.unpublish(VOLUME, &pod).unwrap();
    assert!(node.list("state/mounts").is_empty());
}

#[test]
#[ignore = "needs root and FUSE"]
fn mounts_export_metrics_and_leave_a_bounded_cache_for_the_next_job() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let (node, admin) = (Node::start(), secrets(&cluster, &cluster.token_file));
    let start = |id: &str| {
        let pod = node.publish(node.publication(id, "job", &admin)).unwrap();
        let mount = node.list("state/mounts").remove(0);
        (pod, node.path("cache").join(mount.file_name().unwrap()))
    };
    let within = Duration::from_secs(60);
    let [_, newer] = ["photos#older", "photos#newer"].map(|id| {
        let (pod, cache) = start(id);
        fs::write(pod.join(id), noise(2 << 20, 1)).unwrap();
        wait_for("cached blocks", within, || {
            (bytes_below(&cache) >= 2 * MIB).then_some(())
        });
        node.unpublish(id, &pod).unwrap();
        cache
    });
    wait_for("the limit of the idle caches", within, || {
        (bytes_below(&node.path("cache")) <= 3 * MIB).then_some(())
    });
    assert!(bytes_below(&newer) >= 2 * MIB);

    let (pod, cache) = start("photos#newer");
    assert_eq!(cache, newer);
    let name = cache.file_name().unwrap().display();
    let labels = format!("mount=\"{name}\",handle=\"photos#newer\",volume=\"photos\"");
    node.metrics
        .wait_for_value(&format!("heliofs_fuse_ahead_lost_total{{{labels}}}"), 0.0);
    node.unpublish("photos#newer", &pod).unwrap();

    let conflicts = cache.join("uuid/staging/conflicts");
    fs::create_dir_all(&conflicts).unwrap();
    fs::write(conflicts.join("1"), "rejected").unwrap();
    node.metrics
        .wait_for_value("heliofs_fuse_conflict_records{mount=\"ended\"}", 1.0);
    node.metrics
        .wait_for_value("heliofs_fuse_data_lost_total{mount=\"ended\"}", 0.0);
}
