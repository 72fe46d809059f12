//! `heliofs restore`: shows what is in the trash, and puts it back where it was.
//!
//! - [`trash`]: what lies there; [`choice`]: what of it is meant; [`back`]: what becomes of that

mod back;
mod choice;
mod trash;

use std::path::{Path, PathBuf};

use clap::Args;
use meta_client::Session;
use serde_json::{Value, json};

use self::back::{Plan, Stays};
use self::choice::Choice;
use self::trash::{Removal, text};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::units::show_time;
use crate::show::{output, progress};
use crate::target::connect::Access;
use crate::target::mounts;

/// Things named to people that stay in the trash; JSON has all.
const SHOWN: usize = 20;

/// Which volume, what of its trash, and whether to put it back.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME; or a removed path in a mount.
    #[arg(value_name = "META-URL")]
    url: String,
    /// What is meant; none: everything. /PATH in the volume: what was there last, and all below it. An hour as /.trash has it,
    /// such as 2026-11-22-07 (UTC), or the beginning of such names: what was removed then. Both: what fits both. HOUR/NAME: one
    /// removal, as the list names it.
    #[arg(value_name = "WHAT")]
    what: Vec<String>,
    /// Moves it back to where it was removed from. Where something else is by now, it stays in the trash; so does what databases
    /// and editors keep beside a file (FILE-journal, FILE-wal, FILE-shm, locks) and removed while that file lived on, unless it is
    /// named itself.
    #[arg(long)]
    put_back: bool,
}

pub(crate) async fn run(mut options: Options, json: bool) -> Outcome {
    if !options.url.contains("://") && options.url.contains('/') {
        let (note, inside) = removed_from_mount(Path::new(&options.url))?;
        options.access = options.access.or_mount(&note);
        options.url = note.url;
        options.what.push(format!("/{}", inside.display()));
    }
    let choice = Choice::parse(&options.what)?;
    let target = options.access.target(&options.url, None)?;
    let session = target.session(!options.put_back).await?;
    let outcome = work(&session, &choice, options.put_back, json).await;
    session.detach().await;
    outcome
}

/// The mount that a path was in which is gone, perhaps with directories above it, and the path inside.
fn removed_from_mount(path: &Path) -> Outcome<(mounts::MountNote, PathBuf)> {
    let path = std::path::absolute(path).while_(format_args!("resolve {}", path.display()))?;
    let mut above = path.ancestors();
    let there = above.find(|above| above.symlink_metadata().is_ok());
    let there = there.unwrap_or(Path::new("/"));
    let (note, inside) = mounts::containing(there)?;
    let gone = path.strip_prefix(there).unwrap_or(Path::new(""));
    Ok((note, inside.join(gone)))
}

async fn work(session: &Session, choice: &Choice, put_back: bool, json: bool) -> Outcome {
    let removals = trash::read(session).await?;
    if choice.is_all() && !put_back && !json {
        return show_hours(&removals);
    }
    let paths = match choice.names_things() || !put_back {
        true => trash::paths(session, &removals).await?,
        false => vec![None; removals.len()],
    };
    if choice.is_all() && !put_back {
        let all = removals.iter().zip(&paths);
        return output::print_json(&all.map(|(it, path)| as_json(it, path)).collect());
    }
    let mut plan = back::plan(session, &removals, &paths, choice).await?;
    if choice.names_things() && plan.steps.is_empty() && plan.stays.is_empty() {
        let missing = Failure::new("nothing of that name is in the trash");
        return Err(match choice.tree_around(&removals, &paths) {
            Some(tree) => missing.hint(format_args!(
                "it may be in a tree that was removed as a whole: restore {0}, or copy it from .trash/{0}, as root",
                tree.id()
            )),
            None => missing.hint("`heliofs restore META-URL HOUR` lists what was removed in an hour"),
        });
    }
    if !put_back {
        return show(&removals, &paths, &plan, json);
    }
    let bar = progress::bar("restore", plan.steps.len() as u64, false, json);
    let restored = back::carry_out(session, &removals, &mut plan, &bar).await;
    bar.finish_and_clear();
    report(&removals, &plan, restored?, json)
}

fn as_json(removal: &Removal, path: &Option<String>) -> Value {
    json!({
        "hour": text(&removal.hour),
        "name": text(&removal.name),
        "parent": removal.parent,
        "inode": removal.ino,
        "directory": removal.is_directory(),
        "path": path,
        "removed": removal.time.map(show_time),
        "removal": removal.id(),
    })
}

fn show_hours(removals: &[Removal]) -> Outcome {
    if removals.is_empty() {
        return output::line("nothing is in the trash");
    }
    let mut table = output::table(["hour (utc)", "removed"]);
    for hour in removals.chunk_by(|a, b| a.hour == b.hour) {
        table.add_row([text(&hour[0].hour), hour.len().to_string()]);
    }
    output::print_table(&table)?;
    output::line(
        "name an hour, or a path (/PATH), to see what would come back; --put-back restores it",
    )
}

/// Lists what --put-back would restore.
fn show(removals: &[Removal], paths: &[Option<String>], plan: &Plan, json: bool) -> Outcome {
    let mut back: Vec<usize> = plan.steps.iter().map(|step| step.at).collect();
    back.sort_by(|a, b| (&paths[*a], a).cmp(&(&paths[*b], b)));
    if json {
        let comes = back.iter().map(|at| (*at, None));
        let stays = plan.stays.iter().map(|(at, why)| (*at, Some(why.why())));
        let listed = comes.chain(stays).map(|(at, why)| {
            let mut listed = as_json(&removals[at], &paths[at]);
            listed["stays"] = json!(why);
            listed
        });
        return output::print_json(&listed.collect());
    }
    if !back.is_empty() {
        let mut table = output::table(["removed (utc)", "path", "removal"]);
        for at in &back {
            let removal = &removals[*at];
            let path = match &paths[*at] {
                Some(path) => path.clone(),
                None => format!("?/{}", text(&removal.name)),
            };
            let slash = if removal.is_directory() { "/" } else { "" };
            // To the second, if its mount doesn't hold that back.
            let time = removal.time.map(show_time);
            let time = time.as_ref().and_then(|time| time.get(..19));
            let time = time.map_or_else(|| text(&removal.hour), |time| time.replace('T', " "));
            table.add_row([time, format!("{path}{slash}"), removal.id()]);
        }
        output::print_table(&table)?;
    }
    say_what_stays(removals, plan)?;
    output::line(format_args!(
        "{} would come back with --put-back",
        back.len()
    ))
}

fn say_what_stays(removals: &[Removal], plan: &Plan) -> Outcome {
    for (at, why) in plan.stays.iter().take(SHOWN) {
        output::line(format_args!(
            "left in the trash: {}: {}",
            removals[*at].id(),
            why.why()
        ))?;
    }
    match plan.stays.len().saturating_sub(SHOWN) {
        0 => Ok(()),
        more => output::line(format_args!("left in the trash: {more} more")),
    }
}

fn report(removals: &[Removal], plan: &Plan, restored: u64, json: bool) -> Outcome {
    if json {
        let left = plan.stays.iter().map(|(at, why)| {
            let it = &removals[*at];
            json!({ "hour": text(&it.hour), "name": text(&it.name), "why": why.why() })
        });
        let left: Vec<Value> = left.collect();
        output::print_json(&json!({ "restored": restored, "left": left }))?;
    } else {
        say_what_stays(removals, plan)?;
        output::line(format_args!(
            "restored {restored}, left {}",
            plan.stays.len()
        ))?;
    }
    let stuck = plan.stays.iter();
    let stuck = stuck.filter(|(_, why)| matches!(why, Stays::Stuck(_)));
    match stuck.count() {
        0 => Ok(()),
        stuck => Err(
            Failure::new(format!("{stuck} things could not be restored"))
                .hint("move them by hand, as root, from .trash in a mount"),
        ),
    }
}
