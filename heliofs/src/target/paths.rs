//! From paths that a user types to volumes and inodes.

use std::path::Path;

pub(crate) use heliofs_admin::volume::paths::Place;

use crate::show::failure::{Failure, Outcome};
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
