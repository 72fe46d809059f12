//! Removes whole trees. They disappear at once, and the cluster frees them in the background.

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FsError, RemoveTree, command::Op};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{ClientError, Session};
use serde::Serialize;

use crate::volume::paths::{self, Place};

/// The trees or snapshots that were removed.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Removed {
    /// Their paths or names, as the caller gave them.
    pub removed: Vec<String>,
}

/// Removes each of `places` with everything below it, in order.
///
/// # Errors
///
/// Fails unless the process runs as root, and at the first place that is missing or is the volume's
/// root. The places before that one stay removed.
pub async fn remove_trees(target: &Target, places: &[Place]) -> Result<Removed> {
    let mut removed = Vec::new();
    let session = target.session(false).await?;
    let mut outcome = Ok(());
    for place in places {
        outcome = remove(&session, place).await;
        if outcome.is_err() {
            break;
        }
        removed.push(place.shown.clone());
    }
    session.detach().await;
    outcome?;
    Ok(Removed { removed })
}

/// As the caller's own user: the server trusts whoever has the token, so the check is ours.
async fn remove(session: &Session, place: &Place) -> Result<()> {
    // Like `rm`, because nobody who means the directory above writes it this way.
    if place.inside.ends_with("..") {
        return Err(Error::usage(format!("{} ends in `..`", place.shown))
            .hint("write the name of the directory that you want to remove"));
    }
    let path = paths::resolve(session, &place.inside).await?;
    let Some((parent, name)) = path.split_last() else {
        return Err(
            Error::usage(format!("{} is the root of the volume", place.shown))
                .hint("remove its contents, or remove the whole volume with `heliofs destroy`"),
        );
    };
    if !nix::unistd::geteuid().is_root() {
        return Err(Error::new(
            "rmr must run as root, because it checks no permissions below PATH",
        )
        .with_kind(ErrorKind::PermissionDenied)
        .hint("use rm -r"));
    }
    let found = paths::find(session, &parent).await?;
    let Some(found) = found else {
        return Err(not_found(place));
    };
    let op = Op::RemoveTree(RemoveTree {
        parent: Ino(found.ino).0,
        name,
    });
    let caller = v1::Caller {
        uid: 0,
        gid: 0,
        pid: std::process::id(),
        ..v1::Caller::default()
    };
    match session.mutate(caller, op).await {
        Ok(_) => Ok(()),
        Err(ClientError::Verdict(FsError::NotFound)) => Err(not_found(place)),
        Err(error) => Err(error.into()),
    }
}

fn not_found(place: &Place) -> Error {
    Error::no_file(&place.shown)
}
