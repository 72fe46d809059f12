//! `heliofs restore`: lists what is in the trash and puts it back, or restores from the backup.

use std::path::{Path, PathBuf};

use clap::Args;
use heliofs_admin::backup::{self, ReadOptions};
use heliofs_admin::volume::restore::{self, Choice, Previewed, Restored, TrashHour};
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::text::plural;

use crate::locate::connect::{Access, Target};
use crate::locate::passphrase::PassphraseSource;
use crate::locate::paths::{in_mount, in_mounts, root_before_paths};
use crate::locate::resolve::{Intent, Name};
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::{show_size, show_time};
use crate::volume::{print_result, volume_key};

/// Things named to people that stay in the trash; JSON has all.
const SHOWN: usize = 20;

/// Which volume, what of its trash, and whether to put it back.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME, or a deleted path in a mount.
    #[arg(value_name = "META-URL")]
    url: String,
    /// What to select [default: everything]. /PATH selects what was last deleted at that path in the
    /// volume, and everything below it. An hour as it appears in /.trash, such as 2026-11-22-07
    /// (UTC), or a prefix of one, selects what was deleted then. Paths and hours together select
    /// what matches both. HOUR/NAME selects one removal from the listing.
    #[arg(value_name = "WHAT")]
    what: Vec<String>,
    /// Move the selection back to where it was. An entry stays in the trash if its name is in use
    /// again. Journals and lock files (such as FILE-journal, FILE-wal and FILE-shm) that were
    /// deleted while FILE still existed also stay, unless you name them. FILE-wal comes back with
    /// FILE if that was not written again.
    #[arg(long)]
    put_back: bool,
    /// Instead of using the trash, copy one file or tree from the backup, as it was at this time or
    /// mark. Examples: `14:30`, `yesterday 14:30`, `2026-11-22T13:30:05Z`, `20m ago`.
    #[arg(long, value_name = "TIME|MARK", allow_hyphen_values = true)]
    at: Option<String>,
    /// With --at: restore it under this path instead of its own. Nothing is ever overwritten.
    #[arg(long, requires = "at", value_name = "PATH")]
    to: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

pub(crate) async fn run(mut options: Options, json: bool) -> Outcome {
    if let Some(at) = &options.at {
        return from_backup(&options, at, json).await;
    }
    let (target, choice) = select(&mut options)?;
    if options.put_back {
        let restored = restore::restore(&target, &choice, &Bars { json }).await?;
        return report(&restored, json);
    }
    match (choice.is_all(), json) {
        (true, true) => print_result(&restore::list(&target).await?),
        (true, false) => show_hours(restore::hours(&target).await?),
        (false, true) => print_result(&restore::preview(&target, &choice).await?),
        (false, false) => show(&restore::preview(&target, &choice).await?),
    }
}

/// The volume, and what the arguments select in its trash.
fn select(options: &mut Options) -> Outcome<(Target, Choice)> {
    let (access, word) = (&options.access, options.url.as_str());
    let choice = Choice::parse(&options.what)?;
    let name = Name::of_deleted(word)?;
    let Name::Path(local) = &name else {
        return Ok((access.target(word, None)?, choice));
    };
    // Before HOUR/NAME, a mount point only names the volume. As a path, it would select everything.
    let is_from_root =
        |it: &String| it.starts_with('/') || it.contains('/') && local.is_mount_point();
    if options.what.iter().any(is_from_root) {
        return Ok((root_before_paths(access, name)?, choice));
    }
    let (target, inside) = in_mount(access, word, Intent::Manage)?;
    options.what.push(format!("/{}", inside.display()));
    Ok((target, Choice::parse(&options.what)?))
}

async fn from_backup(options: &Options, at: &str, json: bool) -> Outcome {
    let at = backup::time::parse(at)?;
    let (target, path, to) = match &options.what[..] {
        [] if !options.url.contains("://") => {
            let mut paths = vec![Path::new(&options.url)];
            paths.extend(options.to.as_deref());
            let Some((target, mut places)) = in_mounts(&options.access, &paths)? else {
                return Err(Failure::usage("--to is in another volume")
                    .hint("to copy from one volume to another, use `heliofs mount --at`"));
            };
            let path = places.remove(0).inside;
            (target, path, places.pop().map(|to| to.inside))
        }
        [path] => {
            let name = Name::of_volume(&options.url)?;
            if matches!(name, Name::Path(_)) && options.to.is_some() {
                return Err(
                    Failure::usage("--to could be a path in the mount or in the volume")
                        .hint("write one path in the mount, or META-URL /PATH"),
                );
            }
            let target = root_before_paths(&options.access, name)?;
            (target, PathBuf::from(path), options.to.clone())
        }
        _ => {
            return Err(Failure::usage("--at restores exactly one path")
                .hint("write a path in a mount, or META-URL /PATH"));
        }
    };
    let read = ReadOptions {
        key: Some(volume_key(&options.passphrase)),
        ..ReadOptions::default()
    };
    let bars = Bars { json };
    let (mut stop, cancel) = (Stop::catch()?, read.cancel.clone());
    spawn_boxed(async move {
        stop.wait().await;
        cancel.cancel();
    });
    let done = backup::restore::restore(&target, &path, to.as_deref(), &at, &read, &bars).await?;
    if json {
        return print_result(&done);
    }
    output::line(format_args!(
        "restored {} as it was after the change of {}: {} with {}",
        done.path.display(),
        backup::time::show_local(done.time),
        plural(done.entries, "entry", "entries"),
        show_size(done.bytes)
    ))
}

fn show_hours(hours: Vec<TrashHour>) -> Outcome {
    if hours.is_empty() {
        return output::line("nothing is in the trash");
    }
    let mut table = output::table(["hour (utc)", "removed"]);
    for hour in hours {
        table.add_row([hour.hour, hour.removed.to_string()]);
    }
    output::print_table(&table)?;
    output::line(
        "name an hour, or a path (/PATH), to see what would come back; --put-back restores it",
    )
}

/// Lists what --put-back would restore.
fn show(previewed: &[Previewed]) -> Outcome {
    let back = previewed.iter().filter(|it| it.stays.is_none());
    let back: Vec<_> = back.map(|it| &it.entry).collect();
    if !back.is_empty() {
        let mut table = output::table(["removed (utc)", "path", "removal"]);
        for entry in &back {
            let path = match &entry.path {
                Some(path) => path.clone(),
                None => format!("?/{}", entry.name),
            };
            let slash = if entry.directory { "/" } else { "" };
            // To the second, if its mount doesn't hold that back.
            let time = entry.removed.map(show_time);
            let time = time.as_ref().and_then(|time| time.get(..19));
            let time = time.map_or_else(|| entry.hour.clone(), |time| time.replace('T', " "));
            table.add_row([time, format!("{path}{slash}"), entry.removal.clone()]);
        }
        output::print_table(&table)?;
    }
    let stays = previewed.iter();
    say_what_stays(stays.filter_map(|it| Some((&it.entry.removal, it.stays.as_ref()?))))?;
    output::line(format_args!(
        "{} would come back with --put-back",
        back.len()
    ))
}

/// `stays` yields each removal with the reason why it stays.
fn say_what_stays<'a>(mut stays: impl Iterator<Item = (&'a String, &'a String)>) -> Outcome {
    for (removal, why) in stays.by_ref().take(SHOWN) {
        output::line(output::name(format!("left in the trash: {removal}: {why}")))?;
    }
    match stays.count() {
        0 => Ok(()),
        more => output::line(format_args!("left in the trash: {more} more")),
    }
}

fn report(done: &Restored, json: bool) -> Outcome {
    if json {
        print_result(done)?;
    } else {
        say_what_stays(done.left.iter().map(|it| (&it.removal, &it.why)))?;
        output::line(format_args!(
            "restored {}, left {}",
            done.restored,
            done.left.len()
        ))?;
    }
    match done.left.iter().filter(|it| it.failed).count() {
        0 => Ok(()),
        stuck => Err(
            Failure::new(format!("{stuck} things could not be restored"))
                .hint("as root, move them out of .trash in a mount"),
        ),
    }
}
