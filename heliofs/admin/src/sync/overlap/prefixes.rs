//! Finds the object prefixes of volumes in and around an end. A marker identifies its volume under
//! any address of the bucket.

use std::path::Path;

use blockstore::object::marker::MARKER_NAME;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::Welcome;
use heliofs_sdk::internal::While;
use heliofs_sdk::{ErrorKind, Result};
use heliofs_vfs::fs::location::origin;

use super::verdict::{Owner, Prefix};
use crate::sync::filter::Filters;
use crate::sync::place::Place;
use crate::sync::{is_scratch_file, marker};

/// The directory that would be a volume's prefix if `path` were one of its objects.
pub(super) fn implied_by(path: &Path) -> Option<&Path> {
    let (name, parent) = (path.file_name()?.to_str()?, path.parent()?);
    let id = u64::from_str_radix(name, 16).map(SegmentId);
    if id.is_ok_and(|id| path.ends_with(id.object_name()))
        || parent.ends_with(heliofs_backup::index::DIRECTORY)
        || parent.ends_with(heliofs_backup::sets::DIRECTORY)
    {
        return parent.parent();
    }
    (name.starts_with(".heliofs-") && !is_scratch_file(name.as_bytes())).then_some(parent)
}

/// The prefixes that contain `place`. Credentials may end below a marker, so one that cannot be
/// read counts if it is in the directory that the objects of `place` have `implied`.
pub(super) async fn above(
    place: &Place,
    implied: Option<&Path>,
    filters: &Filters,
) -> Result<Vec<Prefix>> {
    let (base, mut prefixes) = (place.base(), Vec::new());
    for directory in base.ancestors().skip(1) {
        let owner = read(&place.at(directory.to_owned()), "").await?;
        let owner = owner.filter(|it| *it != Owner::Denied || implied == Some(directory));
        prefixes.extend(owner.map(|it| prefix("", it, filters)));
    }
    Ok(prefixes)
}

/// The prefixes in the `directories` in which a listing has shown a marker.
pub(super) async fn listed(
    place: &Place,
    directories: &[String],
    filters: &Filters,
) -> Result<Vec<Prefix>> {
    let mut prefixes = Vec::new();
    for directory in directories {
        let owner = read(place, directory).await?.unwrap_or(Owner::Damaged);
        prefixes.push(prefix(directory, owner, filters));
    }
    Ok(prefixes)
}

/// The prefixes of one volume in and around `place`, as far as they show without a listing.
pub(super) async fn of_volume(
    place: &Place,
    welcome: &Welcome,
    filters: &Filters,
) -> Result<Vec<Prefix>> {
    let mut prefixes = above(place, None, filters).await?;
    for directory in candidates(welcome, filters) {
        let owner = read(place, &directory).await?;
        prefixes.extend(owner.map(|it| prefix(&directory, it, filters)));
    }
    prefixes.retain(|it| matches!(&it.owner, Owner::Origin(it) if it == origin(welcome)));
    Ok(prefixes)
}

/// The directories in which an end that has not been listed would have this volume's objects.
fn candidates(welcome: &Welcome, filters: &Filters) -> Vec<String> {
    let mut directories = vec![String::new()];
    for bucket in welcome.storage.iter().chain(&welcome.second) {
        let address = format!("{}/{}", bucket.bucket, welcome.prefix);
        let names = address.rsplit('/').filter(|it| !it.is_empty());
        let mut directory = String::new();
        for name in names.take_while(|it| !matches!(*it, "." | "..") && !it.contains(':')) {
            directory = format!("{name}/{directory}");
            if filters.keeps(&directory) {
                directories.push(directory.clone());
            }
        }
    }
    directories
}

/// Returns `None` only if the marker provably does not exist.
async fn read(place: &Place, directory: &str) -> Result<Option<Owner>> {
    let key = format!("{directory}{MARKER_NAME}");
    let owner = match place.find(&key).await.map_err(|it| (it.kind(), it)) {
        Ok(None) | Err((ErrorKind::NotFound | ErrorKind::NotADirectory, _)) => return Ok(None),
        Err((ErrorKind::PermissionDenied, _)) => Owner::Denied,
        Err((_, error)) => return Err(error),
        Ok(Some(found)) => {
            let content = marker::read(place, &found).await;
            let content = content.while_(format_args!("read {key} of {}", place.shown()))?;
            let uuid = marker::uuid(&content);
            let origin = uuid.as_deref().map(heliofs_proto::lineage::origin);
            origin.map_or(Owner::Damaged, |it| Owner::Origin(it.to_owned()))
        }
    };
    Ok(Some(owner))
}

fn prefix(directory: &str, owner: Owner, filters: &Filters) -> Prefix {
    Prefix {
        directory: directory.to_owned(),
        owner,
        is_included: filters.names_marker(&format!("{directory}{MARKER_NAME}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_a_volumes_objects_imply_a_prefix() {
        for (path, prefix) in [
            ("p/v/2a/000000000000012a", Some("p/v")),
            ("v/.heliofs-backup/.log-1-2-3-4", Some("v")),
            ("v/.heliofs-lineage", Some("v")),
            ("v/2b/000000000000012a", None),
            ("v/2a/12a", None),
            ("v/2a/.heliofs-probe.1", None),
        ] {
            assert_eq!(implied_by(Path::new(path)), prefix.map(Path::new), "{path}");
        }
    }
}
