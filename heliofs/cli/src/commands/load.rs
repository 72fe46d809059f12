//! `heliofs load`: creates a volume from the file that `heliofs dump` wrote.

use std::path::{Path, PathBuf};

use clap::Args;
use heliofs_admin::volume::load::{self, Input, LoadMode, LoadOptions};
use heliofs_proto::text::plural;

use crate::locate::buckets::find_keys;
use crate::locate::connect::Access;
use crate::locate::storage::{Encrypting, Keys, credentials};
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::progress::Bars;
use crate::volume::{other_cluster, print_result};

/// Which file, and what volume it becomes.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME: the cluster, and the name that the volume gets.
    #[arg(value_name = "META-URL")]
    url: String,
    /// The dump file, or - for standard input.
    file: PathBuf,
    /// The bucket, if its address changed or the objects were copied to another one [default: the
    /// one in the dump].
    #[arg(long, value_name = "BUCKET")]
    bucket: Option<String>,
    #[command(flatten)]
    keys: Keys,
    #[command(flatten)]
    encrypting: Encrypting,
    /// File with an admin token of the cluster that the dump came from [default: this cluster's token].
    #[arg(long, value_name = "FILE", conflicts_with = "drill")]
    source_token_file: Option<PathBuf>,
    #[command(flatten)]
    takeover: Takeover,
}

/// How the cluster that wrote the volume is treated.
#[derive(Args)]
pub(crate) struct Takeover {
    /// Load a read-only copy for a restore drill. You can mount, check and destroy it; it never
    /// changes the bucket or contacts the original cluster.
    #[arg(long, conflicts_with_all = ["force", "i_know_the_source_is_dead"])]
    pub(crate) drill: bool,
    /// Take the volume over although its cluster is unreachable. That cluster must never serve it again.
    #[arg(long)]
    i_know_the_source_is_dead: bool,
    /// Take the volume over even if the original cluster still responds. The volume must not be
    /// used there again, because the clusters would delete each other's objects.
    #[arg(long)]
    force: bool,
}

impl Takeover {
    pub(crate) fn mode(&self) -> LoadMode {
        if self.drill {
            LoadMode::Drill
        } else if self.force {
            LoadMode::Force
        } else if self.i_know_the_source_is_dead {
            LoadMode::SourceIsDead
        } else {
            LoadMode::Checked
        }
    }
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let sse = options.encrypting.kind()?;
    let target = options.access.target(&options.url, None)?;
    let input = match options.file == Path::new("-") {
        true => Input::Stream {
            name: "-".to_owned(),
            reader: Box::new(std::io::stdin()),
        },
        false => Input::File(options.file.clone()),
    };
    let options = LoadOptions {
        mode: options.takeover.mode(),
        bucket: options.bucket,
        credentials: options.keys.lazy(),
        replace_credentials: options.keys.given(),
        second_credentials: find_keys(&None, &None, "2")?.map(credentials),
        source_cluster: Some(other_cluster(
            options.access.with_file(options.source_token_file),
        )),
    };
    let loaded = load::load_with_sse(&target, input, &options, sse, &Bars { json }).await?;
    if json {
        return print_result(&loaded);
    }
    let inodes = loaded.inodes;
    if loaded.drill {
        return output::line(format_args!(
            "loaded {} as a read-only drill copy with {}. Next:\n  \
             heliofs fsck {url} --level data\n  \
             heliofs mount {url} DIRECTORY\n  \
             heliofs destroy {url}    # leaves the bucket as it is",
            target.volume,
            plural(inodes, "file or directory", "files and directories"),
            url = target.url
        ));
    }
    output::line(format_args!(
        "loaded {} with {}. Next:\n  \
         heliofs fsck {url}     # lists files whose objects were deleted since the dump\n  \
         heliofs gc {url}       # finds objects that were created since",
        target.volume,
        plural(inodes, "file or directory", "files and directories"),
        url = target.url
    ))
}
