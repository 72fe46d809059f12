//! Checks a trash that is turned on, and empties one that has just been turned off.
//!
//! Nothing empties it later. Without a trash, `/.trash` is an ordinary name, and may be somebody's
//! copy of another file system's.

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, FsError, command::Op};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::{ClientError, Session};

use crate::progress::Progress;

/// Entries of the trash in one response.
const ENTRIES: u32 = 1024;

/// Fails if `/.trash` is a user's, because the cluster would then keep nothing.
pub(super) async fn expect_usable(target: &Target) -> Result<()> {
    let session = target.session(true).await?;
    let found = session.try_lookup(Ino::ROOT, meta_core::trash::NAME.into());
    let found = found.await;
    session.detach().await;
    match found?.0 {
        Some(attr) if attr.kind() != FileKind::Directory || attr.uid != 0 => Err(Error::new(
            "/.trash is not a directory of root, so the trash would keep nothing",
        )
        .hint(
            "rename it while the trash is off, or run `chown root` on it if it is the former trash",
        )),
        _ => Ok(()),
    }
}

/// Removes the hours of the trash. Whatever else is in `/.trash` stays.
pub(super) async fn empty(target: &Target, progress: &dyn Progress) -> Result<()> {
    let session = target.session(false).await?;
    let removed = remove_hours(&session).await;
    session.detach().await;
    let removed = removed.map_err(|error| {
        error.hint("the trash is turned off but not empty; `heliofs rmr META-URL /.trash` removes the rest")
    })?;
    if removed > 0 {
        progress.note("the trash was emptied, and its space is freed in the background");
    }
    Ok(())
}

async fn remove_hours(session: &Session) -> Result<usize> {
    let trash = match session
        .lookup(Ino::ROOT, meta_core::trash::NAME.into())
        .await
    {
        Ok((attr, _)) if attr.kind() == FileKind::Directory && attr.uid == 0 => attr.ino,
        Ok(_) | Err(ClientError::Verdict(FsError::NotFound)) => return Ok(0),
        Err(error) => return Err(error.into()),
    };
    let (mut after, mut removed) = (0, 0);
    loop {
        let (page, _) = session.read_dir(Ino(trash), after, ENTRIES, false).await?;
        let last = page.entries.last().map(|it| it.cookie);
        for entry in page.entries {
            if !meta_core::trash::is_hour(&entry.name) {
                continue;
            }
            let remove = Op::RemoveTree(v1::RemoveTree {
                parent: trash,
                name: entry.name,
            });
            match session.mutate(v1::Caller::default(), remove).await {
                Ok(_) | Err(ClientError::Verdict(FsError::NotFound)) => removed += 1,
                Err(error) => return Err(error.into()),
            }
        }
        match last {
            Some(last) if !page.end => after = last,
            _ => return Ok(removed),
        }
    }
}
