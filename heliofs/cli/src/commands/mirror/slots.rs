//! Slots at the source.

use clap::Args;
use heliofs_admin::mirror::slots::{self, Change, SlotStatus};
use meta_client::MetaUrl;
use serde_json::json;

use super::At;
use crate::locate::connect::{Access, Target};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{self, show_millis, show_size};

/// A slot to make.
#[derive(Args)]
pub(crate) struct Create {
    #[command(flatten)]
    named: Named,
    /// The most changelog to retain for the mirror. A mirror that falls further behind reloads the
    /// volume [default: 1G].
    #[arg(long, value_parser = units::parse_size, value_name = "SIZE")]
    log_cap: Option<u64>,
}

/// A slot.
#[derive(Args)]
pub(crate) struct Named {
    #[command(flatten)]
    access: Access,
    /// The source. Write META-URL VOLUME MIRROR, or helio://HOST[,HOST…]/VOLUME MIRROR.
    #[arg(value_name = "META-URL")]
    first: String,
    /// The volume, or the mirror's name if META-URL names the volume.
    #[arg(value_name = "VOLUME")]
    second: String,
    /// The mirror's name, which is also the name of its slot.
    #[arg(value_name = "MIRROR")]
    third: Option<String>,
}

impl Named {
    /// The volume, and the slot's name.
    fn resolve(self) -> Outcome<(Target, String)> {
        let url = self.first;
        let (volume, mirror) = match self.third {
            Some(third) => (Some(self.second), third),
            None => (None, self.second),
        };
        if volume.is_none() && url.parse::<MetaUrl>().is_ok_and(|url| url.volume.is_none()) {
            return Err(
                Failure::usage("both a volume and a mirror must be named").hint(format!(
                    "write META-URL VOLUME MIRROR; `heliofs mirror list {url}` shows them"
                )),
            );
        }
        let target = self.access.target(&url, volume.as_deref())?;
        Ok((target, mirror))
    }
}

pub(super) async fn create(options: Create, json: bool) -> Outcome {
    let (target, mirror) = options.named.resolve()?;
    let slot = slots::create(&target, &mirror, options.log_cap).await?;
    if json {
        return output::print_json(&json!(slot));
    }
    output::line(format_args!(
        "the changelog and segments of {} are retained for {} from position {} on, up to {} of changelog",
        slot.volume,
        slot.mirror,
        slot.oldest,
        show_size(slot.log_cap_bytes)
    ))
}

pub(super) async fn list(at: At, json: bool) -> Outcome {
    let connected = at.access.connect_for(&at.url, at.name.as_deref())?;
    let volume = at.name.or(connected.url.volume);
    let slots = slots::list(&connected.cluster, volume.as_deref()).await?;
    match json {
        true => output::print_json(&json!(slots)),
        false => print(&slots),
    }
}

/// A table of slots.
pub(super) fn print(slots: &[SlotStatus]) -> Outcome {
    if slots.is_empty() {
        return output::line("no mirrors: `heliofs meta --mirror-of` starts one");
    }
    let mut table = output::table([
        "volume", "mirror", "state", "applied", "behind", "log kept", "cap", "heard",
    ]);
    for status in slots {
        let slot = &status.slot;
        table.add_row([
            slot.volume.clone(),
            slot.mirror.clone(),
            slot.state.to_owned(),
            match slot.holds_a_dump() {
                true => "-".to_owned(),
                false => slot.applied.to_string(),
            },
            status.head.seq.saturating_sub(slot.applied.seq).to_string(),
            show_size(status.log_bytes),
            show_size(slot.log_cap_bytes),
            format!("{} ago", show_millis(status.silent_ms)),
        ]);
    }
    output::print_table(&table)
}

pub(super) async fn change(named: Named, change: Change, json: bool) -> Outcome {
    let (target, mirror) = named.resolve()?;
    let changed = slots::change(&target, &mirror, change).await?;
    if json {
        return output::print_json(&json!(changed));
    }
    output::line(format_args!(
        "the slot {mirror} of {} is {}",
        changed.volume, changed.state
    ))
}
