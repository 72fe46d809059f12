//! The directory that a token opens alone.

use std::path::Path;

use heliofs_proto::feature::Feature;
use heliofs_proto::v1::{self, FileKind, command::Op};
use heliofs_sdk::internal::{Target, VolumePath};
use heliofs_sdk::{Error, Result};
use meta_client::Session;

use crate::volume::paths;

/// The inode of a directory of the volume, which is made as an enclosure if nothing is there, and its path as it is kept.
pub(super) async fn find_or_make(target: &Target, path: &Path) -> Result<(u64, String)> {
    let path = VolumePath::parse(path)?;
    let session = target.session(false).await?;
    let found = find_or_make_in(&session, &path).await;
    session.detach().await;
    Ok((found?, path.to_string()))
}

async fn find_or_make_in(session: &Session, path: &VolumePath) -> Result<u64> {
    let needed = Feature::DirectoryTokens.version();
    let Some((above, name)) = path.split_last() else {
        return Err(Error::usage(
            "the root is the whole volume: leave --directory out",
        ));
    };
    let level = session.welcome().settings.unwrap_or_default().core_level;
    if level < needed {
        return Err(
            Error::new(format!("tokens for directories need feature version {needed}")).hint(format!(
                "when all metadata nodes and mirrors run this release: heliofs config META-URL --core-level {needed}"
            )),
        );
    }
    if let Some(found) = paths::find(session, path).await? {
        // Whether it is an enclosure is checked with the token.
        return Ok(found.ino);
    }
    if session.welcome().mirror {
        return Err(
            Error::new(format!("the mirror has no directory {path}")).hint(
                "create the token at the source first, and wait until the mirror has caught up",
            ),
        );
    }
    let parent = paths::find(session, &above)
        .await?
        .ok_or_else(|| Error::no_file(&above).hint("create the parent directory first"))?;
    let create = Op::Create(v1::Create {
        parent: parent.ino,
        name,
        kind: FileKind::Directory as i32,
        mode: 0o755,
        exclusive: true,
        enclosure: true,
        ..v1::Create::default()
    });
    let made = session.mutate(v1::Caller::default(), create).await?;
    Ok(made.attr.unwrap_or_default().ino)
}
