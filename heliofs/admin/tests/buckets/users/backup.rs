//! The upload, expiry and recovery of a backup's files.

use blockstore::StoreOptions;
use blockstore::object::marker::checksum;
use blockstore::object::prefixes;
use bytes::Bytes;
use heliofs_backup::index::Name;
use heliofs_backup::{Archive, Error};
use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1::BackupCatalog;

use super::{PREFIX, populate, storage};
use crate::server::Server;
use crate::table::{Failure, Outcome, Row, ensure};

const FILES: [&str; 8] = [
    "catalog-0-1-1-0",
    "catalog-0-1-1-1",
    "checkpoint-0-000000001000-1",
    "checkpoint-0-000000002000-2",
    "part-0-000000001000-000000",
    "part-0-000000002000-000000",
    "log-0-000000001000-000000002000-2",
    "log-0-000000002000-000000003000-3",
];

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Store(error) => error.into(),
            other => Self::wrong(other),
        }
    }
}

fn name(file: &str) -> Name {
    Name::parse(file).unwrap()
}

/// The archive interprets only catalogs, so one can stand for the content of any file.
fn content(file: &str) -> BackupCatalog {
    let mut catalog = BackupCatalog::default();
    catalog.volume.get_or_insert_default().name = file.to_owned();
    catalog
}

async fn open(server: &Server) -> Outcome<Archive> {
    let archive = Archive::open(&storage(server, "own"), PREFIX)?;
    archive.bucket().check_owner().await?;
    Ok(archive)
}

async fn upload(server: &Server, files: &[&str]) -> Outcome {
    let archive = open(server).await?;
    for file in files {
        archive.write(name(file), &content(file)).await?;
    }
    Ok(())
}

async fn setup(server: &Server) -> Outcome {
    populate(server, "own", &[1]).await?;
    upload(server, &FILES).await
}

fn floor(seq: u64) -> Bytes {
    checksum::encode(&serde_json::json!({ "format": 1, "epoch": 0, "seq": seq }))
}

async fn setup_with_floor(server: &Server, seq: u64) -> Outcome {
    server.insert("own/vol/.heliofs-backup-floor", floor(seq));
    setup(server).await
}

#[test]
fn a_backup_uploads_its_files() {
    let row = Row::changing(&[
        "+own/vol/.heliofs-backup/.log-0-000000003000-000000004000-4",
        "+own/vol/.heliofs-backup/.catalog-0-1-2-0",
    ]);
    row.check(setup, async |server| {
        upload(
            server,
            &["log-0-000000003000-000000004000-4", "catalog-0-1-2-0"],
        )
        .await
    });
}

#[test]
fn a_backup_deletes_only_expired_files_and_manifests_first() {
    let mut row = Row::changing(&[
        "-own/vol/.heliofs-backup/.checkpoint-0-000000001000-1",
        "-own/vol/.heliofs-backup/.part-0-000000001000-000000",
        "-own/vol/.heliofs-backup/.log-0-000000001000-000000002000-2",
    ]);
    row.invariant = |objects| {
        let count = |kind: &str| objects.keys().filter(|it| it.contains(kind)).count();
        count(".checkpoint-") <= count(".part-")
    };
    row.check(setup, async |server| {
        let archive = open(server).await?;
        let horizon = Position {
            epoch: Epoch(0),
            seq: 2500,
        };
        let expired = archive.list().await?.expired(horizon);
        Ok(archive.delete(&expired).await?)
    });
}

#[test]
fn a_backup_raises_its_floor() {
    let mut row = Row::changing(&["+own/vol/.heliofs-backup-floor"]);
    // The former floor is not needed, and is deleted first where it cannot be overwritten.
    row.view = |_, content| (*content != floor(0)).then(|| content.clone());
    let with_floor = async |server: &Server| setup_with_floor(server, 0).await;
    row.check(with_floor, async |server| {
        let oldest = Position {
            epoch: Epoch(0),
            seq: 1000,
        };
        Ok(open(server).await?.record_floor(oldest).await?)
    });
}

#[test]
fn a_recovery_finds_and_reads_the_whole_backup() {
    let with_floor = async |server: &Server| setup_with_floor(server, 1000).await;
    Row::changing(&[]).check(with_floor, async |server| {
        let volumes = prefixes(&storage(server, "own"), &StoreOptions::default()).await?;
        ensure(volumes == [PREFIX], "the volume was not found")?;
        let archive = open(server).await?;
        let found = archive.contents().await?;
        ensure(found.catalog == content(FILES[0]), "wrong catalog")?;
        ensure(found.index.names().eq(FILES.map(name)), "wrong index")?;
        for file in FILES
            .into_iter()
            .filter(|it| it.contains("-0-000000002000"))
        {
            let read: BackupCatalog = archive.require(name(file), 0).await?;
            ensure(read == content(file), "wrong content")?;
        }
        Ok(())
    });
}
