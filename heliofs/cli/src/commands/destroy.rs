//! `heliofs destroy`: permanently removes a volume and its objects, after a confirmation.

use std::io::{BufRead, IsTerminal};
use std::path::PathBuf;

use clap::Args;
use heliofs_admin::volume::Lazy;
use heliofs_admin::volume::destroy::{self, DestroyOptions, Destroyed, VolumeKind};
use heliofs_proto::text::plural;
use meta_client::MetaUrl;

use crate::locate::connect::Access;
use crate::locate::resolve::require_whole;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};
use crate::volume::{other_cluster, print_result};

/// Which volume, and how sure.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume's name.
    name: Option<String>,
    /// File with the cluster token of the region that this volume mirrors [default:
    /// HELIOFS_MIRROR_TOKEN_FILE, the mirror-token file in the configuration directory, or this
    /// cluster's token].
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Destroy the volume even if it is mounted or mirrored (those mounts and mirrors lose it), or
    /// if its bucket or another region is unreachable. Objects that may be needed elsewhere are
    /// kept.
    #[arg(long)]
    force: bool,
    /// For a volume restored from a dump or a backup: confirm that its former cluster will never serve it again.
    #[arg(long)]
    i_know_the_source_is_dead: bool,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    require_whole(&options.url)?;
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let (access, url) = (options.access.clone(), options.url.clone());
    let wanted = DestroyOptions {
        force: options.force,
        source_is_dead: options.i_know_the_source_is_dead,
        other_regions: Some(other_cluster(access.for_source(options.source_token_file))),
        first_meta_store: Some(Lazy::with(move || Ok(access.connect(&url)?.cluster))),
    };
    let plan = destroy::plan(&target, &wanted).await?;
    if !options.yes {
        let volume = plan.volume();
        let effect = format!(
            "This permanently destroys {} and its backup, with {} and {}.",
            volume.name,
            plural(volume.used_inodes, "inode", "inodes"),
            units::show_size(volume.used_bytes)
        );
        confirm("destroying a volume", &effect, &volume.name)?;
    }
    let destroyed = plan.execute().await?;
    if json {
        return print_result(&destroyed);
    }
    output::line(describe(&destroyed, &target.url))
}

fn describe(destroyed: &Destroyed, url: &MetaUrl) -> String {
    let name = &destroyed.destroyed;
    // For nodes that go on mirroring.
    let stays_away = match destroyed.needs_reload {
        true => {
            format!("; it is not mirrored again until `heliofs mirror reload {url}` asks for it")
        }
        false => String::new(),
    };
    match (destroyed.kind, &destroyed.objects_kept) {
        (VolumeKind::Drill, _) => {
            format!("destroyed the drill copy {name}; the bucket was not touched")
        }
        (VolumeKind::SharedBucket, _) => {
            format!("destroyed the mirror {name}; the source and its objects stay{stays_away}")
        }
        (VolumeKind::OwnBucket, Some(why)) => {
            format!("destroyed {name} here; its objects stay: {why}{stays_away}")
        }
        (VolumeKind::OwnBucket, None) => format!(
            "destroyed {name}, deleted {}{stays_away}",
            plural(destroyed.objects_deleted, "object", "objects")
        ),
    }
}

/// Describes the `effect` of an `action`, and asks for the volume's `name`.
pub(crate) fn confirm(action: &str, effect: &str, name: &str) -> Outcome {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(format!("{action} must be confirmed")).hint("use --yes"));
    }
    output::prompt(format_args!(
        "{effect}\nType the volume's name to continue: "
    ));
    let mut typed = String::new();
    std::io::stdin()
        .lock()
        .read_line(&mut typed)
        .while_("read the answer")?;
    if typed.trim() == name {
        return Ok(());
    }
    Err(
        Failure::new("that is not the volume's name; nothing was changed")
            .hint("--yes skips the confirmation"),
    )
}
