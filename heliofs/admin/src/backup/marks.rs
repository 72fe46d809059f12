//! Names the present moment, so that it can be restored by that name.

use std::time::Duration;

use heliofs_proto::v1::{self, change_backup_request::Change};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};

use super::state::{BackupInfo, Mark, has_problem, is_on, is_written, no_backup, wait_for};
use super::time::check_mark_name;
use crate::progress::Progress;
use crate::volume::{guard, unstored};

/// Data on a proxy with writeback delays the backup by up to a minute.
const UPLOAD_MAX: Duration = Duration::from_secs(90);

/// Flushes the files that were closed on any mount, names the moment after that, and returns once
/// it is in the bucket. The mark expires with the retention period. By default it is named after
/// the current time.
///
/// # Errors
///
/// Fails without an admin token or a backup, if the name is invalid or taken, if a mount cannot
/// flush, and if the mark does not reach the bucket.
pub async fn mark(target: &Target, name: Option<&str>, progress: &dyn Progress) -> Result<Mark> {
    let by_time = || chrono::Utc::now().format("mark-%FT%H-%M-%S").to_string();
    let name = name.map_or_else(by_time, str::to_owned);
    check_mark_name(&name)?;
    guard::admin(&target.cluster).await?;
    // A moment before the first checkpoint of an epoch could never be restored.
    let has_begun = |status: &v1::BackupStatus| {
        let is_current = status
            .progress
            .iter()
            .any(|it| it.recovery_point >= it.started);
        is_current || has_problem(status) || status.mirror || !is_written(status) || !is_on(status)
    };
    let status = wait_for(target, UPLOAD_MAX, has_begun).await?;
    if !is_on(&status) {
        return Err(no_backup(target));
    }
    if BackupInfo::from(status)
        .marks
        .iter()
        .any(|it| it.name == name)
    {
        return Err(Error::new(format!("the mark `{name}` exists already"))
            .with_kind(ErrorKind::AlreadyExists)
            .hint("choose another name, or remove it with `heliofs backup rm --mark`"));
    }
    let moment = unstored::Moment::new(target).await?;
    let marked = mark_at(&moment, target, &name, progress).await;
    moment.end().await;
    marked?;
    let is_uploaded =
        |status: &v1::BackupStatus| status.progress.iter().any(|it| it.marks.contains(&name));
    let has_ended = |status: &v1::BackupStatus| is_uploaded(status) || has_problem(status);
    let status = wait_for(target, UPLOAD_MAX, has_ended).await?;
    let (is_uploaded, info) = (is_uploaded(&status), BackupInfo::from(status));
    let mark = info.marks.into_iter().find(|mark| mark.name == name);
    mark.filter(|_| is_uploaded).ok_or_else(|| {
        let why = info
            .problem
            .map_or_else(String::new, |it| format!(": {it}"));
        Error::new(format!("the mark `{name}` is not in the bucket yet{why}"))
            .with_kind(ErrorKind::Unavailable)
            .hint("it can be restored once `heliofs backup list` shows it")
    })
}

async fn mark_at(
    moment: &unstored::Moment,
    target: &Target,
    name: &str,
    progress: &dyn Progress,
) -> Result<()> {
    loop {
        moment.prepare(|what| progress.note(&what)).await?;
        let mark = Change::Mark(v1::Moment {
            name: name.to_owned(),
            nonce: rand::random(),
            ..v1::Moment::default()
        });
        target.cluster.change_backup(&target.volume, mark).await?;
        let has_lasted = moment.has_lasted().await;
        if matches!(has_lasted, Ok(true)) {
            return Ok(());
        }
        unmark(target, name).await?;
        has_lasted?;
    }
}

/// Removes a mark. Its moment can still be restored by its time.
///
/// # Errors
///
/// Fails without an admin token, and if there is no such mark.
pub async fn unmark(target: &Target, name: &str) -> Result<()> {
    let unmark = Change::Unmark(name.to_owned());
    target.cluster.change_backup(&target.volume, unmark).await?;
    Ok(())
}
