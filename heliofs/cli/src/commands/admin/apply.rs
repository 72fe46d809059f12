//! `heliofs admin apply` and `export`: all objects except access tokens, as one file.

use std::path::{Path, PathBuf};

use clap::Args;
use heliofs_admin::cluster::apply::{self, ChangeSummary, Document, Environment};
use meta_client::Cluster;
use serde_json::json;

use super::{Place, input};
use crate::locate::buckets;
use crate::locate::passphrase::read_private;
use crate::locate::storage::Keys;
use crate::show::failure::{Outcome, While};
use crate::show::output;
use crate::show::progress::Bars;

/// Which file.
#[derive(Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    place: Place,
    /// YAML or JSON, as `heliofs admin export` writes it, or `-` for standard input. Objects that
    /// the file omits stay as they are.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Show what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// The variables and files of this process.
struct Process;

impl Environment for Process {
    fn variable(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }

    fn secret_file(&self, path: &Path) -> Outcome<String> {
        Ok(read_private(path, "secret key")?.to_string())
    }

    fn check_credentials(&self, access_key: &str, secret_key: &str) -> Outcome {
        Keys::of(access_key, secret_key).find().map(drop)
    }

    fn bucket_region(&self, bucket: &str, given: &str) -> String {
        buckets::region(bucket, given)
    }
}

impl Apply {
    pub(super) async fn run(self, json: bool) -> Outcome {
        let text = meta_client::text::read(input(&self.file))
            .while_(format_args!("read {}", self.file.display()))
            .map_err(|failure| failure.hint("`heliofs admin export` writes a valid file"))?;
        let document = Document::parse(&self.file, text)?;
        let cluster = self.place.cluster()?;
        let mut done = Vec::new();
        for change in apply::plan(&cluster, &document, &Process).await? {
            let summary = change.summary();
            if !self.dry_run {
                change.apply(&cluster, &Bars { json }).await?;
            }
            match json {
                true => done.push(summary),
                false => output::line(describe(&summary))?,
            }
        }
        match json {
            true => output::print_json(&json!(done)),
            false => Ok(()),
        }
    }
}

fn describe(change: &ChangeSummary) -> String {
    let fields = change.fields.iter().map(|it| match change.action {
        "create" => format!("{} {}", it.field, it.now),
        _ => format!("{} {} → {}", it.field, it.before, it.now),
    });
    let fields = fields.collect::<Vec<_>>().join(", ");
    format!(
        "{} {} {}: {fields}",
        change.action, change.kind, change.name
    )
}

pub(super) async fn export(cluster: &Cluster, json: bool) -> Outcome {
    let export = apply::export(cluster).await?;
    match json {
        true => output::print_json(&json!(export)),
        false => output::line(export.to_yaml()),
    }
}
