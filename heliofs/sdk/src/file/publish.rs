//! Gives a complete file its name with a `Put` command, as the gateway does.
//!
//! The cluster passes the owner, group, mode and ACL of the replaced file on within that command.
//! The command bypasses the file system, which learns of it as it would of another client's change.
//! Nothing can be overtaken, because the library defers no operations.

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::names::REPLACE_PREFIX;
use heliofs_proto::v1::{self, FileKind, FsError, command::Op};
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::{Errno, FsResult};
use meta_client::{ClientError, Watcher};

use crate::driver::Context;

/// A command that gives a file the `name` in `directory`. With `exclusive`, the name must be vacant.
pub(crate) fn aim(directory: u64, name: &[u8], exclusive: bool) -> v1::Put {
    v1::Put {
        kind: FileKind::File as i32,
        directory,
        path: vec![Bytes::copy_from_slice(name)],
        expected: exclusive.then(v1::Expected::default),
        ..v1::Put::default()
    }
}

/// Publishes the unnamed file `ino`, whose data is committed, where `put` aims.
pub(crate) async fn unnamed(cx: &Context, ino: u64, put: v1::Put) -> FsResult<()> {
    cx.fs.kernel_side().prepare_link(ino)?;
    if !cx.fs.session().settings().has(Feature::AtomicReplace) {
        return Box::pin(by_temporary_name(cx, ino, put)).await;
    }
    let put = v1::Put {
        unnamed: ino,
        ..put
    };
    send(cx, put).await??;
    Ok(())
}

/// Below feature version 17, the command can take only a file that has a name.
async fn by_temporary_name(cx: &Context, ino: u64, put: v1::Put) -> FsResult<()> {
    let (fs, directory) = (&cx.fs, put.directory);
    match fs.link(ino, directory, &put.path[0], cx.caller).await {
        Err(Errno::EXIST) if put.expected.is_none() => {}
        linked => return linked.map(drop),
    }
    let mode = fs.get_attr(ino).await?.attr.mode;
    // Users who cannot read the replaced file must not find this one.
    let private = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    fs.set_attr(ino, private, cx.caller).await?;
    let name = format!("{REPLACE_PREFIX}{ino}");
    fs.link(ino, directory, name.as_bytes(), cx.caller).await?;
    let put = v1::Put {
        from_parent: directory,
        from_name: name.clone().into(),
        // It applies only if no regular file is replaced after all.
        mode: mode | 0o400,
        ..put
    };
    let sent = send(cx, put).await.and_then(|sent| Ok(sent?));
    if sent.is_err()
        && let Err(error) = fs
            .unlink(directory, name.as_bytes(), false, cx.caller)
            .await
    {
        tracing::warn!(%error, name, "cannot remove a temporary file");
    }
    sent.map(drop)
}

/// Returns the file's inode, or why the command was rejected. After an error, it may still apply.
pub(super) async fn send(cx: &Context, put: v1::Put) -> FsResult<Result<u64, FsError>> {
    let mut names = Vec::from_iter(put.path.last().cloned());
    names.extend((put.from_parent != 0).then(|| put.from_name.clone()));
    let is_known = put.unnamed != 0 || put.from_parent != 0;
    let reply = match cx.fs.session().mutate(cx.caller.into(), Op::Put(put)).await {
        Err(ClientError::Verdict(verdict)) => return Ok(Err(verdict)),
        reply => reply?,
    };
    let ino = reply.attr.ok_or(Errno::IO)?.ino;
    // The reply must not be cached, because the leader does not track what it tells.
    let invalidate = |ino, names, all_names| {
        cx.fs.coherence().invalidated(&v1::Invalidation {
            position: reply.position,
            ino,
            attr: true,
            xattr: true,
            names,
            all_names,
            ..v1::Invalidation::default()
        });
    };
    invalidate(reply.parent.ok_or(Errno::IO)?.ino, names, false);
    let replaced = reply.replaced.iter().map(|it| &it.ino);
    for ino in replaced
        .chain(&reply.forget)
        .chain(is_known.then_some(&ino))
    {
        invalidate(*ino, Vec::new(), true);
    }
    Ok(Ok(ino))
}
