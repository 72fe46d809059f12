//! `heliofs mirror verify`: compares a mirror with its source and prints the differences.

use std::time::Duration;

use clap::Args;
use heliofs_admin::mirror::verify::{Verification, verify};
use serde_json::json;

use crate::locate::connect::Access;
use crate::show::failure::{Failure, Outcome};
use crate::show::{output, units};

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
    /// The source, if it is reached at another address than the mirror's nodes use.
    #[arg(long, value_name = "META-URL")]
    source: Option<String>,
    /// File with an access token of the source [default: HELIOFS_MIRROR_TOKEN_FILE, the mirror-token
    /// file, or the mirror's own token].
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    source_token_file: Option<std::path::PathBuf>,
    /// How long to wait for the mirror to reach the position at which the source is read.
    #[arg(long, value_parser = units::parse_duration, default_value = "60s", value_name = "TIME")]
    timeout: Duration,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let connect = |recorded: &str| {
        let access = options.access.for_source(options.source_token_file);
        Ok(access
            .connect(options.source.as_deref().unwrap_or(recorded))?
            .cluster)
    };
    let verified = verify(&target, connect, options.timeout).await?;
    if json {
        output::print_json(&json!(verified))?;
    } else {
        for difference in &verified.found.differences {
            output::line(output::name(format!(
                "{}: {}",
                difference.record, difference.how
            )))?;
        }
    }
    if verified.found.differ > 0 {
        return Err(differences(&verified));
    }
    if json {
        return Ok(());
    }
    let noted = verified
        .first_differing_position
        .map_or_else(String::new, |first| {
            format!("; a digest differed earlier, at position {first}")
        });
    output::line(format_args!(
        "{} records of {} match the source at position {}{noted}",
        verified.found.records, verified.volume, verified.position
    ))
}

fn differences(verified: &Verification) -> Failure {
    let position = verified.position;
    let at = match position == verified.mirror_position {
        true => format!("at position {position}"),
        false => format!(
            "between the source at {position} and the mirror, which stopped at {} ({}); this includes the source's later changes",
            verified.mirror_position, verified.stop_reason
        ),
    };
    let first = match verified.first_differing_position {
        Some(first) => {
            format!("the digests differ from position {first} on, or from up to a second before it")
        }
        None => format!(
            "no digest has differed so far, so {position} is the position at which they were compared, not the first that differs"
        ),
    };
    Failure::differs(format!(
        "{} of {} records of {} differ {at}; {first}",
        verified.found.differ, verified.found.records, verified.volume
    ))
    .hint("`heliofs mirror reload` replaces the mirror's metadata with the source's")
}
