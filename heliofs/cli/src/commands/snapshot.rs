//! `heliofs snapshot`: creates, lists and removes read-only copies of directories.

use std::num::NonZeroUsize;
use std::path::Path;

use clap::{Args, Subcommand};
use heliofs_admin::volume::snapshot;
use heliofs_proto::text::plural;

use crate::locate::connect::{Access, Target};
use crate::locate::paths::{Place, in_one_volume, volume, volume_and_part};
use crate::locate::resolve::{Intent, Name};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::{show_size, show_time};
use crate::volume::print_result;

/// What to do with snapshots.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create a read-only copy of a directory at /.snapshots/NAME. It shares the directory's data.
    Create(CreateOptions),
    /// List a volume's snapshots.
    #[command(alias = "list")]
    Ls(ListOptions),
    /// Remove snapshots. They disappear at once, and their space is freed in the background.
    Rm(RemoveOptions),
}

/// Of what, and its name.
#[derive(Args)]
pub(crate) struct CreateOptions {
    #[command(flatten)]
    access: Access,
    /// A directory in a mount, or helio://HOST/VOLUME followed by a directory inside the volume.
    #[arg(required = true, num_args = 1..=2, value_name = "DIR")]
    paths: Vec<String>,
    /// The snapshot's name [default: the current time in UTC, such as 2026-11-22T10-15-00].
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Afterwards, remove all but the newest N snapshots of this directory that were created with
    /// --keep. Other snapshots are never removed.
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
}

/// Of which volume.
#[derive(Args)]
pub(crate) struct ListOptions {
    #[command(flatten)]
    access: Access,
    /// A path in a mount, or helio://HOST/VOLUME.
    #[arg(value_name = "PATH")]
    place: String,
    /// Also count the files and bytes in each snapshot, which takes longer.
    #[arg(long)]
    sizes: bool,
}

/// Which ones.
#[derive(Args)]
pub(crate) struct RemoveOptions {
    #[command(flatten)]
    access: Access,
    /// A path in a mount, or helio://HOST/VOLUME.
    #[arg(value_name = "PATH")]
    place: String,
    /// The names of the snapshots to remove.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    match command {
        Command::Create(options) => create(options, json).await,
        Command::Ls(options) => list(options, json).await,
        Command::Rm(options) => remove(options, json).await,
    }
}

async fn create(options: CreateOptions, json: bool) -> Outcome {
    snapshot::require_root()?;
    let name = options.name.as_deref();
    name.map_or(Ok(()), snapshot::check_name)?;
    let Some((target, mut places)) = in_one_volume(&options.access, &options.paths)? else {
        return Err(Failure::usage("exactly one directory is required"));
    };
    let (Some(place), true) = (places.pop(), places.is_empty()) else {
        return Err(Failure::usage("exactly one directory is required")
            .hint("use --name NAME to name the snapshot"));
    };
    let (directory, bars) = (&place.inside, Bars { json });
    let created = match options.keep {
        Some(keep) => snapshot::rotate(&target, directory, name, keep, &bars).await?,
        None => snapshot::create(&target, directory, name, &bars).await?,
    };
    if json {
        return print_result(&created);
    }
    output::line(format_args!(
        "snapshot {}: {} with {}, sharing their data",
        created.path,
        plural(created.entries, "entry", "entries"),
        show_size(created.bytes)
    ))?;
    for name in &created.removed {
        output::line(format_args!("removed the snapshot {name}"))?;
    }
    Ok(())
}

async fn list(options: ListOptions, json: bool) -> Outcome {
    let target = volume(&options.access, &options.place, Intent::Inspect)?;
    let all = snapshot::list(&target, options.sizes).await?;
    if json {
        return print_result(&all);
    }
    if all.is_empty() {
        return output::line("there are no snapshots");
    }
    let mut table = output::table(["snapshot", "of", "created", "files", "size"]);
    for it in all {
        let (files, size) = match it.files.zip(it.bytes) {
            Some((files, bytes)) => (files.to_string(), show_size(bytes)),
            None => ("-".to_owned(), "-".to_owned()),
        };
        let created: String = show_time(it.created).chars().take(19).collect();
        table.add_row([it.name, it.source, format!("{created}Z"), files, size]);
    }
    output::print_table(&table)
}

async fn remove(options: RemoveOptions, json: bool) -> Outcome {
    snapshot::require_root()?;
    let place = Name::of_path(&options.place)?;
    let (target, part) = volume_and_part(&options.access, place, Intent::Manage)?;
    if let Some(part) = part {
        expect_within(&target, &part, &options.names).await?;
    }
    let removed = snapshot::remove(&target, &options.names).await?;
    if json {
        return print_result(&removed);
    }
    Ok(())
}

/// All tenants share the names of snapshots, so a mount of one `part` must not reach another's.
async fn expect_within(target: &Target, part: &Place, names: &[String]) -> Outcome {
    let top = Path::new("/").join(&part.inside);
    let all = snapshot::list(target, false).await?;
    let mut named = all.iter().filter(|it| names.contains(&it.name));
    let Some(other) = named.find(|it| !Path::new(&it.source).starts_with(&top)) else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "the source of the snapshot `{}` is {}, but the mount of {} shows only {}",
        other.name,
        other.source,
        part.shown,
        top.display()
    ))
    .hint(format!(
        "if you mean that snapshot, write {} instead of the path",
        target.url
    )))
}
