//! `heliofs summary`: what is below a directory, and where most of it lies.

use clap::Args;
use heliofs_admin::volume::summary::{Node, SummaryOptions, Usage, summarize};

use crate::locate::connect::Access;
use crate::locate::paths::places;
use crate::locate::resolve::Intent;
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::units::show_size;
use crate::volume::print_result;

/// Which directory, and how much of it.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// Paths in mounts, or a META-URL with the volume's name followed by paths inside the volume.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// The number of levels to show below PATH, up to 10.
    #[arg(short, long, default_value_t = 2, value_name = "N")]
    depth: u32,
    /// The number of entries to show for each directory, largest first.
    #[arg(short, long, default_value_t = 10, value_name = "N")]
    entries: usize,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let mut detail = SummaryOptions::default();
    (detail.depth, detail.entries) = (options.depth, options.entries);
    detail.validate()?;
    let mut nodes = Vec::new();
    for (target, places) in places(&options.access, &options.paths, Intent::Inspect)? {
        nodes.extend(summarize(&target, &places, &detail).await?);
    }
    if json {
        return print_result(&nodes);
    }
    let mut table = output::table(["path", "size", "stored", "dirs", "files"]);
    for node in &nodes {
        rows(&mut table, node, "");
    }
    output::print_table(&table)
}

fn rows(table: &mut output::Table, node: &Node, indent: &str) {
    let row = |table: &mut output::Table, name: String, sum: &Usage| {
        table.add_row([
            name,
            show_size(sum.size_bytes),
            show_size(sum.stored_bytes),
            sum.directories.to_string(),
            sum.files.to_string(),
        ]);
    };
    let slash = if node.directory && !node.path.ends_with('/') {
        "/"
    } else {
        ""
    };
    row(table, format!("{indent}{}{slash}", node.path), &node.sum);
    let deeper = format!("{indent}  ");
    for child in &node.children {
        rows(table, child, &deeper);
    }
    if let Some(others) = &node.others {
        row(
            table,
            format!("{deeper}({} more)", others.entries),
            &others.sum,
        );
    }
}
