//! `heliofs backup list`, `verify` and `history`, which read a backup and need no cluster.

use clap::Args;
use heliofs_admin::backup::history::{self, Change, Event};
use heliofs_admin::backup::time::{show_exact, show_local};
use heliofs_admin::backup::{Origin, ReadOptions, list, verify};
use heliofs_proto::text::plural;
use heliofs_sdk::internal::VolumePath;

use crate::locate::backups::{BucketFlags, is_cluster, origin, read_options};
use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::locate::paths::{in_mount, root_before_paths};
use crate::locate::resolve::{Intent, Name};
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::show_size;
use crate::volume::print_result;

/// How a backup is reached.
#[derive(Args)]
struct Secrets {
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    flags: BucketFlags,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

/// Which backup.
#[derive(Args)]
pub(crate) struct Backup {
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME, or the address of the backup's bucket.
    #[arg(value_name = "META-URL|BUCKET")]
    place: String,
    /// The volume's name, which a bucket needs.
    name: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
}

/// Which path.
#[derive(Args)]
pub(crate) struct HistoryOptions {
    /// A path in a mount, which need not exist any more. Otherwise META-URL /PATH, or BUCKET NAME
    /// /PATH, with a path inside the volume.
    #[arg(required = true, num_args = 1..=3, value_name = "PATH")]
    words: Vec<String>,
    #[command(flatten)]
    secrets: Secrets,
}

impl Secrets {
    fn origin(&self, place: &str, name: Option<&str>) -> Outcome<(Origin, ReadOptions)> {
        origin((place, name), &self.access, &self.flags, &self.passphrase)
    }
}

pub(super) async fn list(backup: Backup, json: bool) -> Outcome {
    let (origin, options) = backup
        .secrets
        .origin(&backup.place, backup.name.as_deref())?;
    let listed = list::list(&origin, &options, &Bars { json }).await?;
    if json {
        return print_result(&listed);
    }
    if listed.obsolete_files > 0 {
        output::note(format_args!(
            "note: obsolete files that the leader has not deleted yet: {}. If they stay and the \
             bucket is not immutable, allow the nodes to delete objects",
            listed.obsolete_files
        ));
    }
    if listed.windows.is_empty() {
        return output::line("nothing can be restored yet");
    }
    let mut table = output::table(["restorable from", "last change", "epoch"]);
    for window in listed.windows {
        // It is rounded up, so that it can be typed.
        let from = window.from + 999_999_999;
        table.add_row([
            show_local(from),
            show_local(window.to.max(from)),
            window.epoch.to_string(),
        ]);
    }
    output::print_table(&table)?;
    if listed.marks.is_empty() {
        return Ok(());
    }
    let mut table = output::table(["mark", "time"]);
    for mark in listed.marks {
        table.add_row([mark.name, show_local(mark.time)]);
    }
    output::line("")?;
    output::print_table(&table)
}

pub(super) async fn verify(backup: Backup, json: bool) -> Outcome {
    let (origin, options) = backup
        .secrets
        .origin(&backup.place, backup.name.as_deref())?;
    let verified = verify::verify(&origin, &options, &Bars { json }).await?;
    if json {
        return print_result(&verified);
    }
    output::line(format_args!(
        "the backup of {} is sound up to {}: {} with {} were replayed, and all {} data objects exist",
        verified.volume,
        show_local(verified.windows.last().map_or(0, |window| window.to)),
        plural(verified.files, "file", "files"),
        show_size(verified.bytes),
        verified.objects
    ))
}

pub(super) async fn history(mut options: HistoryOptions, json: bool) -> Outcome {
    let mut typed = options.words.pop().unwrap_or_default();
    let secrets = &options.secrets;
    let of_cluster = |target| (Origin::Cluster(target), read_options(&secrets.passphrase));
    let (path, (origin, read)) = match &options.words[..] {
        [] => {
            let (target, path) = in_mount(&secrets.access, &typed, Intent::Manage)?;
            (VolumePath::parse(path)?, of_cluster(target))
        }
        [place] if is_cluster(place, None)? => {
            let (path, name) = (VolumePath::parse(&typed)?, Name::of_volume(place)?);
            (path, of_cluster(root_before_paths(&secrets.access, name)?))
        }
        [place, name @ ..] => (
            VolumePath::parse(&typed)?,
            secrets.origin(place, name.first().map(String::as_str))?,
        ),
    };
    let events = history::history(&origin, path.relative(), &read, &Bars { json }).await?;
    if json {
        return print_result(&events);
    }
    if events.is_empty() {
        return output::line(format_args!(
            "{path} was not created, removed or renamed within the backup's retention period"
        ));
    }
    let mut table = output::table(["time", "change", "user", "process", "client"]);
    for event in &events {
        table.add_row(row(event));
    }
    output::print_table(&table)?;
    let Some(last) = events.iter().rfind(|it| it.change != Change::Created) else {
        return Ok(());
    };
    let Some(at) = last.restore_at.map(show_exact) else {
        return output::line("what was there before has expired from the backup");
    };
    // `restore --to` takes one path in a mount, but not a mount point and a path.
    if let [place] = &options.words[..]
        && matches!(Name::of_volume(place)?, Name::Path(_))
    {
        typed = format!("{}{path}", place.trim_end_matches('/'));
        options.words.clear();
    }
    let is_there = events
        .last()
        .is_some_and(|it| matches!(it.change, Change::Created | Change::Replaced));
    // Nothing can be restored into the snapshots.
    let beside = typed.replacen(&format!("/{}/", heliofs_proto::names::SNAPSHOTS), "/", 1);
    let to = match is_there || beside != typed {
        true => format!(
            " --to {}",
            quoted(&format!("{}.restored", beside.trim_end_matches('/')))
        ),
        false => String::new(),
    };
    options
        .words
        .iter_mut()
        .for_each(|word| *word = quoted(word));
    output::line(match origin {
        Origin::Cluster(_) => {
            options.words.push(quoted(&typed));
            format!(
                "get it back: heliofs restore {} --at {at}{to}",
                options.words.join(" ")
            )
        }
        Origin::Bucket { .. } => {
            format!(
                "see it again: heliofs mount --at {at} {} DIRECTORY",
                options.words.join(" ")
            )
        }
    })
}

fn row(event: &Event) -> [String; 5] {
    let change = match event.change {
        Change::Created => "created",
        Change::Renamed => "renamed away",
        Change::Replaced => "replaced",
        _ => "removed",
    };
    let user = event
        .uid
        .map(|uid| match nix::unistd::User::from_uid(uid.into()) {
            Ok(Some(user)) => format!("{uid} ({} here)", user.name),
            _ => uid.to_string(),
        });
    let client = match (&event.host, &event.mount_point) {
        (Some(host), Some(place)) => format!("{host}:{place}"),
        (Some(host), None) => format!("{host} (command)"),
        (None, _) => "-".to_owned(),
    };
    [
        show_local(event.time),
        change.to_owned(),
        user.unwrap_or("the cluster".to_owned()),
        event.pid.map_or("-".to_owned(), |pid| pid.to_string()),
        client,
    ]
}

/// As a shell reads it.
fn quoted(word: &str) -> String {
    match word
        .chars()
        .all(|c| c.is_alphanumeric() || "/._-:,%@+".contains(c))
    {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
