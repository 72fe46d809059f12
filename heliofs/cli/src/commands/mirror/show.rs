//! `heliofs mirror status` and `reload`.

use std::time::Duration;

use clap::Args;
use heliofs_admin::mirror::slots;
use heliofs_admin::mirror::status::{self, Mirror, State};
use meta_client::MetaUrl;
use serde_json::json;

use super::At;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{show_millis, show_size};

/// How often `--watch` looks.
const EVERY: Duration = Duration::from_secs(1);

/// Which, and how long.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: At,
    /// Keep printing the status, once per second.
    #[arg(short, long)]
    watch: bool,
    /// List the volume's objects that the replica bucket lacks.
    #[arg(long, conflicts_with = "watch")]
    missing: bool,
}

/// One line about the own bucket.
fn show_copies(status: &Mirror) -> String {
    let Some(copies) = &status.bucket else {
        return "shared".to_owned();
    };
    let mut parts = Vec::new();
    if copies.walking {
        parts.push("scanning".to_owned());
    }
    let (mut segments, mut bytes) = (copies.pending_segments, copies.pending_bytes);
    if let Some(demand) = &copies.on_demand {
        (segments, bytes) = (demand.wanted_segments, demand.wanted_bytes);
        parts.push(format!(
            "on demand (no disaster recovery), {} held, {} only at the source",
            show_size(demand.held_bytes),
            show_size(copies.pending_bytes)
        ));
    }
    if segments > 0 {
        parts.push(format!(
            "{segments} to copy ({}), {} in progress",
            show_size(bytes),
            status.copies_leased
        ));
    }
    if segments > 0 && status.copy_clients == Some(0) {
        parts.push("nobody copies (run `heliofs mirror worker`)".to_owned());
    }
    if copies.quarantined_segments > 0 {
        parts.push(format!("{} quarantined", copies.quarantined_segments));
    }
    if parts.is_empty() {
        parts.push("complete".to_owned());
    }
    if copies.pulled_bytes > 0 {
        parts.push(format!("{} pulled", show_size(copies.pulled_bytes)));
    }
    if copies.backup_bytes > 0 {
        parts.push(format!(
            "{} copied only for the backup",
            show_size(copies.backup_bytes)
        ));
    }
    parts.join(", ")
}

/// What the bucket lacks, one line each.
async fn missing(at: At, json: bool) -> Outcome {
    let target = at
        .access
        .resolve(&at.url)?
        .surviving_target(at.name.as_deref())?;
    let mut all = Vec::new();
    let listed = status::missing(&target, |object| {
        if json {
            all.push(object);
            return Ok(());
        }
        output::line(format_args!(
            "{:016x}  {:>10}  since {}  {}",
            object.segment,
            show_size(object.length),
            object.since,
            object.quarantine.as_deref().unwrap_or("not copied")
        ))
    });
    listed.await?;
    match json {
        true => output::print_json(&json!(all)),
        false => Ok(()),
    }
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    if options.missing {
        return missing(options.at, json).await;
    }
    let connected = options
        .at
        .access
        .connect_for(&options.at.url, options.at.name.as_deref())?;
    let volume = options.at.name.or(connected.url.volume);
    loop {
        let mirrors = status::status(&connected.cluster, volume.as_deref()).await?;
        match (json, options.watch) {
            (true, true) => output::line(json!(mirrors))?,
            (true, false) => output::print_json(&json!(mirrors))?,
            (false, false) if mirrors.is_empty() => {
                let slots = slots::list(&connected.cluster, volume.as_deref()).await?;
                if slots.is_empty() {
                    return output::line(
                        "this cluster mirrors nothing yet, and nobody mirrors it: see `heliofs meta --mirror-of`",
                    );
                }
                output::line("this cluster mirrors nothing; its volumes have these mirrors:")?;
                return super::slots::print(&slots);
            }
            (false, _) => print(&mirrors)?,
        }
        if !options.watch {
            return match mirrors.iter().flat_map(|it| &it.rotten).next() {
                None => Ok(()),
                Some(it) => Err(Failure::damaged(it)
                    .hint("replace the node (`heliofs raft remove`, `add`), or reload the volume with `heliofs mirror reload`")),
            };
        }
        tokio::time::sleep(EVERY).await;
    }
}

/// Where the volume is followed, or written; nothing when it is written here.
fn from(mirror: &Mirror) -> String {
    match mirror.source.parse::<MetaUrl>() {
        Ok(url) if url.volume.is_none() => format!("{}/{}", mirror.source, mirror.source_volume),
        _ => mirror.source.clone(),
    }
}

fn print(mirrors: &[Mirror]) -> Outcome {
    let (unmirrored, mirrors): (Vec<_>, Vec<_>) =
        mirrors.iter().partition(|it| it.state == State::Unmirrored);
    let mut table = output::table([
        "volume", "doing", "applied", "behind", "lag", "complete", "bucket", "heard", "from",
        "detail",
    ]);
    for mirror in &mirrors {
        let (behind, lag) = match (mirror.lag_known, mirror.lag_entries) {
            (true, entries) => (entries.to_string(), show_millis(mirror.lag_ms)),
            (false, 0) => ("unknown".to_owned(), "unknown".to_owned()),
            (false, entries) => (entries.to_string(), "unknown".to_owned()),
        };
        let is_retired = mirror.source_bucket_retired && mirror.detail.is_empty();
        table.add_row([
            mirror.volume.clone(),
            mirror.doing.clone(),
            mirror.applied.to_string(),
            behind,
            lag,
            match mirror.bucket.as_ref().and_then(|it| it.on_demand.as_ref()) {
                Some(_) => "-".to_owned(),
                None => mirror.complete.to_string(),
            },
            show_copies(mirror),
            heard(mirror.contact_ms),
            from(mirror),
            if is_retired {
                "the former source's bucket is retired".to_owned()
            } else if let (Some(error), "") = (&mirror.copy_error, mirror.detail.as_str()) {
                format!("cannot copy: {error}")
            } else {
                mirror.detail.clone()
            },
        ]);
    }
    if !mirrors.is_empty() {
        output::print_table(&table)?;
    }
    for Mirror { volume, detail, .. } in unmirrored {
        match volume.as_str() {
            "" => output::line(detail)?,
            name => output::line(format_args!("{name} is not mirrored: {detail}"))?,
        }
    }
    mirrors
        .iter()
        .flat_map(|it| &it.rotten)
        .try_for_each(output::line)
}

fn heard(contact_ms: Option<u64>) -> String {
    contact_ms.map_or_else(
        || "not yet".to_owned(),
        |ms| format!("{} ago", show_millis(ms)),
    )
}

/// Loads a volume anew.
pub(super) async fn reload(at: At, json: bool) -> Outcome {
    let target = at.access.target(&at.url, at.name.as_deref())?;
    let reloading = status::reload(&target).await?;
    if json {
        return output::print_json(&json!(reloading));
    }
    output::line(format_args!(
        "{} reloads when the source sends a copy, and serves its current metadata until then",
        target.volume
    ))
}
