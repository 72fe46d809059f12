//! `heliofs sync` loses nothing to proxies, unordered listings or two addresses of one bucket.

use std::process::Command;

use crate::support::Ran;
use crate::support::cluster::{HELIOFS, run};
use crate::support::odd_s3::{Habit, OddS3};

fn sync(from: &str, to: &str, flags: &str) -> Ran {
    let mut command = Command::new(HELIOFS);
    for name in ["ACCESS_KEY", "SECRET_KEY", "ACCESS_KEY2", "SECRET_KEY2"] {
        command.env(format!("HELIOFS_{name}"), "key");
    }
    run(command
        .args(["sync", from, to, "--threads", "1"])
        .args(flags.split(' ')))
}

fn store(habits: &[Habit], keys: &[&str]) -> OddS3 {
    let s3 = OddS3::start(habits);
    keys.iter().for_each(|key| s3.put(key, b"content"));
    s3
}

#[test]
fn the_response_of_a_proxy_means_neither_stored_nor_deleted_nor_missing() {
    for (request, statuses) in [
        ("PUT /to/", &[200, 302, 303, 307, 404][..]),
        ("DELETE /from/", &[200, 303, 404]),
        ("GET /from?", &[200, 302, 404]),
        ("GET /from/", &[200, 302, 404]),
        ("HEAD /from/", &[302, 404]),
        ("HEAD /from/a", &[302, 404]),
    ] {
        for status in statuses {
            let s3 = store(&vec![Habit::Intercepts(request, *status); 2], &["from/a"]);
            sync(&s3.url("from/"), &s3.url("to/"), "--delete-src").success();
            assert_eq!(s3.keys(""), ["to/a"], "{request} {status}");
            assert_eq!(s3.get("to/a").unwrap(), b"content");
        }
    }
}

#[test]
fn ends_that_overlap_under_different_addresses_are_rejected() {
    let keys = ["b/a", "b/d/e/a", "c/a"];
    let s3 = store(&[], &keys);
    let alias = |path| s3.url(path).replace("127.0.0.1", "localhost");
    for (from, to, flag) in [
        ("b/", "b/", "--delete-src"),
        ("b/", "b/d/e/", "--delete-src"),
        ("b/d/e/a", "b/d/e/", "--delete-src"),
        ("b/d/e/", "b/", "--delete-dst"),
        ("b/d/e/", "b/d/", "--delete-dst"),
    ] {
        sync(&s3.url(from), &alias(to), flag).failure(2, "overlap");
        assert_eq!(s3.keys(""), keys);
    }
    sync(&s3.url("b/"), &alias("c/"), "--delete-src").success();
    assert_eq!(s3.keys(""), ["c/a", "c/d/e/a"]);
}

#[test]
fn an_unordered_listing_causes_no_deletion_and_no_overwrite() {
    let keys = ["b/a", "b/z"];
    let (unordered, ordered) = (store(&[Habit::Unordered], &keys), store(&[], &keys));
    // An empty object must not pass for a directory marker.
    unordered.put("b/a", b"");
    sync(&unordered.url("b/"), &ordered.url("b/"), "--delete-dst").failure(1, "order");
    assert_eq!(ordered.keys(""), keys);
    sync(
        &ordered.url("b/"),
        &unordered.url("b/"),
        "--ignore-existing",
    )
    .failure(1, "order");
    assert_eq!(unordered.get("b/a").unwrap(), b"");
}

#[test]
fn nothing_is_deleted_before_both_listings_are_complete() {
    let (unordered, ordered) = (
        store(&[Habit::Unordered], &["b/m", "b/z"]),
        store(&[], &["b/a"]),
    );
    sync(&unordered.url("b/"), &ordered.url("b/"), "--delete-dst").failure(1, "order");
    sync(&ordered.url("b/"), &unordered.url("b/"), "--delete-src").failure(1, "order");
    assert_eq!(ordered.keys(""), ["b/a"]);
    assert_eq!(unordered.keys(""), ["b/m", "b/z"]);
}

#[test]
fn the_objects_of_a_volume_are_deleted_only_if_its_marker_is_included_by_name() {
    let s3 = store(&[], &["from/v/d/a", "to/v/d/newest"]);
    // A replica bucket may lack the newest segments.
    s3.put("from/v/.heliofs-volume", br#"{"uuid":"a-1-2"}"#);
    s3.put("to/v/.heliofs-volume", br#"{"uuid":"a"}"#);
    let keys = s3.keys("");
    let copy = |path: &str, flags: &str| {
        let [from, to] = ["from", "to"].map(|it| s3.url(&format!("{it}/{path}")));
        sync(&from, &to, flags)
    };
    for flags in ["--delete-dst", "--delete-src", "--delete-dst --include=*"] {
        copy("", flags).failure(2, "--exclude /v/");
        copy("v/d/", flags).failure(2, "holds the objects");
    }
    assert_eq!(s3.keys(""), keys);
    copy("v/d/", "--delete-dst --include=.heliofs-volume").success();
    assert_eq!(s3.keys("to/"), ["to/v/.heliofs-volume", "to/v/d/a"]);
    for flags in ["--delete-dst", "--force-update", "--delete-src"] {
        copy("", &format!("{flags} --include=.heliofs-volume")).success();
        assert_eq!(s3.get("to/v/.heliofs-volume").unwrap(), br#"{"uuid":"a"}"#);
    }
    sync(
        &s3.url("from/"),
        &s3.url("new/"),
        "--include=.heliofs-volume",
    )
    .success();
    assert_eq!(s3.keys("new/"), ["new/v/.heliofs-volume"]);
}

#[test]
fn a_marker_that_cannot_be_read_protects_the_objects_that_may_be_a_volumes() {
    let keys = [
        "b/other/a",
        "b/plain/old",
        "b/v/.heliofs-backup/.log-0-0-1-1",
        "b/v/2a/000000000000002a",
    ];
    let s3 = store(&[], &keys);
    s3.gate(|request, _| {
        let is_marker = request.target.ends_with("/.heliofs-volume");
        is_marker.then_some((403, "AccessDenied"))
    });
    let other = s3.url("b/other/");
    for path in ["b/v/2a/", "b/v/.heliofs-backup/"] {
        sync(&other, &s3.url(path), "--delete-dst").failure(2, "holds the objects");
        sync(&s3.url(path), &other, "--delete-src").failure(2, "holds the objects");
    }
    sync(&s3.url(keys[3]), &other, "--delete-src").failure(2, "holds the objects");
    assert_eq!(s3.keys(""), keys);
    sync(&other, &s3.url("b/plain/"), "--delete-dst").success();
    assert_eq!(s3.keys("b/plain/"), ["b/plain/a"]);
}

#[test]
fn a_gateway_of_an_earlier_release_may_show_any_volume_or_mirror() {
    let keys = ["mirror/a", "source/a", "source/newest"];
    let gateway = store(&[Habit::EarlierGateway], &keys);
    let s3 = store(&[], &["b/v/.heliofs-volume", "b/v/segment", "plain/old"]);
    let (mirror, source) = (gateway.url("mirror/"), gateway.url("source/"));
    sync(&mirror, &source, "--delete-dst").failure(2, "cannot tell which volume");
    let flags = "--delete-src --include=.heliofs-volume";
    sync(&s3.url("b/"), &source, flags).failure(2, "cannot tell which volume");
    assert_eq!(gateway.keys(""), keys);
    sync(&mirror, &s3.url("plain/"), "--delete-dst").success();
    sync(&s3.url("plain/"), &gateway.url("new/"), "--delete-src").success();
    assert_eq!(gateway.keys("new/"), ["new/a"]);
}

#[test]
fn a_fence_marker_is_not_deleted() {
    let s3 = store(&[], &["from/a", "to/v/.heliofs-fence"]);
    sync(&s3.url("from/"), &s3.url("to/"), "--delete-dst").failure(2, "--exclude /v/");
}

#[test]
fn copies_get_the_requested_server_side_encryption() {
    let s3 = store(&[], &["from/a"]);
    sync(&s3.url("from/"), &s3.url("to/"), "--sse=aes256").success();
    let heads = s3.take_heads();
    let mut heads = heads.iter().map(|head| head.to_lowercase());
    let put = heads.find(|head| head.starts_with("put /to/a")).unwrap();
    assert!(put.contains("aes256"), "{put}");
}

#[test]
fn one_bucket_of_an_earlier_gateway_is_not_its_own_mirror() {
    let gateway = store(&[Habit::EarlierGateway], &["b/d/a", "b/e/old"]);
    let from = gateway.url("b/d/");
    sync(&from, &gateway.url("b/e/"), "--delete-dst").success();
    sync(&from, &gateway.url("b/f/"), "--delete-src").success();
    assert_eq!(gateway.keys(""), ["b/e/a", "b/f/a"]);
}

#[test]
fn a_single_object_is_moved_without_a_listing_unless_a_gateway_may_have_denied_it() {
    let (from, to) = (store(&[], &["b/a"]), store(&[], &[]));
    let denied = |code: &'static str| {
        from.gate(move |request, _| request.target.contains("list-type").then_some((403, code)));
        sync(&from.url("b/a"), &to.url("b/"), "--delete-src")
    };
    denied("SignatureDoesNotMatch").failure(1, "SignatureDoesNotMatch");
    denied("Forbidden").success();
    assert!(from.get("b/a").is_none() && to.get("b/a").is_some());
}

#[test]
fn keys_with_a_slash_at_either_end_are_named_and_not_taken_for_others() {
    let s3 = store(
        &[],
        &["from//a", "from//img/b", "from/a", "from/d/", "from/z"],
    );
    s3.put("from/marker/", b"");
    let ran = sync(&s3.url("from/"), &s3.url("to/"), "--json").success();
    assert_eq!(s3.keys("to/"), ["to/a", "to/z"]);
    let summary = ran.json();
    assert_eq!(
        summary["ignored_keys"],
        serde_json::json!(["/a", "/img/b", "d/"])
    );
    assert_eq!([&summary["lost"], &summary["copied"]], [0, 2]);
}

#[test]
fn a_header_beyond_ascii_is_copied() {
    let value = "attachment; filename=\"résumé.pdf\"";
    let s3 = store(&[Habit::Disposition(value)], &["from/a"]);
    sync(&s3.url("from/"), &s3.url("to/"), "--delete-src").success();
    assert_eq!(s3.keys(""), ["to/a"]);
    let is_copy =
        |head: &String| head.starts_with("PUT /to/a") && head.contains("r%C3%A9sum%C3%A9.pdf");
    assert!(s3.take_heads().iter().any(is_copy));
}

#[test]
fn a_move_fails_if_a_listed_object_is_gone() {
    let s3 = store(&[], &["from/a"]);
    s3.gate(|request, _| {
        let is_read = request.head.starts_with("GET /from/a");
        is_read.then_some((404, "NoSuchKey"))
    });
    sync(&s3.url("from/"), &s3.url("to/"), "--delete-src").failure(1, "gone before");
}

#[test]
fn a_directory_marker_is_never_paired_with_an_object() {
    for flags in ["--json", "--update", "--ignore-existing"] {
        let s3 = store(&[], &[]);
        s3.put("from/done", b"");
        s3.put("to/done/", b"");
        sync(&s3.url("from/"), &s3.url("to/"), flags).success();
        assert_eq!(s3.keys("to/"), ["to/done", "to/done/"], "{flags}");
        // An archive class rejects downloads.
        s3.gate(|request, _| {
            let is_copy = request.target.ends_with("/to/done");
            is_copy.then_some((403, "InvalidObjectState"))
        });
        sync(&s3.url("from/"), &s3.url("to/"), "--json").success();
    }
}

#[test]
fn objects_that_always_fail_do_not_keep_later_ones_from_being_copied() {
    let s3 = store(&[], &["from/z"]);
    for number in 0..110 {
        s3.put(&format!("from/denied/{number}"), b"content");
    }
    s3.gate(|request, _| {
        let is_denied = request.target.contains("/from/denied/");
        is_denied.then_some((403, "AccessDenied"))
    });
    sync(&s3.url("from/"), &s3.url("to/"), "--update").failure(1, "110 objects");
    assert_eq!(s3.keys("to/"), ["to/z"]);
}

#[test]
fn a_source_with_only_markers_or_a_trash_is_empty() {
    for (key, content) in [("", ""), ("d/", ""), (".trash/old", "old")] {
        let s3 = store(&[], &["to/kept"]);
        s3.put(&format!("b/from/{key}"), content.as_bytes());
        sync(&s3.url("b/from/"), &s3.url("to/"), "--delete-dst").failure(1, "no objects");
        assert_eq!(s3.keys("to/"), ["to/kept"]);
        sync(&s3.url("b/from/"), &s3.url("to/"), "--delete-src").success();
    }
}

#[test]
fn a_pattern_that_would_be_misread_is_rejected() {
    let s3 = store(&[], &["from/a", "to/[raw]"]);
    for pattern in [r"\[raw\]", "[^0-9]*", "[[:punct:]]*"] {
        let flags = format!("--delete-dst --exclude={pattern}");
        sync(&s3.url("from/"), &s3.url("to/"), &flags).failure(2, "not a valid pattern");
    }
}
