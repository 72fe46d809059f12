//! What multipart uploads and replacements are charged, and that an upload is completed once.

use heliofs_proto::v1::QuotaKind;
use meta_core::limits::CORE_LEVEL_FAST_PATHS;
use meta_core::query;

use super::objects::{find, put, put_directory, volume};
use super::*;

const SIX: &str = "123456";

/// A client of a volume whose directory `b` may hold ten bytes. Quotas do not limit the system.
struct Client {
    volume: Volume,
    session: SessionId,
    sequence: u64,
    bucket: u64,
}

impl Client {
    fn new(core_level: u32, trash_days: u32) -> Self {
        let mut volume = volume(core_level);
        let settings = Some(v1::VolumeSettings {
            core_level,
            trash_days,
            ..v1::VolumeSettings::default()
        });
        volume
            .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
            .unwrap();
        let bucket = ino(&volume.run(mkdir(ROOT, "b")).unwrap());
        let quota = v1::QuotaSet {
            kind: QuotaKind::Directory as i32,
            id: bucket,
            bytes_max: Some(10),
            inodes_max: None,
        };
        volume.run(Op::QuotaSet(quota)).unwrap();
        while !query::quota_walks(&volume.records, VOLUME)
            .unwrap()
            .is_empty()
        {
            volume
                .run(Op::QuotaStep(v1::QuotaStep { directory: bucket }))
                .unwrap();
        }
        let session = volume.begin_session();
        Self {
            volume,
            session,
            sequence: 0,
            bucket,
        }
    }

    fn run(&mut self, op: Op) -> Result<v1::Reply, FsError> {
        self.sequence += 1;
        let reply = self
            .volume
            .send(self.session, self.sequence, self.sequence, op);
        self.volume.check();
        match reply.error() {
            FsError::None => Ok(reply),
            error => Err(error),
        }
    }

    fn put_in(
        &mut self,
        directory: u64,
        name: &str,
        content: &'static str,
    ) -> Result<u64, FsError> {
        let op = v1::Put {
            directory,
            etag: Bytes::new(),
            ..put(name, content)
        };
        self.run(Op::Put(op)).map(|reply| ino(&reply))
    }

    /// An upload with one part of six bytes.
    fn upload(&mut self) -> (u64, u64) {
        let begin = v1::Put {
            mode: 0o700,
            ..put_directory("b/.heliofs-uploads/id")
        };
        let upload = ino(&self.run(Op::Put(begin)).unwrap());
        (upload, self.put_in(upload, "00001", SIX).unwrap())
    }

    fn join(&mut self, upload: u64, source: u64, name: &str) -> Result<(), FsError> {
        let copy = v1::CopyRange {
            source,
            target: self.put_in(upload, name, "")?,
            length: 6,
            ..v1::CopyRange::default()
        };
        self.run(Op::CopyRange(copy)).map(drop)
    }

    fn complete(&mut self, upload: u64, name: &'static str, path: &str) -> Result<(), FsError> {
        let op = v1::Put {
            from_parent: upload,
            from_name: name.into(),
            ..put(path, "")
        };
        self.run(Op::Put(op)).map(drop)
    }
}

#[test]
fn joining_parts_needs_no_quota_and_yields_one_object() {
    let mut client = Client::new(CORE_LEVEL_FAST_PATHS, 1);
    let (upload, part) = client.upload();
    assert_eq!(
        client.join(upload, part, "joined-1"),
        Err(FsError::QuotaExceeded)
    );
    client.join(upload, part, "whole-1").unwrap();
    client.join(upload, part, "whole-2").unwrap();
    assert_eq!(
        client.put_in(client.bucket, "more", "1"),
        Err(FsError::QuotaExceeded)
    );

    // A rejected completion leaves the upload open.
    assert_eq!(
        client.complete(upload, "whole-1", "b"),
        Err(FsError::IsDirectory)
    );
    assert!(
        find(&client.volume, "b/.heliofs-uploads/id")
            .etag
            .is_empty()
    );
    client.complete(upload, "whole-1", "b/object").unwrap();
    assert_eq!(
        client.complete(upload, "whole-2", "b/again"),
        Err(FsError::Stale)
    );
    assert_eq!(client.put_in(upload, "00002", ""), Err(FsError::Stale));
    let ended = find(&client.volume, "b/.heliofs-uploads/id");
    assert!(!ended.etag.is_empty());

    let remove = v1::RemoveTree {
        parent: ended.attrs[2].ino,
        name: "id".into(),
    };
    client.run(Op::RemoveTree(remove)).unwrap();
    assert_eq!(
        find(&client.volume, ".trash").attrs.len(),
        1,
        "the trash has the parts"
    );
}

#[test]
fn joining_a_part_over_and_over_ends_at_four_times_the_quota() {
    let mut client = Client::new(CORE_LEVEL_FAST_PATHS, 0);
    let (upload, part) = client.upload();
    let joined = (0..9).filter(|n| client.join(upload, part, &format!("whole-{n}")).is_ok());
    // With the part, that makes 36 bytes.
    assert_eq!(joined.count(), 5);
}

#[test]
fn a_key_that_looks_like_an_upload_keeps_its_trash() {
    let mut client = Client::new(CORE_LEVEL_FAST_PATHS, 1);
    let directory = put_directory("b/backup/.heliofs-uploads/id");
    client.run(Op::Put(directory)).unwrap();
    let mut file = put("b/backup/.heliofs-uploads/id/00001", SIX);
    client.run(Op::Put(file.clone())).unwrap();
    file.remove = true;
    client.run(Op::Put(file)).unwrap();
    assert_eq!(find(&client.volume, ".trash").attrs.len(), 2);
}

#[test]
fn a_whole_takes_only_parts_of_its_upload() {
    let mut client = Client::new(CORE_LEVEL_FAST_PATHS, 0);
    let outside = client.put_in(ROOT, "outside", SIX).unwrap();
    let (upload, _) = client.upload();
    assert_eq!(
        client.join(upload, outside, "whole-1"),
        Err(FsError::NotPermitted)
    );
}

#[test]
fn a_whole_that_is_larger_than_its_parts_can_neither_be_written_nor_leave() {
    let mut client = Client::new(CORE_LEVEL_FAST_PATHS, 0);
    let (upload, part) = client.upload();
    let whole = client.put_in(upload, "whole-1", "").unwrap();
    for target_offset in [0, 6] {
        let copy = v1::CopyRange {
            source: part,
            target: whole,
            target_offset,
            length: 6,
            ..v1::CopyRange::default()
        };
        client.run(Op::CopyRange(copy)).unwrap();
    }
    let file = v1::FileCommit {
        ino: whole,
        extents: put("", "x").extents,
        ..v1::FileCommit::default()
    };
    for op in [
        Op::Commit(v1::Commit {
            files: vec![file],
            ..v1::Commit::default()
        }),
        Op::Fallocate(v1::Fallocate {
            ino: whole,
            length: 1,
            ..v1::Fallocate::default()
        }),
        Op::Rename(v1::Rename {
            parent: upload,
            name: "whole-1".into(),
            new_parent: client.bucket,
            new_name: "out".into(),
            ..v1::Rename::default()
        }),
        link(whole, client.bucket, "out"),
    ] {
        assert_eq!(client.run(op).map(drop), Err(FsError::NotPermitted));
    }
    let renamed = client.complete(upload, "whole-1", "b/.heliofs-uploads/id/00002");
    assert_eq!(renamed, Err(FsError::NotPermitted));
    assert_eq!(
        client.complete(upload, "whole-1", "b/out"),
        Err(FsError::Stale)
    );
}

#[test]
fn a_replacement_is_credited_with_one_file_that_it_frees() {
    let mut client = Client::new(CORE_LEVEL_FAST_PATHS, 0);
    let bucket = client.bucket;
    let first = client.put_in(bucket, "file", SIX).unwrap();
    assert_eq!(
        client.put_in(bucket, "file", "12345678901"),
        Err(FsError::QuotaExceeded)
    );
    client.put_in(bucket, "file", SIX).unwrap();
    // A reader keeps the first version alive.
    assert_eq!(
        client.put_in(bucket, "file", SIX),
        Err(FsError::QuotaExceeded)
    );
    client
        .volume
        .run(Op::Reap(v1::Reap { ino: first }))
        .unwrap();
    let third = client.put_in(bucket, "file", SIX).unwrap();
    assert_ne!(third, first);
}

#[test]
fn a_replaced_file_that_lives_on_is_not_credited() {
    for (trash_days, is_linked) in [(1, false), (0, true)] {
        let mut client = Client::new(CORE_LEVEL_FAST_PATHS, trash_days);
        let file = client.put_in(client.bucket, "file", SIX).unwrap();
        if is_linked {
            client.run(link(file, client.bucket, "other")).unwrap();
        }
        assert_eq!(
            client.put_in(client.bucket, "file", SIX),
            Err(FsError::QuotaExceeded)
        );
    }
}

#[test]
fn earlier_feature_versions_charge_twice() {
    let mut client = Client::new(CORE_LEVEL_FAST_PATHS - 1, 0);
    let (upload, part) = client.upload();
    assert_eq!(
        client.join(upload, part, "whole-1"),
        Err(FsError::QuotaExceeded)
    );
    assert_eq!(
        client.put_in(upload, "00001", SIX),
        Err(FsError::QuotaExceeded)
    );
}
