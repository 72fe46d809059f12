//! Directories that programs and administrators have made or changed.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::process::Command;

use object_store::{ObjectStore, ObjectStoreExt};

use super::served::{Gateway, expect};
use super::{VOLUME, keys, put_in_parts, volume, wait};
use crate::support::cluster::run;
use crate::support::noise;

#[test]
#[ignore = "needs root and FUSE"]
fn a_default_acl_gives_objects_the_modes_that_it_gives_files() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let (store, top) = (gateway.bucket("bucket"), mount.join("bucket"));
    run(Command::new("setfacl")
        .args(["-d", "-m", "g::rwx,g:77:rwx,o::-"])
        .arg(&top))
    .success();
    wait(async {
        store.put(&"put/whole".into(), "x".into()).await.unwrap();
        put_in_parts(&store, "put/parts", noise(10, 1)).await;
    });
    let mode = |path| fs::metadata(top.join(path)).unwrap().mode() & 0o777;
    assert_eq!(
        ["put", "put/whole", "put/parts"].map(mode),
        [0o770, 0o660, 0o660]
    );
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_tree_whose_keys_were_deleted_is_not_listed_until_it_has_a_file_again() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    let month = mount.join("bucket/table/year/month");
    fs::create_dir_all(&month).unwrap();
    wait(async {
        let groups = async || {
            store
                .list_with_delimiter(None)
                .await
                .unwrap()
                .common_prefixes
        };
        for _ in 0..2 {
            fs::write(month.join("part"), "rows").unwrap();
            assert_eq!(keys(&store).await, ["table/year/month/part"]);
            assert_eq!(groups().await, ["table".into()]);
            expect(gateway.ask("GET", "bucket/table/", &[]), 200, &[]);
            store.delete(&"table/year/month/part".into()).await.unwrap();
            assert!(keys(&store).await.is_empty() && groups().await.is_empty());
            expect(gateway.ask("GET", "bucket/table/", &[]), 404, &[]);
            assert_eq!(fs::read_dir(&month).unwrap().count(), 0);
        }
    });
    expect(gateway.ask("DELETE", "bucket", &[]), 204, &[]);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_tree_that_no_listing_shows_gives_way_to_an_object() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let top = mount.join("bucket");
    for name in ["put", "exclusive", "parts", "listed", "fifo", "limited"] {
        fs::create_dir_all(top.join(name).join("year/month")).unwrap();
        fs::write(top.join(name).join("year/month/part"), "rows").unwrap();
        expect(
            gateway.ask("DELETE", &format!("bucket/{name}/year/month/part"), &[]),
            204,
            &[],
        );
    }
    expect(gateway.ask("PUT", "bucket/put", &[]), 200, &[]);
    expect(
        gateway.ask("PUT", "bucket/exclusive", &["if-none-match: *"]),
        200,
        &[],
    );
    wait(put_in_parts(
        &gateway.bucket("bucket"),
        "parts",
        noise(10, 1),
    ));
    assert_eq!(
        wait(keys(&gateway.bucket("bucket"))),
        ["exclusive", "parts", "put"]
    );

    fs::create_dir(top.join("listed/new")).unwrap();
    run(Command::new("mkfifo").arg(top.join("fifo/year/pipe"))).success();
    let limited = top.join("limited/year");
    cluster
        .run(&[
            "quota",
            "set",
            limited.to_str().unwrap(),
            "--capacity",
            "1M",
        ])
        .success();
    for name in ["listed", "fifo", "limited"] {
        let put = gateway.ask("PUT", &format!("bucket/{name}"), &[]);
        expect(put, 409, &["ExistingObjectIsDirectory"]);
    }
    for kept in ["listed/new", "fifo/year/pipe", "limited/year"] {
        assert!(top.join(kept).exists(), "{kept}");
    }
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_keeps_its_quota_and_its_owner_when_its_last_object_goes() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    let (limited, owned) = (mount.join("bucket/limited"), mount.join("bucket/owned"));
    wait(async {
        let firsts = ["limited/first".into(), "owned/first".into()];
        for key in &firsts {
            store.put(key, "x".into()).await.unwrap();
        }
        cluster
            .run(&[
                "quota",
                "set",
                limited.to_str().unwrap(),
                "--capacity",
                "1M",
            ])
            .success();
        chown(&owned, Some(1234), None).unwrap();
        for key in &firsts {
            store.delete(key).await.unwrap();
        }
        expect(gateway.ask("DELETE", "bucket/limited/", &[]), 204, &[]);
        assert!(keys(&store).await.is_empty());
        let large = store
            .put(&"limited/large".into(), noise(2 << 20, 1).into())
            .await;
        assert!(large.unwrap_err().to_string().contains("507"));
    });
    assert_eq!(fs::metadata(owned).unwrap().uid(), 1234);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn any_top_level_directory_is_a_bucket_and_a_link_in_it_deletes_nothing() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    for name in ["Photos", "my_data", "v1", "a%20b"] {
        let top = mount.join(name.replace("%20", " "));
        fs::create_dir_all(top.join("real")).unwrap();
        fs::write(top.join("real/file"), "bytes").unwrap();
        symlink("real", top.join("link")).unwrap();
        expect(
            gateway.ask("PUT", name, &[]),
            409,
            &["BucketAlreadyOwnedByYou"],
        );
        expect(
            gateway.ask("DELETE", &format!("{name}/link/file"), &[]),
            409,
            &["symbolic link"],
        );
        expect(
            gateway.ask("DELETE", &format!("{name}/link/none"), &[]),
            204,
            &[],
        );
        let source = format!("x-amz-copy-source: /{name}/link/file");
        expect(
            gateway.ask("PUT", &format!("{name}/copy"), &[&source]),
            200,
            &[],
        );
        expect(
            gateway.ask("GET", &format!("{name}/copy"), &[]),
            200,
            &["\r\nbytes"],
        );
    }
    expect(
        gateway.ask("GET", "", &[]),
        200,
        &["<Name>Photos<", "<Name>my_data<"],
    );
    expect(
        gateway.ask("PUT", "New_Bucket", &[]),
        400,
        &["InvalidBucketName"],
    );
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_grows_can_be_downloaded_meanwhile() {
    crate::support::always_upload();
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    // More extents than the first lookup returns, and more bytes in those than sockets hold.
    let data = noise(300 * 100_000, 1);
    let mut log = File::create(mount.join("bucket/log")).unwrap();
    let mut append = |bytes: &[u8]| log.write_all(bytes).and_then(|()| log.sync_all()).unwrap();
    data.chunks(100_000).for_each(&mut append);
    wait(async {
        let download = store.get(&"log".into()).await.unwrap();
        append(b"one more line\n");
        assert!(download.bytes().await.unwrap() == data);
    });
    drop(log);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bucket_stays_while_it_lists_a_directory_or_has_one_with_a_quota() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let claim = mount.join("bucket/claim");
    fs::create_dir_all(&claim).unwrap();
    let remove = || gateway.ask("DELETE", "bucket", &[]);
    expect(remove(), 409, &["BucketNotEmpty"]);
    let set = ["quota", "set", claim.to_str().unwrap(), "--capacity", "1M"];
    cluster.run(&set).success();
    expect(gateway.ask("DELETE", "bucket/claim/", &[]), 204, &[]);
    expect(remove(), 409, &["BucketNotEmpty"]);
    fs::remove_dir(claim).unwrap();
    expect(remove(), 204, &[]);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_of_a_program_outlasts_the_deletion_of_its_key_while_it_has_objects() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let private = mount.join("bucket/private");
    run(Command::new("mkdir").args(["-m", "700"]).arg(&private)).success();
    let keys = ["bucket/private/", "bucket/private/first"];
    for put in [&keys[1..], &keys] {
        for key in put {
            expect(gateway.ask("PUT", key, &[]), 200, &[]);
        }
        for key in keys {
            expect(gateway.ask("DELETE", key, &[]), 204, &[]);
        }
    }
    expect(gateway.ask("PUT", "bucket/private/second", &[]), 200, &[]);
    assert_eq!(fs::metadata(private).unwrap().mode() & 0o777, 0o700);
}
