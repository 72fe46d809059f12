//! `heliofs backup create`, `status`, `mark` and `rm`, which go through the cluster.

use std::time::Duration;

use clap::Args;
use heliofs_admin::backup::time::show_local;
use heliofs_admin::backup::{self, BackupInfo, State, marks, settings};
use heliofs_proto::text::period;
use meta_client::MetaUrl;
use serde_json::json;

use crate::commands::destroy::confirm;
use crate::locate::backups::BucketFlags;
use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::locate::resolve::require_whole;
use crate::locate::storage::Encrypting;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::{self, show_millis, show_size};
use crate::volume::{print_result, volume_key};

/// Which volume, and its settings.
#[derive(Args)]
pub(crate) struct CreateOptions {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME
    #[arg(value_name = "META-URL")]
    url: String,
    /// How far back the volume can be restored, such as 7d. Deleted and overwritten data stays in
    /// the volume's bucket, or a mirror's replica bucket, for as long [default for a new backup: 1d].
    #[arg(long, value_parser = parse_retention, value_name = "TIME")]
    retention: Option<Duration>,
    /// How often the leader verifies the backup. 0 means never [default for a new backup: 1d].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    verify_every: Option<Duration>,
    /// Store the backup in this bucket, which the metadata nodes must reach. File data stays in the
    /// volume's bucket [default for a new backup: the volume's bucket].
    #[arg(long)]
    bucket: Option<String>,
    #[command(flatten)]
    flags: BucketFlags,
    #[command(flatten)]
    encrypting: Encrypting,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

/// Which cluster or volume.
#[derive(Args)]
pub(crate) struct StatusOptions {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
}

/// Which volume, and the mark's name.
#[derive(Args)]
pub(crate) struct MarkOptions {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME
    #[arg(value_name = "META-URL")]
    url: String,
    /// The mark's name, which begins with a letter [default: `mark-` and the time in UTC].
    name: Option<String>,
}

/// What to remove.
#[derive(Args)]
pub(crate) struct RemoveOptions {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME
    #[arg(value_name = "META-URL")]
    url: String,
    /// Remove only this mark.
    #[arg(long, value_name = "NAME")]
    mark: Option<String>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

/// A bare number would mean seconds, and someone who means days would lose the history.
pub(crate) fn parse_retention(text: &str) -> Result<Duration, String> {
    if text.trim().parse::<u64>().is_ok() {
        return Err(format!("`{text:.80}` needs a unit: write 7d or 12h"));
    }
    let period = units::parse_duration(text)?;
    match period.as_secs() {
        0 => Err("it must be at least 1s; `heliofs backup rm` turns a backup off".to_owned()),
        _ => Ok(period),
    }
}

pub(super) async fn create(options: CreateOptions, json: bool) -> Outcome {
    let flags = &options.flags;
    if options.bucket.is_none() && (flags.storage.is_some() || flags.keys.given()) {
        return Err(
            Failure::usage("a storage type or credentials were given without --bucket")
                .hint("`heliofs config` changes the credentials of the volume's own bucket"),
        );
    }
    require_whole(&options.url)?;
    let target = options.access.target(&options.url, None)?;
    let bucket = options.bucket.map(|it| flags.location(&it, true));
    let wanted = settings::CreateOptions {
        retention: options.retention,
        verify_every: options.verify_every,
        bucket: bucket.transpose()?,
        key: Some(volume_key(&options.passphrase)),
    };
    let info = settings::create_with_sse(&target, &wanted, options.encrypting.kind()?).await?;
    match json {
        true => print_result(&info),
        false => describe(&info),
    }
}

pub(super) async fn status(options: StatusOptions, json: bool) -> Outcome {
    let connected = options.access.connect_for(&options.url, None)?;
    if connected.url.volume.is_some() {
        let info = backup::status_of(&connected.target(None)?).await?;
        return match json {
            true => print_result(&[info]),
            false => describe(&info),
        };
    }
    let (mut all, mut complete) = (backup::status(&connected.cluster).await?, Ok(()));
    for (name, store) in backup::further_stores(&connected.cluster).await? {
        match backup::status(&store).await {
            Ok(more) => all.extend(more),
            Err(error) => {
                complete = Err(error.context(format_args!("ask the meta store `{name}`")))
            }
        }
    }
    match json {
        true => print_result(&all).and(complete),
        false => list(all).and(complete),
    }
}

fn list(all: Vec<BackupInfo>) -> Outcome {
    if all.is_empty() {
        return output::line("there are no volumes with a backup on these nodes");
    }
    let mut table = output::table([
        "volume",
        "state",
        "recovery point",
        "retention",
        "size",
        "retained data",
        "verified",
    ]);
    for info in &all {
        table.add_row(match info.state {
            State::Off => [&info.volume, "off", "-", "-", "-", "-", "-"].map(str::to_owned),
            state => [
                info.volume.clone(),
                state_name(state).to_owned(),
                info.age_seconds.map_or("none".to_owned(), ago),
                period(info.retention_seconds),
                show_size(info.bytes),
                show_size(info.retained_bytes),
                verified(info),
            ],
        });
    }
    output::print_table(&table)?;
    for info in all {
        if let Some(warning) = info.warning() {
            output::line(format_args!("warning: {}: {warning}", info.volume))?;
        }
    }
    Ok(())
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Starting => "starting",
        State::Running => "running",
        State::Failing => "failing",
        State::Removing => "removing",
        State::Mirror => "at the source",
        State::Expiring => "expiring",
        _ => "off",
    }
}

fn ago(seconds: f64) -> String {
    format!("{} ago", show_millis((seconds * 1e3) as u64))
}

fn verified(info: &BackupInfo) -> String {
    let Some(last) = &info.verification else {
        return "not yet".to_owned();
    };
    let result = match (&last.error, last.replayed) {
        (Some(_), _) => "FAILED",
        (None, true) => "sound",
        (None, false) => "checksums sound",
    };
    format!("{result} at {}", show_local(last.time))
}

fn describe(info: &BackupInfo) -> Outcome {
    if info.state == State::Off {
        let volume = &info.volume;
        return output::line(format_args!(
            "{volume} has no backup; `heliofs backup create` turns it on"
        ));
    }
    let recovery_point = info.recovery_point.zip(info.age_seconds);
    let recovery_point =
        recovery_point.map(|(at, age)| format!("{} ({})", show_local(at), ago(age)));
    let oldest = info.windows.first().map(|window| show_local(window.from));
    let schedule = match info.verify_seconds {
        0 => "not scheduled".to_owned(),
        seconds => format!("scheduled every {}", period(seconds)),
    };
    let retained = show_size(info.retained_bytes);
    for (name, value) in [
        ("volume", info.volume.clone()),
        ("state", state_name(info.state).to_owned()),
        ("bucket", info.bucket.clone()),
        (
            "recovery point",
            recovery_point.unwrap_or("none".to_owned()),
        ),
        ("oldest moment", oldest.unwrap_or("none".to_owned())),
        ("retention", period(info.retention_seconds)),
        ("backup size", show_size(info.bytes)),
        (
            "retained data",
            format!("{retained} of deleted or overwritten data"),
        ),
        ("marks", info.marks.len().to_string()),
        ("verified", format!("{} ({schedule})", verified(info))),
    ] {
        output::line(format_args!("{name:<16}{value}"))?;
    }
    if let Some(until) = info.earlier_sets_until {
        output::line(format_args!(
            "the replica bucket keeps earlier moments until {}; `heliofs backup list` shows them",
            show_local(until)
        ))?;
    }
    match info.warning() {
        Some(warning) => output::line(format_args!("warning: {warning}")),
        None => Ok(()),
    }
}

/// What `format` says about the backup of a new volume.
pub(crate) fn describe_new(info: &BackupInfo, url: &MetaUrl) -> String {
    let is = match info.state {
        State::Running => "is backed up there continuously",
        _ => "will be backed up there once the metadata nodes reach the bucket",
    };
    format!(
        "its metadata {is}, and deleted data is kept for {}\n\
         turn that off: heliofs backup rm {url}, or format with --no-backup",
        period(info.retention_seconds)
    )
}

pub(super) async fn mark(options: MarkOptions, json: bool) -> Outcome {
    let target = options.access.target(&options.url, None)?;
    let mark = marks::mark(&target, options.name.as_deref(), &Bars { json }).await?;
    if json {
        return print_result(&mark);
    }
    output::line(format_args!(
        "marked {} as {}; it expires with the backup's retention period",
        show_local(mark.time),
        mark.name
    ))
}

pub(super) async fn remove(options: RemoveOptions, json: bool) -> Outcome {
    require_whole(&options.url)?;
    let target = options.access.target(&options.url, None)?;
    if let Some(name) = options.mark {
        marks::unmark(&target, &name).await?;
        return match json {
            true => output::print_json(&json!({ "removed": name })),
            false => output::line(format_args!("removed the mark {name}")),
        };
    }
    let volume = &target.volume;
    let before = backup::status_of(&target).await?;
    if !options.yes && before.state != State::Off {
        let too = match before.earlier_sets_until {
            Some(_) => ", with the earlier moments that it kept as a mirror",
            None => "",
        };
        let effect =
            format!("This permanently deletes the backup of {volume}{too}. Its files stay.");
        confirm("deleting a backup", &effect, volume)?;
    }
    let info = settings::remove(&target).await?;
    match (json, info.warning(), info.state) {
        (true, ..) => print_result(&info),
        (_, Some(warning), _) => output::line(format_args!("turned the backup off, but {warning}")),
        (_, None, State::Off) => output::line(format_args!("deleted the backup of {volume}")),
        (_, None, _) => output::line("turned the backup off; its files are being deleted"),
    }
}
