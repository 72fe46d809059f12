//! The overlaps that only volumes have: with themselves, their mirrors and their own buckets.

use std::io;
use std::path::Path;

use blockstore::object::marker::MARKER_NAME;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{FileKind, StorageConfig, Welcome};
use heliofs_sdk::internal::While;
use heliofs_sdk::internal::blocking::Inode;
use heliofs_sdk::{Error, ErrorKind, Result};

use super::Ends;
use crate::sync::Rules;
use crate::sync::filter::Filters;
use crate::sync::place::{PIECE, Place};
use crate::sync::tree::{Tree, is_absent};

fn buckets(welcome: &Welcome) -> Vec<&StorageConfig> {
    welcome.storage.iter().chain(&welcome.second).collect()
}

/// Where a path is in a volume.
struct Position {
    /// The inode of the path, if it exists.
    own: Option<u64>,
    /// That and the inodes above it, as far as the access token shows them.
    ancestors: Vec<u64>,
}

impl Position {
    fn find(root: &Inode, path: &Path) -> io::Result<Self> {
        let mut attr = match (root.resolve(path), path.parent()) {
            (Err(error), Some(parent)) if is_absent(&error) => {
                return Ok(Self {
                    own: None,
                    ..Self::find(root, parent)?
                });
            }
            (found, _) => found?,
        };
        let mut ancestors = Vec::new();
        // The recorded parent of a file with several names need not be the one in the path, and a
        // file contains nothing.
        let is_directory = attr.kind() == FileKind::Directory;
        while attr.ino != Ino::ROOT.0 && !ancestors.contains(&attr.ino) {
            ancestors.push(attr.ino);
            if is_directory {
                attr = root.at(attr.parent).attr()?;
            }
        }
        // A directory token shows its directory as the root.
        ancestors.extend(Some(root.welcome().directory).filter(|ino| *ino != 0));
        ancestors.push(Ino::ROOT.0);
        Ok(Self {
            own: ancestors.first().copied(),
            ancestors,
        })
    }

    async fn of(place: &Place, root: &Inode) -> Result<Self> {
        let (root, path) = (root.clone(), place.base());
        let files = place.tree().expect("a volume is a tree").files();
        let found = files.run(move |_| Self::find(&root, &path)).await;
        found.while_(format_args!("find {}", place.shown()))
    }

    fn contains(&self, other: &Self) -> bool {
        self.own.is_some_and(|ino| other.ancestors.contains(&ino))
    }
}

/// Whether both places are in one volume, and one contains the other. A mirror counts as its source
/// if the sync `deletes`, because it may lack the newest files.
pub(super) async fn are_nested(a: &Place, b: &Place, deletes: bool) -> Result<bool> {
    let (Some(root_a), Some(root_b)) = (a.volume(), b.volume()) else {
        return Ok(false);
    };
    let (ours, theirs) = (root_a.welcome(), root_b.welcome());
    let is_shared =
        |bucket: &StorageConfig| buckets(&theirs).iter().any(|it| it.uuid == bucket.uuid);
    let is_same = (ours.cluster_id, ours.volume_id) == (theirs.cluster_id, theirs.volume_id);
    let is_related = is_same || (deletes && ours.mirror);
    if !is_related || !buckets(&ours).into_iter().any(is_shared) {
        return Ok(false);
    }
    let (a, b) = (
        Position::of(a, root_a).await?,
        Position::of(b, root_b).await?,
    );
    Ok(a.contains(&b) || b.contains(&a))
}

/// Whether `place` has the marker of one of the buckets of `volume` at `key`.
async fn has_marker(place: &Place, key: &str, volume: &Inode) -> Result<bool> {
    let marker = match place.find(key).await {
        Ok(Some(marker)) => marker,
        Ok(None) => return Ok(false),
        Err(error) => match error.kind() {
            // The place may not exist yet, and its credentials may end at its prefix.
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied => {
                return Ok(false);
            }
            _ => return Err(error),
        },
    };
    let read = async {
        let reader = place.open(key, marker.bytes, None).await?;
        reader.read(0, reader.bytes().min(PIECE), None).await
    };
    let bytes = read
        .await
        .while_(format_args!("read {key} of {}", place.shown()))?;
    let (text, welcome) = (String::from_utf8_lossy(&bytes), volume.welcome());
    Ok(buckets(&welcome).iter().any(|it| text.contains(&it.uuid)))
}

fn holds_objects(place: &Place, directory: &str, whose: &str) -> Error {
    let error = Error::usage(format!("{} holds the objects of {whose}", place.shown()));
    match directory {
        "" => error.hint("choose a place outside the volume's prefix"),
        _ => error.hint(format!(
            "add --exclude /{directory}, or choose another place"
        )),
    }
}

const OTHER_END: &str = "the volume at the other end";

/// Fails if `place` is within the prefix of `volume`. With `below`, it also fails if `place`
/// contains that prefix and the filters keep it. Markers identify a bucket under any address.
pub(super) async fn check_bucket(
    volume: &Inode,
    place: &Place,
    below: Option<&Filters>,
) -> Result<()> {
    let (base, welcome) = (place.base(), volume.welcome());
    let prefix = welcome.prefix.trim_matches('/');
    for above in base.ancestors() {
        if above.ends_with(prefix)
            && has_marker(&place.at(above.to_owned()), MARKER_NAME, volume).await?
        {
            return Err(holds_objects(place, "", OTHER_END));
        }
    }
    let Some(filters) = below else {
        return Ok(());
    };
    for bucket in buckets(&welcome) {
        let address = format!("{}/{prefix}/", bucket.bucket.trim_end_matches('/'));
        for (at, _) in address.match_indices('/') {
            let directory = &address[at + 1..];
            let is_key = directory
                .split_terminator('/')
                .all(|name| !matches!(name, "" | "." | "..") && !name.contains(':'));
            if is_key
                && !directory.is_empty()
                && filters.keeps(directory)
                && has_marker(place, &format!("{directory}{MARKER_NAME}"), volume).await?
            {
                return Err(holds_objects(place, directory, OTHER_END));
            }
        }
    }
    Ok(())
}

/// Fails if the sync must not delete the objects beside the marker at `key`.
pub(super) async fn check_marker(
    ends: &Ends<'_>,
    key: &str,
    rules: &Rules,
    filters: &Filters,
) -> Result<()> {
    let (place, other) = if rules.delete_src {
        (ends.source, ends.destination)
    } else {
        (ends.destination, ends.source)
    };
    let directory = key.strip_suffix(MARKER_NAME).unwrap_or_default();
    if let Some(volume) = other.volume()
        && has_marker(place, key, volume).await?
    {
        return Err(holds_objects(place, directory, OTHER_END));
    }
    // A mount or a gateway does not say which volume it shows. Whoever includes the marker means to
    // handle a volume's objects, and so does a sync between two buckets of a volume.
    let is_meant = filters.keeps(key)
        || if rules.delete_src {
            !other.tree().is_some_and(Tree::is_on_fuse)
        } else {
            other.find(key).await?.is_some()
        };
    if !is_meant {
        return Err(holds_objects(
            place,
            directory,
            "a volume, which the sync would delete",
        ));
    }
    Ok(())
}
