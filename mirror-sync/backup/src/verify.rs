//! Checks a backup without writing to any bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blockstore::Bucket;
use futures::StreamExt;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{BackupCatalog, BackupManifest, BackupPieces};

use crate::archive::{Archive, PARALLEL, missing};
use crate::catalog::{COPIES, Contents, lost_after};
use crate::error::{Error, Result};
use crate::index::{Name, Point, Window};
use crate::replay::{At, Plan, Reader};
use crate::replica::{Needed, Replica};

/// How often a survey lists again because the leader has merged or expired files meanwhile.
const LISTINGS_MAX: usize = 8;

/// What a sound backup was found to contain.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Verified {
    /// The moments that can be restored.
    pub windows: Vec<Window>,
    /// The number of files.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
    /// The number of data objects that were found. `None` means that the backup is encrypted and
    /// was not replayed, so only its checksums and its completeness were checked.
    pub objects: Option<u64>,
}

/// What reading one file found.
enum Checked {
    Sound,
    /// A sound manifest, with its number of parts.
    Manifest(u32),
    Damaged(String),
    Gone,
}

async fn check(archive: &Archive, name: Name, bytes: u64) -> Result<Checked> {
    let sound = |found: bool| found.then_some(Checked::Sound);
    let read = match name {
        Name::Catalog(..) => {
            let read = archive.read::<BackupCatalog>(name, bytes).await;
            read.map(|it| sound(it.is_some()))
        }
        Name::Checkpoint(_) => {
            let read = archive.read::<BackupManifest>(name, bytes).await;
            read.map(|it| it.map(|manifest| Checked::Manifest(manifest.parts)))
        }
        Name::Part(..) | Name::Log { .. } => {
            let read = archive.read::<BackupPieces>(name, bytes).await;
            read.map(|it| sound(it.is_some()))
        }
    };
    match read {
        Ok(found) => Ok(found.unwrap_or(Checked::Gone)),
        Err(Error::Damaged { problems, .. }) => Ok(Checked::Damaged(problems.concat())),
        Err(error) => Err(error),
    }
}

fn problem(error: Error) -> String {
    match error {
        Error::Damaged { problems, .. } => problems.concat(),
        other => other.to_string(),
    }
}

/// Reads every file. Returns the contents without what is unusable, and what is wrong.
pub(crate) async fn survey(archive: &Archive) -> Result<(Contents, Vec<String>)> {
    let mut checked = BTreeMap::new();
    let mut contents = archive.contents().await?;
    for listing in 1.. {
        let mut new = contents.index.0.clone();
        new.retain(|name, _| !checked.contains_key(name));
        let mut checks = futures::stream::iter(new)
            .map(|(name, bytes)| async move { (name, check(archive, name, bytes).await) })
            .buffer_unordered(PARALLEL)
            .boxed();
        while let Some((name, found)) = checks.next().await {
            checked.insert(name, found?);
        }
        let is_gone = |name| matches!(checked.get(&name), Some(Checked::Gone));
        // A listing that overlaps a merge can miss both the new file and the old ones.
        let has_hole = listing == 1 && !structure(&contents).is_empty();
        if !(has_hole || contents.index.names().any(is_gone)) || listing == LISTINGS_MAX {
            break;
        }
        contents = archive.contents().await?;
    }
    let (listed, mut problems) = (contents.index.clone(), structure(&contents));
    let orphans: BTreeSet<Name> = listed.orphans().into_iter().collect();
    for name in listed.names().filter(|name| !orphans.contains(name)) {
        let wrong = match (&checked[&name], name) {
            (Checked::Damaged(why), _) => Some(why.clone()),
            (Checked::Gone, _) => Some(problem(missing(name))),
            (Checked::Manifest(parts), Name::Checkpoint(at)) => {
                let mut parts = (0..*parts).map(|part| Name::Part(at.position, part));
                let is_sound = |part: &Name| matches!(checked.get(part), Some(Checked::Sound));
                let Some(unusable) = parts.find(|part| !is_sound(part)) else {
                    continue;
                };
                // A part that was listed is reported by itself.
                (!listed.0.contains_key(&unusable)).then(|| problem(missing(unusable)))
            }
            _ => continue,
        };
        problems.extend(wrong);
        contents.index.0.remove(&name);
    }
    Ok((contents, problems))
}

/// What the names alone show to be missing.
fn structure(contents: &Contents) -> Vec<String> {
    let mut problems = contents.lost();
    let versions: Vec<_> = contents.index.catalogs().collect();
    // While a new version is being written, the previous one still exists.
    if let [only] = versions[..] {
        let copies = COPIES.map(|copy| Name::Catalog(only, copy)).into_iter();
        let gone = copies.filter(|name| !contents.index.0.contains_key(name));
        problems.extend(gone.map(|name| problem(missing(name))));
    }
    if let Some(last) = contents.windows().last().map(|window| window.last)
        && contents
            .newest()
            .is_some_and(|it| it.position > last.position)
        && !problems.contains(&lost_after(last))
    {
        problems.push(lost_after(last));
    }
    problems
}

/// Checks the checksums of all files and that none is missing. Unless the volume is encrypted and
/// `reader` has no key, it then replays every window, compares the digests, and looks for the
/// objects in `buckets`.
///
/// `uploaded` is a position that the leader reported before this call. Without it, the loss of the
/// very last log files cannot be told from an idle volume.
///
/// Errors: `Damaged`, or a failure that says nothing about the backup.
pub async fn verify(
    reader: &Reader,
    buckets: &[Bucket],
    uploaded: Option<Position>,
) -> Result<Verified> {
    verify_sparing(reader, buckets, uploaded, 0).await
}

/// As [`verify`], but fails once the disk has fewer than `spare` free bytes.
pub(crate) async fn verify_sparing(
    reader: &Reader,
    buckets: &[Bucket],
    uploaded: Option<Position>,
    spare: u64,
) -> Result<Verified> {
    let (contents, mut problems) = survey(&reader.archive).await?;
    let reader = Reader {
        contents,
        ..reader.clone()
    };
    let windows = reader.contents.windows();
    let latest = windows.last().map(|window| window.last);
    match latest {
        None if problems.is_empty() => return Err(reader.archive.absent()),
        Some(last) if problems.is_empty() && uploaded > Some(last.position) => {
            problems.push(lost_after(last));
        }
        _ => {}
    }
    if !problems.is_empty() {
        return Err(Error::Damaged { problems, latest });
    }
    let storage = reader.contents.volume().storage.unwrap_or_default();
    let objects = match storage.encryption.is_none() || reader.key.is_some() {
        true => Some(replay_all(&reader, &windows, buckets, spare).await?),
        false => None,
    };
    Ok(Verified {
        files: reader.contents.index.0.len() as u64,
        bytes: reader.contents.index.bytes(),
        windows,
        objects,
    })
}

/// Returns the number of objects that were found.
async fn replay_all(
    reader: &Reader,
    windows: &[Window],
    buckets: &[Bucket],
    spare: u64,
) -> Result<u64> {
    let (mut found, mut latest) = (0, None);
    for window in windows {
        let checked = replay_window(reader, window, buckets, spare).await;
        // A long verification can outlast the retention of what it began with.
        let is_expired = async || {
            let horizon = reader.archive.contents().await?.horizon();
            Ok::<_, Error>(horizon.position > window.first.position)
        };
        found += match checked {
            Err(Error::Damaged { .. }) if is_expired().await? => {
                return Err(Error::local(
                    "a part of the backup expired while it was being verified: try again",
                ));
            }
            Err(Error::Damaged {
                problems,
                latest: within,
            }) => {
                let latest = within.or(latest);
                return Err(Error::Damaged { problems, latest });
            }
            checked => checked?,
        };
        latest = Some(window.last);
    }
    // A recovery would begin with the newest checkpoint, whose records have not been decoded yet.
    if windows.last().is_some_and(|it| it.checkpoints.len() > 1) {
        let (replica, problems) = reader.rewind_sparing(None, &At::Latest, spare).await?;
        tokio::task::spawn_blocking(move || drop(replica)).await?;
        if !problems.is_empty() {
            return Err(Error::Damaged { problems, latest });
        }
    }
    Ok(found)
}

async fn replay_window(
    reader: &Reader,
    window: &Window,
    buckets: &[Bucket],
    spare: u64,
) -> Result<u64> {
    let mut replica = reader.replica(spare)?;
    replica.notes_objects = true;
    for &checkpoint in &window.checkpoints[1..] {
        let manifest = reader.archive.require(Name::Checkpoint(checkpoint), 0);
        let manifest: BackupManifest = manifest.await?;
        let digest = manifest.end.unwrap_or_default().digest;
        replica.expected.insert(checkpoint.position, digest);
    }
    let (replica, ()) = reader.run(Plan::whole(window), replica, ()).await?;
    let replica = Arc::new(replica);
    blocking(&replica, Replica::note_live_objects).await?;
    let (mut found, mut absent) = (0, Vec::new());
    for group in 0..=u8::MAX {
        let mut needed = blocking(&replica, move |it| it.objects(group)).await?;
        needed.retain(|object| object.until > window.first.position.seq);
        found += needed.len() as u64;
        for bucket in buckets {
            if !needed.is_empty() {
                needed = missing_in(bucket, group, needed).await?;
            }
        }
        absent.append(&mut needed);
    }
    tokio::task::spawn_blocking(move || drop(replica)).await?;
    if absent.is_empty() {
        return Ok(found);
    }
    let horizon = reader.archive.contents().await?.horizon();
    report(absent, window, horizon).map(|()| found)
}

/// Those of a directory's objects, in ascending order, that the bucket does not have at full length.
async fn missing_in(bucket: &Bucket, group: u8, mut needed: Vec<Needed>) -> Result<Vec<Needed>> {
    let mut present = vec![false; needed.len()];
    let directory = format!("{group:02x}/");
    let mut listing = bucket.list_pages(&directory);
    while let Some(page) = listing.next().await {
        for (name, length) in page? {
            if let Some(digits) = name.strip_prefix(directory.as_str())
                && let Ok(id) = u64::from_str_radix(digits, 16)
                && let Ok(at) = needed.binary_search_by_key(&id, |it| it.segment.0)
            {
                present[at] |=
                    needed[at].length == length && needed[at].segment.object_name() == name;
            }
        }
    }
    let mut present = present.into_iter();
    needed.retain(|_| present.next() == Some(false));
    Ok(needed)
}

/// Objects that were released while they were being looked for are not damage.
fn report(mut absent: Vec<Needed>, window: &Window, horizon: Point) -> Result {
    let epoch = window.last.position.epoch;
    absent.retain(|it| {
        horizon.position
            < Position {
                epoch,
                seq: it.until,
            }
    });
    let Some(example) = absent.first() else {
        return Ok(());
    };
    let are_live = absent.iter().any(|it| it.until > window.last.position.seq);
    let problem = format!(
        "{} data objects are missing or have the wrong length, such as {}, so the files that {}",
        absent.len(),
        example.segment.object_name(),
        match are_live {
            true => "use them cannot be read at any moment (`heliofs fsck` names them)",
            false => "used them cannot be read at earlier moments",
        }
    );
    Err(Error::Damaged {
        problems: vec![problem],
        latest: Some(window.last),
    })
}

async fn blocking<T: Send + 'static>(
    replica: &Arc<Replica>,
    work: impl FnOnce(&Replica) -> Result<T> + Send + 'static,
) -> Result<T> {
    let replica = Arc::clone(replica);
    tokio::task::spawn_blocking(move || work(&replica)).await?
}
