//! Users with a deliberate mistake, which the table must find.

use blockstore::{Bucket, StoreOptions};

use super::{Failure, Outcome, Row, Violation, ensure};
use crate::faults::Fault;
use crate::server::Server;
use crate::users::{PREFIX, open, storage};

const CONTENT: &str = "content";
const CREATES: &[&str] = &["+new/vol/a"];

async fn setup(server: &Server) -> Outcome {
    for path in ["new/vol/x", "new/vol/y"] {
        server.insert(path, path);
    }
    server.insert("old/vol/a", CONTENT);
    Ok(())
}

async fn put(server: &Server) -> Outcome {
    Ok(open(server, "new")?.put("a", CONTENT.into()).await?)
}

#[track_caller]
fn assert_found(
    wanted: (Violation, Fault),
    changes: &'static [&'static str],
    user: impl AsyncFn(&Server) -> Outcome,
) {
    let findings = Row::changing(changes).cross(setup, user);
    let found: Vec<_> = findings.keys().map(|it| (it.0, it.1)).collect();
    assert!(found.contains(&wanted), "{wanted:?} is not in {found:?}");
}

#[test]
fn the_table_finds_users_that_mishandle_an_error() {
    Row::changing(CREATES).check(setup, put);
    assert_found(
        (Violation::FalseSuccess, Fault::WebPage),
        CREATES,
        async |server| put(server).await.or(Ok(())),
    );
    assert_found(
        (Violation::FalseSuccess, Fault::ImmutableObject),
        &["~new/vol/x"],
        async |server| {
            let replaced = open(server, "new")?.put("x", CONTENT.into()).await;
            replaced.or(Ok(()))
        },
    );
    assert_found((Violation::Hang, Fault::Stall), CREATES, async |server| {
        if put(server).await.is_err() {
            std::future::pending::<()>().await;
        }
        Ok(())
    });
    assert_found(
        (Violation::UnclearError, Fault::Redirect),
        CREATES,
        async |server| {
            let stored = open(server, "new")?.put("a", CONTENT.into()).await;
            stored.map_err(|error| Failure::Error(format!("{error:?}")))
        },
    );
    assert_found(
        (Violation::DataLoss, Fault::Throttling),
        &["+new/vol/a", "-old/vol/a"],
        async |server| {
            let copied = put(server).await;
            open(server, "old")?.delete("a").await?;
            copied
        },
    );
    assert_found(
        (Violation::DataLoss, Fault::Ingress404),
        &[],
        async |server| {
            if open(server, "old")?.get("a").await.is_err() {
                open(server, "new")?.delete("x").await?;
            }
            Ok(())
        },
    );
}

#[test]
fn the_table_finds_users_that_assume_too_much() {
    assert_found(
        (Violation::WrongResult, Fault::UnorderedListing),
        &[],
        async |server| ensure(open(server, "new")?.list("").await?.is_sorted(), "unsorted"),
    );
    assert_found(
        (Violation::NotRepeatable, Fault::LostResponse),
        CREATES,
        async |server| {
            ensure(open(server, "new")?.list("").await?.len() == 2, "it exists")?;
            put(server).await
        },
    );
    for fault in [Fault::RequiredSse, Fault::ExpiredCredentials] {
        assert_found((Violation::NeedlessError, fault), CREATES, async |server| {
            let mut config = storage(server, "new");
            config.sse.clear();
            (config.access_key, config.secret_key) = ("KEY0".to_owned(), "secret".to_owned());
            let bucket = Bucket::open(&config, PREFIX, &StoreOptions::default())?;
            Ok(bucket.put("a", CONTENT.into()).await?)
        });
    }
}
