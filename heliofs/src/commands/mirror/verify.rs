//! `heliofs mirror verify`: compares a mirror with its source and prints the differences.

use std::time::Duration;

use clap::Args;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::MirrorState;
use serde_json::json;

use crate::show::failure::{Failure, Outcome};
use crate::show::{output, units};
use crate::target::connect::Access;
use crate::volume::comparison::{Side, Volumes, compare};

/// Which mirror, and of what.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The mirror: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume.
    name: Option<String>,
    /// The source, if it is reached under another address than the mirror's nodes use.
    #[arg(long, value_name = "META-URL")]
    source: Option<String>,
    /// File with the source's cluster token. Else: where the mirror's nodes look for it, the mirror's own.
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    source_token_file: Option<std::path::PathBuf>,
    /// The mirror must come to the position at which the source is compared: gives up after this long.
    #[arg(long, value_parser = units::parse_duration, default_value = "60s", value_name = "TIME")]
    timeout: Duration,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let status = target.cluster.mirror_status(Some(&target.volume)).await?;
    let status = status.into_iter().next().unwrap_or_default();
    let diverged = status.diverged.map(Position::from);
    let mirror = status.mirror;
    let mirror = mirror.ok_or_else(|| Failure::no_mirror(&target.volume))?;
    // It will not come to the source's position any more: what it has is compared with what the source has now.
    let stopped = mirror.state() == MirrorState::Stopped;
    let access = options.access.for_source(options.source_token_file);
    let source = access.connect(options.source.as_ref().unwrap_or(&mirror.source))?;
    let volumes = Volumes {
        source: &source.cluster,
        source_name: &mirror.volume,
        mirror: &target.cluster,
        mirror_name: &target.volume,
    };
    let (mut one, mut other) = match stopped {
        true => (
            Side::open(&source.cluster, &mirror.volume).await?,
            Side::open(&target.cluster, &target.volume).await?,
        ),
        false => volumes.open_both(options.timeout).await?,
    };
    let found = compare(&mut one, &mut other).await?;
    let position = one.position().to_string();
    let at = match one.position() == other.position() {
        true => format!("at position {position}"),
        false => format!(
            "between the source at {position} and the mirror, which stopped at {} ({}): what the source changed since is among them",
            other.position(),
            mirror.reason
        ),
    };
    let first = diverged.map(|first| first.to_string());
    let (index, index_is) = match &first {
        Some(first) => (first.clone(), "diverged"),
        None => (position.clone(), "compared"),
    };
    if json {
        output::print_json(&json!({
            "volume": target.volume,
            "index": index,
            "index_is": index_is,
            "position": position,
            "mirror_position": other.position().to_string(),
            "first_differing_position": first,
            "records": found.records,
            "differ": found.differ,
            "differences": found.told,
        }))?;
    } else {
        for difference in &found.told {
            let text = |key: &str| difference[key].as_str().unwrap_or_default().to_owned();
            output::line(format_args!("{}: {}", text("record"), text("how")))?;
        }
    }
    if found.differ > 0 {
        let first = match first {
            Some(first) => format!(
                "; the digests differ from position {first} on, or from one up to a second before it"
            ),
            None => format!(
                "; no digest has differed so far, so {index} is the position at which they were compared, not the first that differs"
            ),
        };
        return Err(Failure::differs(format!(
            "{} of {} records of {} differ {at}{first}",
            found.differ, found.records, target.volume
        ))
        .hint("`heliofs mirror reload` loads the volume anew"));
    }
    if json {
        return Ok(());
    }
    let noted = first.map_or_else(String::new, |first| {
        format!("; a digest differed at position {first} before")
    });
    output::line(format_args!(
        "{} records of {} are the source's at position {position}{noted}",
        found.records, target.volume
    ))
}
