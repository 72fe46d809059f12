//! A command waits for the flushes of the other sessions that may write its files.

use heliofs_proto::v1::{self, FileKind, FsError, command::Op, request::Body};

use crate::raw::{Cluster, attr_of, create, unlink};

fn rename() -> Op {
    Op::Rename(v1::Rename {
        parent: 1,
        name: "out".into(),
        new_parent: 1,
        new_name: "published".into(),
        ..Default::default()
    })
}

fn flushed(request: v1::FlushRequest) -> Body {
    Body::Flushed(v1::Flushed {
        request: Some(request),
        ..Default::default()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_waits_for_the_file_that_replaces_its_source_meanwhile() {
    for is_postponed in [false, true] {
        let cluster = Cluster::start().await;
        let mut writer = cluster.attach_as(|it| it.flushes_files = true).await;
        let mut mover = cluster.attach_as(|it| it.asks_again = is_postponed).await;
        let first = attr_of(&writer.mutate(create(1, "out", FileKind::File)).await);
        let mut id = mover.begin_mutate(rename()).await;
        let request = writer.flush_request(first.ino).await;
        if is_postponed {
            tokio::select! {
                response = mover.response(id) => assert_eq!(response.leased, [first.ino]),
                () = writer.until_ended() => panic!("the writer's session has ended"),
            }
        }
        writer.mutate(unlink(1, "out")).await;
        let second = attr_of(&writer.mutate(create(1, "out", FileKind::File)).await);
        writer.send(flushed(request)).await;
        if is_postponed {
            mover.repeats = Some(id);
            id = mover.begin_mutate(rename()).await;
        }

        let request = writer.flush_request(second.ino).await;
        writer.send(flushed(request)).await;
        assert_eq!(mover.reply(id).await.error(), FsError::None);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_ignores_linked_files_elsewhere_and_fails_if_one_inside_does_not_fit() {
    let cluster = Cluster::start().await;
    let mut writer = cluster.attach_as(|it| it.flushes_files = true).await;
    let mut mover = cluster.attach_as(|it| it.asks_again = true).await;
    let logs = attr_of(&writer.mutate(create(1, "logs", FileKind::Directory)).await);
    let log = attr_of(&writer.mutate(create(logs.ino, "log", FileKind::File)).await);
    let copy = attr_of(&writer.mutate(create(1, "copy", FileKind::Directory)).await);
    let link = v1::Link {
        ino: log.ino,
        parent: copy.ino,
        name: "again".into(),
    };
    attr_of(&writer.mutate(Op::Link(link)).await);
    // The file still records this directory as its parent.
    writer.mutate(unlink(copy.ino, "again")).await;
    let rmdir = v1::Unlink {
        parent: 1,
        name: "copy".into(),
        directory: true,
    };
    writer.mutate(Op::Unlink(rmdir)).await;
    mover.mutate(create(1, "out", FileKind::Directory)).await;
    let id = mover.begin_mutate(rename()).await;
    let response = mover.response(id).await;
    assert_eq!(
        (response.error(), response.leased.len()),
        (FsError::None, 0)
    );

    let out = attr_of(&writer.mutate(create(1, "out", FileKind::Directory)).await);
    let file = attr_of(&writer.mutate(create(out.ino, "file", FileKind::File)).await);
    let id = mover.begin_mutate(rename()).await;
    let rejected = v1::Flushed {
        request: Some(writer.flush_request(file.ino).await),
        error: FsError::QuotaExceeded.into(),
    };
    writer.send(Body::Flushed(rejected)).await;
    assert_eq!(mover.reply(id).await.error(), FsError::QuotaExceeded);
    cluster.stop().await;
}
