//! From paths that a user types to volumes and inodes.

use std::path::{Component, Path, PathBuf};

pub(crate) use heliofs_admin::volume::paths::Place;

use crate::show::failure::{Failure, Outcome, While};
use crate::target::connect::{Access, Target};
use crate::target::mounts;

/// Sorts paths by the volume they are in: `helio://…/VOLUME PATH…`, or paths in mounts.
pub(crate) fn places(access: &Access, paths: &[String]) -> Outcome<Vec<(Target, Vec<Place>)>> {
    if let Some((url, rest)) = paths.split_first()
        && url.starts_with("helio://")
    {
        if rest.is_empty() {
            return Err(Failure::usage("no path was given").hint(format!(
                "write {url} PATH, where / is the root of the volume"
            )));
        }
        let target = access.target(url, None)?;
        let places = rest.iter().map(|path| Place::new(path));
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

/// The mount that a path was in which is gone, perhaps with directories above it, and the path inside.
pub(crate) fn removed_from_mount(path: &Path) -> Outcome<(mounts::MountNote, PathBuf)> {
    let path = std::path::absolute(path).while_(format_args!("resolve {}", path.display()))?;
    let mut above = path.ancestors();
    let there = above.find(|above| above.symlink_metadata().is_ok());
    let there = there.unwrap_or(Path::new("/"));
    let (note, inside) = mounts::containing(there)?;
    let gone = path.strip_prefix(there).unwrap_or(Path::new(""));
    Ok((note, inside.join(gone)))
}

/// A path relative to the volume's root, without redundant slashes and dots.
pub(crate) fn in_volume(path: &Path) -> Outcome<PathBuf> {
    if path.components().any(|it| it == Component::ParentDir) {
        return Err(Failure::usage(format!("{} contains `..`", path.display()))
            .hint("write the path from the volume's root"));
    }
    let names = path
        .components()
        .filter(|it| matches!(it, Component::Normal(_)));
    Ok(names.collect())
}
