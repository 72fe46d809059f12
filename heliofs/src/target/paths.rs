//! From paths that a user types to volumes and inodes.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use heliofs_proto::v1::Attr;
use meta_client::Session;

use crate::show::failure::{Failure, Outcome};
use crate::target::connect::{Access, Target};
use crate::target::mounts;

/// A path inside a volume.
pub(crate) struct Place {
    /// As it was typed.
    pub(crate) shown: String,
    /// From the volume's root, "" being the root.
    pub(crate) inside: PathBuf,
}

/// Sorts paths by the volume they are in: `helio://…/VOLUME PATH…`, or paths in mounts.
pub(crate) fn places(access: &Access, paths: &[String]) -> Outcome<Vec<(Target, Vec<Place>)>> {
    if let Some((url, rest)) = paths.split_first()
        && url.starts_with("helio://")
    {
        if rest.is_empty() {
            return Err(
                Failure::usage("no path is named").hint(format!("{url} PATH; / is the root"))
            );
        }
        let target = access.target(url, None)?;
        let places = rest.iter().map(|path| Place {
            shown: path.clone(),
            inside: PathBuf::from(path.trim_matches('/')),
        });
        return Ok(vec![(target, places.collect())]);
    }
    let mut found: Vec<(String, Target, Vec<Place>)> = Vec::new();
    for path in paths {
        let (note, inside) = mounts::containing(Path::new(path))?;
        let place = Place {
            shown: path.clone(),
            inside,
        };
        if let Some((_, _, places)) = found.iter_mut().find(|(url, ..)| *url == note.url) {
            places.push(place);
            continue;
        }
        let access = access.or_mount(&note);
        let target = access.target(&note.url, None)?;
        found.push((note.url, target, vec![place]));
    }
    Ok(found
        .into_iter()
        .map(|(_, target, places)| (target, places))
        .collect())
}

/// The inode at a path inside the volume.
pub(crate) async fn walk(session: &Session, inside: &Path) -> Outcome<Option<Attr>> {
    let path = Bytes::copy_from_slice(inside.as_os_str().as_encoded_bytes());
    let components = inside.components().count();
    let (attrs, _) = session.walk(path).await?;
    Ok(attrs.into_iter().nth(components))
}
