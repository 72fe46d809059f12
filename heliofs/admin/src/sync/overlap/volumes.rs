//! The overlaps that only volumes have: with themselves, their mirrors and their own buckets.

use blockstore::object::PlainObject;
use blockstore::object::marker::MARKER_NAME;
use heliofs_sdk::internal::While;
use heliofs_sdk::internal::blocking::Inode;
use heliofs_sdk::{Error, ErrorKind, Result};
use heliofs_vfs::fs::location::{Location, origin};

use super::Ends;
use super::location::{locate, may_hide_volume};
use crate::sync::Rules;
use crate::sync::filter::Filters;
use crate::sync::place::{PIECE, Place};
use crate::sync::tree::Tree;

/// One end, and the volume that it shows.
struct End<'a> {
    place: &'a Place,
    location: Option<Location>,
}

/// Both ends, after they were asked which volumes they show.
pub(super) struct Volumes<'a> {
    source: End<'a>,
    destination: End<'a>,
    rules: &'a Rules,
    filters: &'a Filters,
}

impl<'a> Volumes<'a> {
    pub(super) async fn of(
        ends: &Ends<'a>,
        rules: &'a Rules,
        filters: &'a Filters,
    ) -> Result<Self> {
        Ok(Self {
            source: End {
                place: ends.source,
                location: Box::pin(locate(ends.source)).await?,
            },
            destination: End {
                place: ends.destination,
                location: Box::pin(locate(ends.destination)).await?,
            },
            rules,
            filters,
        })
    }

    /// Whether both ends are in one volume, and one contains the other. A mirror counts as its
    /// source if the sync deletes, because it may lack the newest files.
    pub(super) fn are_nested(&self) -> bool {
        let (Some(a), Some(b)) = (&self.source.location, &self.destination.location) else {
            return false;
        };
        let deletes = self.rules.delete_src || self.rules.delete_dst;
        (a.has_volume_of(b) || (deletes && a.is_mirror)) && (a.contains(b) || b.contains(a))
    }

    /// Whether the source is a mirror, and a directory token hides how the ends are related.
    pub(super) fn may_be_nested_mirror(&self) -> bool {
        let (Some(a), Some(b)) = (&self.source.location, &self.destination.location) else {
            return false;
        };
        a.is_mirror && (a.may_be_hidden_above(b) || b.may_be_hidden_above(a))
    }

    pub(super) fn source_may_be_mirror(&self) -> bool {
        match &self.source.location {
            Some(location) => location.is_mirror,
            None => self.source.place.tree().is_some_and(Tree::is_on_fuse),
        }
    }

    /// Fails if a sync that deletes would harm a volume whose prefix is around or within an end.
    /// The arguments are the keys of the markers in the two listings.
    pub(super) async fn check_prefixes(
        &self,
        in_source: &[String],
        in_destination: &[String],
    ) -> Result<()> {
        let (source, destination) = (&self.source, &self.destination);
        let mut in_destination = in_destination.to_vec();
        // New objects beside a volume's prefix do no harm.
        in_destination.retain(|key| self.rules.delete_dst || key == MARKER_NAME);
        for (end, other, listed, is_deleted) in [
            (source, destination, in_source, self.rules.delete_src),
            (
                destination,
                source,
                &in_destination[..],
                self.rules.delete_dst,
            ),
        ] {
            if !is_deleted && other.location.is_none() {
                continue;
            }
            for marker in Marker::all(end.place, listed).await? {
                let directory = marker.key.strip_suffix(MARKER_NAME).unwrap_or_default();
                if let Some(volume) = &other.location
                    && has_marker(&marker.base, &marker.key, &volume.origin).await?
                {
                    return Err(holds_objects(end.place, directory, OTHER_END));
                }
                if is_deleted && !self.may_delete(&marker, other).await? {
                    let whose = "a volume, which the sync would delete";
                    return Err(holds_objects(end.place, directory, whose));
                }
            }
        }
        Ok(())
    }

    /// Whether the objects of a volume that `other` is not known to show may be deleted.
    async fn may_delete(&self, marker: &Marker, other: &End<'_>) -> Result<bool> {
        // Whoever includes the marker means to handle a volume's objects.
        if self.filters.keeps(&marker.key) {
            return Ok(true);
        }
        // A move loses nothing, unless it leads into the very volume.
        if self.rules.delete_src {
            return Ok(other.location.is_some() || !may_hide_volume(other.place).await?);
        }
        // One bucket of a volume may be made equal to another.
        let Some(base) = above(other.place, marker.levels) else {
            return Ok(false);
        };
        match read_origin(&marker.base, &marker.key).await? {
            Some(origin) => has_marker(&base, &marker.key, &origin).await,
            None => Ok(false),
        }
    }
}

/// A volume's marker, which has `key` in `base`.
struct Marker {
    base: Place,
    /// How far `base` is above the end.
    levels: usize,
    key: String,
}

impl Marker {
    /// Those that the listing of `place` has shown, and those above it.
    async fn all(place: &Place, listed: &[String]) -> Result<Vec<Self>> {
        let mut markers = Vec::new();
        for key in listed {
            markers.push(Self {
                base: place.clone(),
                levels: 0,
                key: key.clone(),
            });
        }
        let mut levels = 1;
        while let Some(base) = above(place, levels) {
            if find_marker(&base, MARKER_NAME).await?.is_some() {
                let key = MARKER_NAME.to_owned();
                markers.push(Self { base, levels, key });
            }
            levels += 1;
        }
        Ok(markers)
    }
}

fn above(place: &Place, levels: usize) -> Option<Place> {
    Some(place.at(place.base().ancestors().nth(levels)?.to_owned()))
}

async fn find_marker(place: &Place, key: &str) -> Result<Option<PlainObject>> {
    place.find(key).await.or_else(|error| match error.kind() {
        // The place may not exist yet, and its credentials may end at its prefix.
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied => Ok(None),
        _ => Err(error),
    })
}

/// Whether `place` has, at `key`, the marker of a bucket of the volume with this [`origin`].
async fn has_marker(place: &Place, key: &str, origin: &str) -> Result<bool> {
    Ok(read_origin(place, key).await?.as_deref() == Some(origin))
}

/// The [`origin`] that a marker names, unless it is missing or damaged.
async fn read_origin(place: &Place, key: &str) -> Result<Option<String>> {
    let Some(marker) = find_marker(place, key).await? else {
        return Ok(None);
    };
    let read = async {
        let reader = place.open(key, marker.bytes, None).await?;
        reader.read(0, reader.bytes().min(PIECE), None).await
    };
    let bytes = read
        .await
        .while_(format_args!("read {key} of {}", place.shown()))?;
    let marker: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let origin = marker["uuid"].as_str().and_then(|it| it.split('-').next());
    Ok(origin.map(str::to_owned))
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
    let (prefix, origin) = (welcome.prefix.trim_matches('/'), origin(&welcome));
    for above in base.ancestors() {
        if above.ends_with(prefix)
            && has_marker(&place.at(above.to_owned()), MARKER_NAME, origin).await?
        {
            return Err(holds_objects(place, "", OTHER_END));
        }
    }
    let Some(filters) = below else {
        return Ok(());
    };
    for bucket in welcome.storage.iter().chain(&welcome.second) {
        let address = format!("{}/{prefix}/", bucket.bucket.trim_end_matches('/'));
        for (at, _) in address.match_indices('/') {
            let directory = &address[at + 1..];
            let is_key = directory
                .split_terminator('/')
                .all(|name| !matches!(name, "" | "." | "..") && !name.contains(':'));
            if is_key
                && !directory.is_empty()
                && filters.keeps(directory)
                && has_marker(place, &format!("{directory}{MARKER_NAME}"), origin).await?
            {
                return Err(holds_objects(place, directory, OTHER_END));
            }
        }
    }
    Ok(())
}
