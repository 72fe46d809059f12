//! Shows what is in the trash, and puts it back where it was.
//!
//! - `trash`: what lies there; `choice`: what of it is meant; `back`: what becomes of that

mod access;
mod back;
mod choice;
mod trash;

use heliofs_proto::text::period;
use heliofs_sdk::internal::Target;
use heliofs_sdk::internal::units::show_time;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Session;
use serde::Serialize;

use self::back::{Plan, Stays};
use self::trash::{Removal, text};
use crate::backup::{State, status_of};
use crate::progress::{Progress, Unit};
use crate::volume::serialize;

pub use self::choice::Choice;

/// Removals that are further apart get a note.
const ONE_REMOVAL_NANOS: i64 = 1_000_000_000;

/// One removal in the trash. Names that are not UTF-8 are converted lossily.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct TrashEntry {
    /// The hour of the removal in UTC, such as `2026-11-22-07`.
    pub hour: String,
    /// The name that was removed.
    pub name: String,
    /// The inode number of the directory that it was removed from.
    pub parent: u64,
    /// Its inode number.
    pub inode: u64,
    /// Whether it is a directory.
    pub directory: bool,
    /// Its former path from the volume's root. `None` means that its directory no longer exists.
    pub path: Option<String>,
    /// When it was removed, in nanoseconds since 1970. It is unknown while a mount has the file's
    /// write delegation.
    #[serde(serialize_with = "serialize::optional_time")]
    pub removed: Option<i64>,
    /// The `HOUR/NAME` by which [`Choice::parse`] selects exactly this removal.
    pub removal: String,
}

impl TrashEntry {
    fn new(removal: &Removal, path: Option<String>) -> Self {
        Self {
            hour: text(&removal.hour),
            name: text(&removal.name),
            parent: removal.parent,
            inode: removal.ino,
            directory: removal.is_directory(),
            path,
            removed: removal.time,
            removal: removal.id(),
        }
    }
}

/// How much was removed in one hour.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct TrashHour {
    /// The hour in UTC, such as `2026-11-22-07`.
    pub hour: String,
    /// The number of removals.
    pub removed: u64,
}

/// What [`restore`] would do with one removal.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Previewed {
    /// The removal.
    #[serde(flatten)]
    pub entry: TrashEntry,
    /// Why it would stay in the trash. `None` means that it would be restored.
    pub stays: Option<String>,
}

/// What [`restore`] did.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Restored {
    /// The number of removals that were undone.
    pub restored: u64,
    /// The selected removals that are still in the trash.
    pub left: Vec<Left>,
}

/// A removal that [`restore`] left in the trash.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Left {
    /// See [`TrashEntry::hour`].
    pub hour: String,
    /// The name that was removed.
    pub name: String,
    /// Why it was left.
    pub why: String,
    /// See [`TrashEntry::removal`].
    #[serde(skip)]
    pub removal: String,
    /// Whether restoring it failed. Otherwise it was left on purpose, like a stale lock file.
    #[serde(skip)]
    pub failed: bool,
}

/// Counts the removals of each hour, oldest first.
///
/// # Errors
///
/// Fails if the cluster cannot be reached.
pub async fn hours(target: &Target) -> Result<Vec<TrashHour>> {
    let session = target.session(true).await?;
    let removals = trash::read(&session).await;
    session.detach().await;
    let removals = removals?;
    let hours = removals.chunk_by(|a, b| a.hour == b.hour);
    let hours = hours.map(|hour| TrashHour {
        hour: text(&hour[0].hour),
        removed: hour.len() as u64,
    });
    Ok(hours.collect())
}

/// Lists all removals, oldest first.
///
/// # Errors
///
/// Fails if the cluster cannot be reached.
pub async fn list(target: &Target) -> Result<Vec<TrashEntry>> {
    let session = target.session(true).await?;
    let outcome = read(&session, true).await;
    session.detach().await;
    let (removals, paths) = outcome?;
    let all = removals.iter().zip(paths);
    Ok(all.map(|(it, path)| TrashEntry::new(it, path)).collect())
}

/// Lists what [`restore`] would put back, ordered by path, and then what it would leave. It changes
/// nothing.
///
/// # Errors
///
/// Fails if the cluster cannot be reached, or `choice` names paths or removals and none is found.
pub async fn preview(target: &Target, choice: &Choice) -> Result<Vec<Previewed>> {
    let session = target.session(true).await?;
    let planned = async {
        let (removals, paths) = read(&session, true).await?;
        let plan = plan(target, &session, &removals, &paths, choice).await?;
        Ok::<_, Error>((removals, paths, plan))
    };
    let outcome = planned.await;
    session.detach().await;
    let (removals, paths, plan) = outcome?;
    let mut back: Vec<usize> = plan.steps.iter().map(|step| step.at).collect();
    back.sort_by(|a, b| (&paths[*a], a).cmp(&(&paths[*b], b)));
    let comes = back.iter().map(|at| (*at, None));
    let stays = plan
        .stays
        .iter()
        .map(|(at, why)| (*at, Some(why.why().to_owned())));
    let listed = comes.chain(stays).map(|(at, stays)| Previewed {
        entry: TrashEntry::new(&removals[at], paths[at].clone()),
        stays,
    });
    Ok(listed.collect())
}

/// Moves the selected removals back to where they were. It never replaces an existing name.
///
/// # Errors
///
/// Those of [`preview`]. A removal that cannot be undone is not an error: see [`Left::failed`].
pub async fn restore(
    target: &Target,
    choice: &Choice,
    progress: &dyn Progress,
) -> Result<Restored> {
    let session = target.session(false).await?;
    let outcome = put_back(target, &session, choice, progress).await;
    session.detach().await;
    outcome
}

async fn put_back(
    target: &Target,
    session: &Session,
    choice: &Choice,
    progress: &dyn Progress,
) -> Result<Restored> {
    let (removals, paths) = read(session, choice.names_things()).await?;
    let mut plan = plan(target, session, &removals, &paths, choice).await?;
    for word in choice.unmatched(&removals, &paths) {
        progress.note(&format!("warning: `{word}` selects nothing in the trash"));
    }
    let times = plan.steps.iter().filter_map(|step| removals[step.at].time);
    if let Some((first, last)) = times.clone().min().zip(times.max())
        && last - first > ONE_REMOVAL_NANOS
    {
        progress.note(&format!(
            "note: these were removed between {} and {}, so they may include files that a program \
             had discarded; `--at` restores one moment from the backup",
            show_time(first),
            show_time(last)
        ));
    }
    let bar = progress.stage("restore", plan.steps.len() as u64, Unit::Items);
    let restored = back::carry_out(session, &removals, &mut plan, &*bar).await?;
    let left = plan.stays.iter().map(|(at, why)| Left {
        hour: text(&removals[*at].hour),
        name: text(&removals[*at].name),
        why: why.why().to_owned(),
        removal: removals[*at].id(),
        failed: matches!(why, Stays::Stuck(_)),
    });
    Ok(Restored {
        restored,
        left: left.collect(),
    })
}

/// All removals and their former paths. Paths cost a request for each directory, so they are left
/// as `None` unless `with_paths` is set.
async fn read(session: &Session, with_paths: bool) -> Result<(Vec<Removal>, Vec<Option<String>>)> {
    let removals = trash::read(session).await?;
    let paths = match with_paths {
        true => trash::paths(session, &removals).await?,
        false => vec![None; removals.len()],
    };
    Ok((removals, paths))
}

async fn plan(
    target: &Target,
    session: &Session,
    removals: &[Removal],
    paths: &[Option<String>],
    choice: &Choice,
) -> Result<Plan> {
    let plan = back::plan(session, removals, paths, choice).await?;
    if choice.names_things() && plan.steps.is_empty() && plan.stays.is_empty() {
        let missing =
            Error::new("nothing of that name is in the trash").with_kind(ErrorKind::NotFound);
        return Err(match choice.tree_around(removals, paths) {
            Some(tree) => missing.hint(format_args!(
                "it may be in a tree that was removed as a whole: restore {0}, or copy it from .trash/{0}, as root",
                tree.id()
            )),
            None => missing.hint(elsewhere(target, !removals.is_empty()).await),
        });
    }
    Ok(plan)
}

/// Where else to look for something that is not in the trash.
async fn elsewhere(target: &Target, has_removals: bool) -> String {
    let how = "`heliofs backup history` with the same path prints the `restore --at` command";
    let mut hint = match status_of(target).await {
        Ok(backup) if matches!(backup.state, State::Off | State::Removing) => {
            "the volume has no backup either, so look in /.snapshots".to_owned()
        }
        Ok(backup) => {
            let retention = period(backup.retention_seconds);
            format!("the backup keeps deleted files for {retention}: {how}")
        }
        Err(error) => format!("a backup may have it, but its state is unknown ({error}): {how}"),
    };
    if has_removals {
        hint.push_str(". `heliofs restore META-URL HOUR` lists what was removed in an hour");
    }
    hint
}

#[cfg(test)]
mod tests {
    use serde_json::{json, to_value};

    use super::*;

    #[test]
    fn a_previewed_removal_serializes_as_one_flat_object() {
        let mut removal = trash::tests::removal("2026-11-22-07", 1, 12, "doc");
        removal.time = Some(1);
        let entry = TrashEntry::new(&removal, None);
        assert_eq!(
            to_value(Previewed { entry, stays: None }).unwrap(),
            json!({
                "hour": "2026-11-22-07", "name": "doc", "parent": 1, "inode": 12,
                "directory": false, "path": null, "removed": "1970-01-01T00:00:00.000000001Z",
                "removal": "2026-11-22-07/1-12-doc", "stays": null,
            })
        );
    }
}
