//! Tokens: positions that are taken at the source and waited for at the mirror.

use std::time::Duration;

use clap::Args;
use heliofs_admin::mirror::token::{self, Reached, WaitOptions};
use heliofs_proto::ids::Position;
use serde_json::json;

use super::At;
use crate::locate::connect::Access;
use crate::show::failure::{Failure, Outcome};
use crate::show::{output, units};

/// What to wait for.
#[derive(Args)]
pub(crate) struct Wait {
    #[command(flatten)]
    access: Access,
    /// The mirror. Write META-URL VOLUME TOKEN, or helio://HOST[,HOST…]/VOLUME TOKEN.
    #[arg(value_name = "META-URL")]
    first: String,
    /// The volume, or the consistency token if META-URL names the volume.
    #[arg(value_name = "VOLUME")]
    second: String,
    /// The consistency token, as `heliofs mirror token` prints it.
    #[arg(value_name = "TOKEN")]
    third: Option<String>,
    /// Exit with status 1 if the mirror has not reached the token within this time.
    #[arg(long, value_parser = units::parse_duration, default_value = "60s", value_name = "TIME")]
    timeout: Duration,
    /// Also wait until the replica bucket has every object that is referenced at that position.
    #[arg(long)]
    data: bool,
}

fn parse(token: &str) -> Outcome<Position> {
    token.parse().map_err(|error| {
        Failure::usage(error).hint("`heliofs mirror token` at the source prints one")
    })
}

pub(super) async fn print(at: At, json: bool) -> Outcome {
    let target = at.access.target(&at.url, at.name.as_deref())?;
    let taken = token::take(&target).await?;
    match json {
        true => output::print_json(&json!(taken)),
        false => output::line(taken.token),
    }
}

pub(super) async fn wait(options: Wait, json: bool) -> Outcome {
    let (volume, token) = match &options.third {
        Some(third) => (Some(&options.second), third),
        None => (None, &options.second),
    };
    let position = parse(token)?;
    let volume = volume.map(String::as_str);
    let target = options.access.target(&options.first, volume)?;
    let (data, timeout) = (options.data, options.timeout);
    let waited = token::wait(&target, position, WaitOptions { data, timeout }).await?;
    if json {
        return output::print_json(&json!(waited));
    }
    let (what, at) = match waited.reached {
        Reached::Applied(at) => ("applied", at),
        Reached::Complete(at) => ("complete", at),
    };
    output::line(format_args!("{} is {what} up to {at}", target.volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_position() {
        let position = parse("3:17").unwrap();
        assert_eq!((position.epoch.0, position.seq), (3, 17));
        assert_eq!(parse(&position.to_string()).unwrap(), position);
        for bad in ["", "17", "a:1", "1:", ":1", "1:2:3", "-1:2"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
