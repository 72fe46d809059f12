//! A token that opens one directory shows nothing else and changes nothing else, whatever a client sends.

use heliofs_proto::v1::{
    self, FsError, TokenKind, admin_object::Is, command::Op, request::Body, response,
};
use meta_core::limits::CORE_LEVEL_ENCLOSURES;
use meta_server::auth::TokenBearer;
use tonic::Code;

use crate::raw::{Cluster, Raw, attr_of, create, unlink};

const ROOT: u64 = 1;
const SECRET: &str = "secret";

/// A volume with two directories that tokens open, and something outside.
struct Place {
    cluster: Cluster,
    owner: Raw,
    /// The directory, and a file in it.
    inside: (u64, u64),
    /// A directory outside, and a file in it.
    outside: (u64, u64),
    token: String,
}

fn enclose(name: &str) -> Op {
    let Op::Create(plain) = create(ROOT, name, v1::FileKind::Directory) else {
        unreachable!("it is a create")
    };
    Op::Create(v1::Create {
        enclosure: true,
        ..plain
    })
}

fn heeding(hello: &mut v1::Hello) {
    hello.heeds_directory = true;
}

async fn put(
    cluster: &Cluster,
    name: &str,
    token: v1::AccessToken,
) -> Result<String, tonic::Status> {
    let ask = v1::PutObjectRequest {
        object: Some(v1::AdminObject {
            name: name.to_owned(),
            is: Some(Is::Token(token)),
            ..Default::default()
        }),
        replaces: 0,
    };
    let made = cluster.admin().put_object(ask).await?;
    Ok(made.into_inner().secret)
}

fn of(volume: u32, directory: u64) -> v1::AccessToken {
    v1::AccessToken {
        kind: TokenKind::Volume.into(),
        volume,
        directory,
        path: "/ann".to_owned(),
        ..Default::default()
    }
}

async fn place() -> Place {
    place_at(CORE_LEVEL_ENCLOSURES).await
}

async fn place_at(core_level: u32) -> Place {
    let cluster = Cluster::start().await;
    let settings = v1::VolumeSettings {
        core_level,
        ..Default::default()
    };
    let update = v1::UpdateVolumeRequest {
        name: "vol".to_owned(),
        settings: Some(settings),
        ..Default::default()
    };
    cluster.admin().update_volume(update).await.unwrap();
    let mut owner = cluster.attach().await;
    let mut made = async |op: Op| attr_of(&owner.mutate(op).await).ino;
    let outside = made(create(ROOT, "out", v1::FileKind::Directory)).await;
    let hidden = made(create(outside, SECRET, v1::FileKind::File)).await;
    made(create(ROOT, "kept", v1::FileKind::File)).await;
    let inside = made(enclose("ann")).await;
    let file = made(create(inside, "file", v1::FileKind::File)).await;
    for ino in [outside, hidden] {
        let op = Op::SetXattr(v1::SetXattr {
            ino,
            name: "user.secret".into(),
            value: SECRET.into(),
            ..Default::default()
        });
        assert_eq!(owner.mutate(op).await.error(), FsError::None);
    }
    let volume = owner.welcome.volume_id;
    let token = put(&cluster, "ann", of(volume, inside)).await.unwrap();
    Place {
        cluster,
        owner,
        inside: (inside, file),
        outside: (outside, hidden),
        token,
    }
}

/// Everything that a session can look at or hold, of one directory and one file.
fn questions(directory: u64, file: u64) -> Vec<Body> {
    let lock = v1::Lock {
        ino: file,
        owner: 1,
        kind: v1::LockKind::Write.into(),
        end: u64::MAX,
        ..Default::default()
    };
    let maintain = |ask| Body::Maintain(v1::Maintain { ask: Some(ask) });
    use v1::maintain::Ask;
    vec![
        Body::Lookup(v1::Lookup {
            parent: directory,
            name: SECRET.into(),
        }),
        Body::Lookup(v1::Lookup {
            parent: directory,
            name: "..".into(),
        }),
        Body::GetAttr(v1::GetAttr { ino: file }),
        Body::GetAttr(v1::GetAttr { ino: directory }),
        Body::Open(v1::Open {
            ino: file,
            extents_max: 10,
            write: true,
            was_open: false,
            ..Default::default()
        }),
        Body::ReadDir(v1::ReadDir {
            ino: directory,
            plus: true,
            ..Default::default()
        }),
        Body::ReadLink(v1::ReadLink { ino: file }),
        Body::GetXattr(v1::GetXattr {
            ino: file,
            name: "user.secret".into(),
        }),
        Body::ListXattr(v1::ListXattr { ino: file }),
        Body::GetExtents(v1::GetExtents {
            ino: file,
            offset: 0,
            length: u64::MAX,
            extents_max: 10,
            ..Default::default()
        }),
        Body::Summary(v1::Summary { ino: directory }),
        Body::TakeDeletions(v1::TakeDeletions::default()),
        Body::TakeCopies(v1::TakeCopies::default()),
        maintain(Ask::ListSegments(v1::ListSegments::default())),
        maintain(Ask::CheckSegments(v1::CheckSegments::default())),
        maintain(Ask::FindExtents(v1::FindExtents::default())),
        maintain(Ask::TakeSparse(v1::TakeSparse::default())),
        maintain(Ask::CheckRecords(v1::CheckRecords::default())),
        maintain(Ask::ListQuotas(v1::ListQuotas::default())),
        maintain(Ask::StoreAll(v1::StoreAll::default())),
        Body::Lock(lock),
        Body::TestLock(v1::TestLock { lock: Some(lock) }),
    ]
}

/// Everything that a session can ask to change, with numbers from outside on one side at least.
fn changes(inside: (u64, u64), outside: (u64, u64)) -> Vec<Op> {
    let rename = |parent, name: &str, new_parent, exchange| {
        Op::Rename(v1::Rename {
            parent,
            name: name.to_owned().into(),
            new_parent,
            new_name: "file".into(),
            exchange,
            ..Default::default()
        })
    };
    let copy = |source, target| {
        Op::CopyRange(v1::CopyRange {
            source,
            target,
            length: 1,
            ..Default::default()
        })
    };
    let link = |ino, parent| {
        Op::Link(v1::Link {
            ino,
            parent,
            name: "linked".into(),
        })
    };
    let (directory, hidden) = outside;
    let answered_ahead = v1::Change {
        op: Some(v1::change::Op::Unlink(v1::Unlink {
            parent: directory,
            name: SECRET.into(),
            directory: false,
        })),
        ..Default::default()
    };
    vec![
        create(directory, "new", v1::FileKind::File),
        enclose("nested"),
        unlink(directory, SECRET),
        link(hidden, inside.0),
        link(inside.1, directory),
        rename(directory, SECRET, inside.0, false),
        rename(inside.0, "file", directory, false),
        rename(inside.0, "file", directory, true),
        Op::SetAttr(v1::SetAttr {
            ino: hidden,
            mode: Some(0o777),
            ..Default::default()
        }),
        Op::SetXattr(v1::SetXattr {
            ino: hidden,
            name: "user.x".into(),
            ..Default::default()
        }),
        Op::RemoveXattr(v1::RemoveXattr {
            ino: hidden,
            name: "user.secret".into(),
            as_owner: false,
        }),
        Op::Batch(v1::Batch {
            id: 0,
            changes: vec![answered_ahead],
        }),
        Op::Commit(v1::Commit {
            files: vec![v1::FileCommit {
                ino: hidden,
                size_min: 1,
                ..Default::default()
            }],
            ..Default::default()
        }),
        Op::Fallocate(v1::Fallocate {
            ino: hidden,
            length: 1,
            ..Default::default()
        }),
        copy(hidden, inside.1),
        copy(inside.1, hidden),
        Op::Relocate(v1::Relocate::default()),
        Op::InosReserve(v1::InosReserve { count: 1 }),
        Op::RemoveTree(v1::RemoveTree {
            parent: directory,
            name: SECRET.into(),
        }),
        Op::QuotaSet(v1::QuotaSet {
            kind: v1::QuotaKind::Directory.into(),
            id: directory,
            inodes_max: Some(1),
            ..Default::default()
        }),
        Op::QuotaRemove(v1::QuotaRemove {
            kind: v1::QuotaKind::Directory.into(),
            id: directory,
        }),
        Op::SettingsUpdate(v1::SettingsUpdate::default()),
        Op::SessionEnd(v1::SessionEnd {
            session: 1,
            ..Default::default()
        }),
        Op::Reap(v1::Reap { ino: hidden }),
        Op::EpochBegin(v1::EpochBegin::default()),
    ]
}

/// Whether a message has the number of an inode.
fn names(what: &impl std::fmt::Debug, number: u64) -> bool {
    let text = format!("{what:?}");
    let mut fields = ["ino", "parent", "source", "target"].into_iter();
    fields.any(|field| {
        let field = format!("{field}: {number}");
        text.contains(&format!("{field},")) || text.contains(&format!("{field} "))
    })
}

/// Whether a message shows anything of what lies outside.
fn tells(what: &impl std::fmt::Debug, (directory, hidden): (u64, u64)) -> bool {
    format!("{what:?}").contains(SECRET) || names(what, directory) || names(what, hidden)
}

#[tokio::test(flavor = "multi_thread")]
async fn numbers_from_outside_open_nothing() {
    let mut place = place().await;
    let (outside, hidden) = place.outside;
    let mut client = place
        .cluster
        .attach_with(&place.token, heeding)
        .await
        .unwrap();
    assert_eq!(client.welcome.directory, place.inside.0);
    for body in questions(outside, hidden) {
        let answer = client.read(body.clone()).await;
        let error = answer.error();
        // A lock on what was never there is in nobody's way.
        let holds_nothing = matches!(body, Body::Lock(_) | Body::TestLock(_));
        assert!(
            holds_nothing || matches!(error, FsError::Stale | FsError::NotPermitted),
            "{body:?}: {answer:?}"
        );
        assert!(!tells(&answer, place.outside), "{answer:?}");
    }
    let mut lock = None;
    for body in questions(outside, hidden) {
        if let Body::TestLock(test) = body {
            lock = Some(place.owner.read(Body::TestLock(test)).await);
        }
    }
    let Some(response::Body::Lock(free)) = lock.unwrap().body else {
        panic!("a lock was tested")
    };
    assert_eq!(free.conflict, None, "the file outside was locked");

    let before = place.owner.mutate(create(ROOT, "mark", v1::FileKind::File));
    let before = before.await.position.unwrap().seq;
    for op in changes(place.inside, place.outside) {
        let reply = client.mutate(op.clone()).await;
        let error = reply.error();
        assert!(
            matches!(error, FsError::Stale | FsError::NotPermitted),
            "{op:?}: {reply:?}"
        );
    }
    let caller = v1::Caller {
        snapshot: true,
        ..Default::default()
    };
    let as_snapshot = v1::Command {
        sequence: 1000,
        caller: Some(caller),
        op: Some(create(ROOT, "snapshot", v1::FileKind::File)),
        ..Default::default()
    };
    let answer = client.read(Body::Command(as_snapshot)).await;
    let Some(response::Body::Reply(reply)) = answer.body else {
        panic!("{answer:?}")
    };
    assert_eq!(reply.error(), FsError::NotPermitted);
    let mut history = place.cluster.follow(before, false).await.unwrap();
    while let Some(frame) = history.message().await.unwrap() {
        for entry in frame.entries {
            // What was proposed at all was about inodes that never were.
            let command = entry.command.unwrap();
            for number in [outside, hidden] {
                assert!(!names(&command.op, number), "{command:?}");
            }
        }
    }
    place.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_changes_what_is_inside_and_stops_at_what_is_outside() {
    use v1::change::Op as Change;

    let place = place_at(meta_core::limits::CORE_LEVEL_SMALL_DATA).await;
    let (outside, hidden) = place.outside;
    let deferring = |hello: &mut v1::Hello| {
        heeding(hello);
        hello.holds_directories = true;
    };
    let mut client = place
        .cluster
        .attach_with(&place.token, deferring)
        .await
        .unwrap();
    let reserve = Op::InosReserve(v1::InosReserve { count: 9 });
    let mut sequence = 0;
    let mut mutate = async |op, repeats: bool| {
        sequence += u64::from(!repeats);
        let command = v1::Command {
            sequence,
            mount: 7,
            op: Some(op),
            ..Default::default()
        };
        match client.read(Body::Command(command)).await.body {
            Some(response::Body::Reply(reply)) => reply,
            other => panic!("{other:?}"),
        }
    };
    let first = mutate(reserve, false).await.value;
    let make = |parent, ino: u64, enclosure| {
        let Op::Create(op) = create(parent, &ino.to_string(), v1::FileKind::Directory) else {
            unreachable!("it is a create")
        };
        Change::Create(v1::Create {
            ino,
            enclosure,
            ..op
        })
    };
    let chmod = |ino| {
        Change::SetAttr(v1::SetAttr {
            ino,
            mode: Some(0o700),
            ..Default::default()
        })
    };
    let mut send = async |ops: Vec<Change>| {
        let change = |op| v1::Change {
            op: Some(op),
            accepts_terms: true,
            ..Default::default()
        };
        let changes = ops.into_iter().map(change).collect();
        let reply = mutate(Op::Batch(v1::Batch { changes, id: 0 }), false).await;
        assert!(!tells(&reply, place.outside), "{reply:?}");
        (reply.error(), reply.applied)
    };
    let nested = vec![
        make(ROOT, first, false),
        make(first, first + 1, false),
        chmod(hidden),
    ];
    assert_eq!(send(nested).await, (FsError::None, 2));
    let grow = |ino| {
        Change::Commit(v1::FileCommit {
            ino,
            size_min: 1,
            ..Default::default()
        })
    };
    let commits = vec![grow(place.inside.1), grow(hidden)];
    assert_eq!(send(commits).await, (FsError::None, 1));
    for escape in [
        vec![make(outside, first + 2, false)],
        vec![make(ROOT, outside, false), chmod(outside)],
        vec![Change::Rename(v1::Rename {
            parent: ROOT,
            name: "file".into(),
            new_parent: outside,
            new_name: "file".into(),
            ..Default::default()
        })],
    ] {
        assert_eq!(send(escape).await, (FsError::None, 0));
    }
    let enclosing = vec![make(ROOT, first + 2, true)];
    assert_eq!(send(enclosing).await, (FsError::NotPermitted, 0));
    // A repeated sequence gets the first reply, and must not open a number that others will get.
    let future = first + 1000;
    for (ino, repeats) in [(first + 3, false), (future, true)] {
        let Op::Create(op) = create(ROOT, "repeated", v1::FileKind::File) else {
            unreachable!("it is a create")
        };
        let changes = vec![v1::Change {
            op: Some(Change::Create(v1::Create { ino, ..op })),
            accepts_terms: true,
            ..Default::default()
        }];
        assert_eq!(
            mutate(Op::Batch(v1::Batch { changes, id: 0 }), repeats)
                .await
                .applied,
            1
        );
    }
    let ask = v1::ListOpensRequest {
        volume: "vol".to_owned(),
        ..Default::default()
    };
    let open = place
        .cluster
        .admin()
        .list_opens(ask)
        .await
        .unwrap()
        .into_inner();
    assert!(open.files.iter().all(|file| file.ino != future), "{open:?}");
    place.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_is_the_root() {
    let mut place = place().await;
    let mut client = place
        .cluster
        .attach_with(&place.token, heeding)
        .await
        .unwrap();
    let attr = |answer: v1::Response| match answer.body {
        Some(response::Body::Attr(attr)) => attr,
        other => panic!("{other:?}"),
    };
    let lookup = |parent, name: &str| {
        Body::Lookup(v1::Lookup {
            parent,
            name: name.to_owned().into(),
        })
    };
    let root = attr(client.read(Body::GetAttr(v1::GetAttr { ino: ROOT })).await);
    assert_eq!((root.ino, root.parent), (ROOT, ROOT));
    for parent in [ROOT, place.inside.0] {
        assert_eq!(attr(client.read(lookup(parent, "..")).await).ino, ROOT);
    }
    let made = client
        .mutate(create(ROOT, "deep", v1::FileKind::Directory))
        .await;
    let deep = attr_of(&made);
    assert_eq!((deep.parent, made.parent.unwrap().ino), (ROOT, ROOT));
    assert_eq!(attr(client.read(lookup(deep.ino, "..")).await).ino, ROOT);
    for path in ["/deep/../../../file", "/../ann", "/out", "/kept"] {
        let walk = client.read(Body::Walk(v1::Walk { path: path.into() }));
        let Some(response::Body::Walk(walk)) = walk.await.body else {
            panic!("{path}")
        };
        let inos: Vec<u64> = walk.attrs.iter().map(|attr| attr.ino).collect();
        let (ends_at_file, top) = (path.ends_with("file"), inos[0]);
        assert_eq!(top, ROOT, "{path}");
        assert_eq!(inos.last() == Some(&place.inside.1), ends_at_file, "{path}");
        assert!(inos.iter().all(|ino| *ino != place.outside.0), "{path}");
    }
    // Nothing is said of the volume's own usage.
    let mut usage = client.read(Body::StatFs(v1::StatFs { ino: 0 })).await;
    // The feature version is no secret: the welcome has it, too.
    if let Some(response::Body::StatFs(usage)) = &mut usage.body {
        assert!(std::mem::take(&mut usage.core_level) >= CORE_LEVEL_ENCLOSURES);
        // The mount must know whether to reserve space.
        usage.limits = 0;
    }
    assert_eq!(
        usage.body,
        Some(response::Body::StatFs(v1::StatFsReply::default()))
    );
    // The owner finds it where it really is.
    let found = attr(place.owner.read(lookup(place.inside.0, "deep")).await);
    assert_eq!((found.ino, found.parent), (deep.ino, place.inside.0));
    place.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_comes_back_is_told_and_given_nothing_from_outside() {
    let mut place = place().await;
    let mut client = place
        .cluster
        .attach_with(&place.token, heeding)
        .await
        .unwrap();
    let (session, proof) = (client.session, client.welcome.proof.clone());
    let opened = client
        .read(Body::Open(v1::Open {
            ino: place.inside.1,
            ..Default::default()
        }))
        .await;
    assert_eq!(opened.error(), FsError::None);
    // Neither its own number nor its own proof opens another session.
    for (session, proof) in [
        (place.owner.session, proof.clone()),
        (session, place.owner.welcome.proof.clone()),
        (session, Default::default()),
    ] {
        let resume = |hello: &mut v1::Hello| {
            heeding(hello);
            (hello.session, hello.proof) = (session, proof);
        };
        let frames = place.cluster.frames_with_token(&place.token, resume);
        let first = frames.await.unwrap().message().await.unwrap().unwrap();
        assert!(first.session_ended && first.welcome.is_none());
    }
    let (directory, hidden) = place.outside;
    let lock = v1::Lock {
        ino: hidden,
        owner: 1,
        kind: v1::LockKind::Write.into(),
        end: u64::MAX,
        ..Default::default()
    };
    let resume = |hello: &mut v1::Hello| {
        heeding(hello);
        (hello.session, hello.proof, hello.attempt) = (session, proof, 2);
        hello.opens = vec![hidden, place.inside.1];
        hello.leases = vec![v1::WriteLease {
            ino: hidden,
            grant: 1,
        }];
        hello.locks = vec![v1::HeldLock { lock: Some(lock) }];
        (hello.holds_files, hello.holds_directories) = (true, true);
    };
    let mut client = place
        .cluster
        .attach_with(&place.token, resume)
        .await
        .unwrap();
    let ask = v1::ListOpensRequest {
        volume: "vol".to_owned(),
        ..Default::default()
    };
    let held = place.cluster.admin().list_opens(ask).await.unwrap();
    let files = held.into_inner().files.into_iter();
    let held = files.filter(|file| file.session == session);
    let held: Vec<u64> = held.map(|file| file.ino).collect();
    assert_eq!(held, [place.inside.1]);
    // For a while it is told of every change.
    for (parent, name) in [(directory, SECRET), (place.inside.0, "told")] {
        let op = create(parent, &format!("{name}-2"), v1::FileKind::File);
        assert_eq!(place.owner.mutate(op).await.error(), FsError::None);
    }
    while !client
        .invalidations
        .iter()
        .any(|message| message.ino == ROOT)
    {
        client.read(Body::GetAttr(v1::GetAttr { ino: ROOT })).await;
    }
    for message in &client.invalidations {
        assert!(!tells(message, place.outside), "{message:?}");
    }
    place.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_about_the_whole_volume_are_refused() {
    let place = place().await;
    let bearer = || TokenBearer::new(&place.token).unwrap();
    let channel = place.cluster.channel();
    let mut admin = v1::admin_client::AdminClient::with_interceptor(channel.clone(), bearer());
    let refused = |status: tonic::Status| {
        assert_eq!(status.code(), Code::PermissionDenied, "{status}");
        assert!(
            status.message().contains("is limited to one directory"),
            "{status}"
        );
    };
    let volume = || "vol".to_owned();
    refused(
        admin
            .list_volumes(v1::ListVolumesRequest {})
            .await
            .unwrap_err(),
    );
    let ask = v1::ListOpensRequest {
        volume: volume(),
        ..Default::default()
    };
    refused(admin.list_opens(ask).await.unwrap_err());
    let ask = v1::DigestRequest {
        volume: place.owner.welcome.volume_id,
    };
    refused(admin.digest(ask).await.unwrap_err());
    let status = admin.status(v1::StatusRequest::default()).await.unwrap();
    assert!(status.into_inner().sessions.is_empty());
    let ask = v1::GetVolumeRequest { name: volume() };
    let found = admin.get_volume(ask).await.unwrap().into_inner();
    assert_eq!((found.used_inodes, found.segments), (0, 0));
    // History names who changed something, and what only where it lies inside.
    let mut changelog = v1::changelog_client::ChangelogClient::with_interceptor(channel, bearer());
    let ask = v1::FollowRequest {
        volume: volume(),
        ..Default::default()
    };
    let mut history = changelog.follow(ask).await.unwrap().into_inner();
    let mut seen = 0;
    while let Some(frame) = history.message().await.unwrap() {
        for entry in frame.entries {
            let command = entry.command.unwrap();
            assert!(!tells(&command, place.outside), "{command:?}");
            seen += usize::from(command.op.is_some());
        }
    }
    assert_eq!(seen, 1, "the file that was made in it");
    place.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_what_was_made_for_it_is_opened_and_only_to_mounts_that_know() {
    let place = place().await;
    let volume = place.owner.welcome.volume_id;
    for directory in [place.outside.0, place.inside.1, ROOT, 1 << 40] {
        let refused = put(&place.cluster, "other", of(volume, directory)).await;
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().contains("was not created for a token"));
    }
    let of_nothing = v1::AccessToken {
        kind: TokenKind::Metrics.into(),
        directory: place.inside.0,
        ..Default::default()
    };
    put(&place.cluster, "other", of_nothing).await.unwrap_err();
    let old = place.cluster.frames_with_token(&place.token, |_| {}).await;
    let old = old.unwrap_err();
    assert!(old.message().contains("upgrade it"), "{old}");
    // A mount that has shown something else must not go on with this.
    for (shown, is_let_in) in [(0, false), (place.outside.0, false), (place.inside.0, true)] {
        let attach = |hello: &mut v1::Hello| {
            heeding(hello);
            hello.directory = Some(shown);
        };
        let attached = place.cluster.frames_with_token(&place.token, attach).await;
        assert_eq!(attached.is_ok(), is_let_in);
    }
    // Nor can a change widen it.
    let ask = v1::ListObjectsRequest {
        kind: "token".into(),
        name: "ann".into(),
        secrets: false,
    };
    let found = place.cluster.admin().list_objects(ask).await.unwrap();
    let mut object = found.into_inner().objects.remove(0);
    let Some(Is::Token(token)) = &mut object.is else {
        panic!("{object:?}")
    };
    assert_eq!(token.path, "/ann");
    token.directory = 0;
    let ask = v1::PutObjectRequest {
        replaces: object.revision,
        object: Some(object),
    };
    let refused = place.cluster.admin().put_object(ask).await.unwrap_err();
    assert!(refused.message().contains("cannot be changed"), "{refused}");
    place.cluster.stop().await;
}
