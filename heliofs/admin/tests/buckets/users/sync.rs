//! `sync` between buckets.

use std::sync::Arc;
use std::time::Duration;

use heliofs_admin::progress::Silent;
use heliofs_admin::sync::{Access, Endpoint, Job, Options, Rules};
use heliofs_admin::volume::storage::ServerSideEncryption;
use tokio_util::sync::CancellationToken;

use crate::s3::Objects;
use crate::server::{Run, Server};
use crate::table::{Failure, Outcome, Row};

fn row(changes: &'static [&'static str]) -> Row {
    Row {
        // A probe that cannot be removed is only worth a warning.
        view: |path, content| (!path.contains(".heliofs-probe.")).then(|| content.clone()),
        needs_order: true,
        ..Row::changing(changes)
    }
}

async fn setup(server: &Server) -> Outcome {
    for (path, content) in [
        ("src/a", "the same at both ends"),
        ("dst/a", "the same at both ends"),
        ("src/b", "the newer version"),
        ("dst/b", "outdated"),
        ("dst/c", "only at the destination"),
        ("src/d/1", "only at the source"),
        ("src/d/2", "on the second page"),
        ("dst/d/2", "on the second page"),
    ] {
        server.insert(path, content);
    }
    Ok(())
}

async fn sync(urls: [String; 2], rules: Rules) -> Outcome {
    let [from, to] = urls.map(|url| Endpoint {
        url,
        ..Endpoint::default()
    });
    let mut access = Access::default();
    access.sse = Some(ServerSideEncryption::Aes256);
    let options = Options {
        rules,
        ..Options::default()
    };
    let job = Job::prepare_with(&from, &to, options, &access).await?;
    let cancel = CancellationToken::new();
    let mut report = job.run(Arc::new(Silent), |_, _| Ok(()), &cancel).await;
    report.end?;
    match report.summary.failures.pop() {
        Some(failed) => Err(Failure::Error(failed.error)),
        None => Ok(()),
    }
}

fn delete_src() -> Rules {
    Rules {
        delete_src: true,
        ..Rules::default()
    }
}

#[test]
fn sync_copies_new_and_changed_objects() {
    row(&["~dst/b", "+dst/d/1"]).check(setup, async |server| {
        sync([server.url("src"), server.url("dst")], Rules::default()).await
    });
}

#[test]
fn delete_dst_deletes_only_what_the_source_lacks() {
    row(&["~dst/b", "-dst/c", "+dst/d/1"]).check(setup, async |server| {
        let rules = Rules {
            delete_dst: true,
            ..Rules::default()
        };
        sync([server.url("src"), server.url("dst")], rules).await
    });
}

#[test]
fn delete_src_deletes_only_what_the_destination_has() {
    let row = row(&[
        "~dst/b", "+dst/d/1", "-src/a", "-src/b", "-src/d/1", "-src/d/2",
    ]);
    row.check(setup, async |server| {
        sync([server.url("src"), server.url("dst")], delete_src()).await
    });
}

/// All objects of the mock have the same time.
#[tokio::test(start_paused = true)]
async fn delete_src_keeps_an_object_that_is_replaced_within_its_second() {
    let server = Server::start();
    server.replace(Run::new(Objects::new(), None, Duration::from_millis(10)));
    server.insert("src/a", "old");
    server.insert("dst/other", "");
    let replace = async {
        while !server.objects().contains_key("dst/a") {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        server.insert("src/a", "new");
    };
    let moved = sync([server.url("src"), server.url("dst")], delete_src());
    let (moved, ()) = tokio::join!(moved, replace);
    let survivor = if moved.is_ok() { "dst/a" } else { "src/a" };
    assert_eq!(server.objects()[survivor], "new");
}

#[test]
fn delete_src_rejects_another_address_of_the_same_bucket() {
    row(&[]).check(setup, async |server| {
        match sync([server.url("src"), server.alias("src")], delete_src()).await {
            Err(Failure::Error(message)) if message.contains("overlap") => Ok(()),
            Err(failure) => Err(failure),
            Ok(()) => Err(Failure::wrong("the sync ran")),
        }
    });
}

#[test]
fn sync_copies_a_large_object_in_parts() {
    let setup = async |server: &Server| -> Outcome {
        server.insert("src/large", b"123".repeat((8 << 20) / 3 + 1));
        Ok(())
    };
    row(&["+dst", "+dst/large"]).check(setup, async |server| {
        sync(
            [server.url("src/large"), server.url("dst")],
            Rules::default(),
        )
        .await
    });
}

#[tokio::test(start_paused = true)]
async fn the_marker_of_a_directory_is_no_copy_of_an_empty_object() {
    let server = Server::start();
    server.replace(Run::new(Objects::new(), None, Duration::ZERO));
    server.insert("src/done", "");
    server.insert("dst/done/", "");
    let synced = sync([server.url("src"), server.url("dst")], Rules::default()).await;
    assert!(synced.is_ok() && server.objects().contains_key("dst/done"));
}
