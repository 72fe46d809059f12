//! `heliofs changelog`: prints a volume's history, from any replica, and who made it.

mod mounts;
mod outcome;
mod readers;

use clap::Args;
use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1;
use meta_client::changelog::ChangelogItem;
use serde_json::{Value, json};

use self::mounts::{Mount, Mounts};
use self::readers::Readers;
use crate::locate::connect::Access;
use crate::service::signals::Stop;
use crate::show::changelog::{as_json, describe, user};
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::units::show_time;

/// Which volume's history, and which part of it.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The cluster's address: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME].
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume's name, unless META-URL includes it.
    name: Option<String>,
    /// The first position to print [default: the oldest in the log].
    #[arg(long, value_name = "EPOCH:SEQ")]
    from: Option<Position>,
    /// Keep running and print new changes as they commit.
    #[arg(short, long)]
    follow: bool,
    /// Exit after this many entries.
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let from = options.from.unwrap_or(Position {
        epoch: Epoch(0),
        seq: 1,
    });
    let after = Position {
        seq: from.seq.saturating_sub(1),
        ..from
    };
    let follower = target.cluster.follow(&target.volume, after, options.follow);
    let mut follower = follower.with_outcomes();
    let mut mounts = Mounts::new(&target);
    let mut readers = options.follow.then(|| Readers::new(&target));
    let mut stop = Stop::catch()?;
    let mut left = options.count.unwrap_or(u64::MAX);
    while left > 0 {
        let item = tokio::select! {
            item = follower.next() => item?,
            _ = stop.wait() => return Ok(()),
        };
        match item {
            None => break,
            Some(ChangelogItem::Entry(entry)) => {
                let mount = async {
                    if let Some(readers) = &mut readers {
                        readers.know_of(&entry).await;
                    }
                    mounts.of(&entry).await
                };
                let mount = tokio::select! {
                    mount = mount => mount,
                    _ = stop.wait() => return Ok(()),
                };
                print(&entry, follower.outcome(), mount, json)?;
                left -= 1;
            }
            // Shown by --follow only on request: silence is the normal state of a volume.
            Some(ChangelogItem::Beat(beat)) if json && options.follow => print_beat(&beat)?,
            Some(ChangelogItem::Beat(_)) => {}
        }
    }
    Ok(())
}

fn print(
    entry: &v1::ChangelogEntry,
    outcome: Option<&v1::CommandOutcome>,
    mount: Option<&Mount>,
    json: bool,
) -> Outcome {
    let result = outcome::fields(outcome);
    if json {
        let mut line = as_json(entry);
        line["host"] = json!(mount.map(|mount| &mount.host));
        line["mount_point"] = json!(mount.and_then(Mount::mount_point));
        for (key, value) in result {
            line[key] = value;
        }
        return output::line(line);
    }
    let position = Position::from(entry.position.unwrap_or_default());
    let command = entry.command.clone().unwrap_or_default();
    let (name, fields) = command.op.as_ref().map_or(("none", json!({})), describe);
    let fields = match &fields {
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect::<Vec<_>>()
            .join(" "),
        other => other.to_string(),
    };
    let user = user(&command).map_or(String::new(), |user| format!(" user={user}"));
    let mount = mount.map_or(String::new(), |mount| format!(" mount={mount}"));
    let result = result.iter().filter(|(_, value)| *value != outcome::OK);
    let result: String = result
        .map(|(key, value)| format!(" {key}={value}"))
        .collect();
    output::line(format_args!(
        "{position}\t{}\t{:016x}\t{name} {fields}{user}{mount}{result}",
        show_time(entry.time),
        command.session
    ))
}

fn print_beat(beat: &v1::ChangelogBeat) -> Outcome {
    let position = Position::from(beat.position.unwrap_or_default());
    output::line(json!({
        "beat": position.to_string(),
        "time": show_time(beat.time),
        "digest": hex::encode(&beat.digest),
    }))
}
