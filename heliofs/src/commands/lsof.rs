//! `heliofs lsof`: who has which files open or locked, on all machines.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use futures::StreamExt;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;
use meta_client::Session;
use serde_json::json;

use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::target::connect::{Access, Target};
use crate::target::paths::{Place, places, walk};
use crate::target::saved;
use crate::volume::holders::Holder;

/// Inodes whose paths are asked for at once.
const ASKED: usize = 32;

/// Where to look.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// Paths in mounts, or a META-URL with the volume's name, optionally followed by paths inside
    /// the volume. A directory includes everything below it.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let places = match options.paths.as_slice() {
        [url] if saved::names_volume(url)? => {
            let root = Place {
                shown: String::new(),
                inside: PathBuf::new(),
            };
            vec![(options.access.target(url, None)?, vec![root])]
        }
        paths => places(&options.access, paths)?,
    };
    let mut all = Vec::new();
    for (target, places) in places {
        let session = target.session(true).await?;
        let found = find(&session, &target, &places).await;
        session.detach().await;
        all.extend(found?);
    }
    if json {
        let all = all.iter().map(|(ino, path, holder)| {
            let mut value = holder.as_json();
            value["path"] = json!(path);
            value["inode"] = json!(ino);
            value
        });
        return output::print_json(&all.collect());
    }
    if all.is_empty() {
        return output::line("no files are open there");
    }
    let mut table = output::table(["path", "host", "mounted at", "pid", "session", "use"]);
    for (ino, path, holder) in &all {
        for shown in holder.uses() {
            table.add_row([
                path.clone()
                    .unwrap_or_else(|| format!("(removed, inode {ino})")),
                holder.session.host.clone(),
                holder.place().to_owned(),
                holder.session.pid.to_string(),
                format!("{:016x}", holder.session.session),
                shown,
            ]);
        }
    }
    output::print_table(&table)
}

type Found = (u64, Option<String>, Holder);

/// What is open at and below the places; paths are those inside the volume.
async fn find(session: &Session, target: &Target, places: &[Place]) -> Outcome<Vec<Found>> {
    let mut found: Vec<Found> = Vec::new();
    let mut directories = Vec::new();
    for place in places {
        // Whoever holds back what is done there tells of it first.
        let attr = walk(session, &place.inside)
            .await?
            .ok_or_else(|| Failure::no_file(&place.shown))?;
        let inside = place.inside.to_string_lossy();
        if attr.kind() == FileKind::Directory {
            directories.push(inside.into_owned());
            continue;
        }
        let asked = target
            .cluster
            .list_opens(&target.volume, Some(Ino(attr.ino)));
        let holders = Holder::all(asked.await?);
        found.extend(holders.map(|(ino, holder)| (ino, Some(format!("/{inside}")), holder)));
    }
    if directories.is_empty() {
        return Ok(found);
    }
    let all: Vec<_> = Holder::all(target.cluster.list_opens(&target.volume, None).await?).collect();
    let mut inos: Vec<u64> = all.iter().map(|(ino, _)| *ino).collect();
    inos.dedup();
    let named = futures::stream::iter(inos)
        .map(async |ino| Ok::<_, Failure>((ino, session.path_of(Ino(ino)).await?)));
    let named: Vec<_> = named.buffer_unordered(ASKED).collect().await;
    let paths: BTreeMap<u64, Option<String>> = named.into_iter().collect::<Outcome<_>>()?;
    found.extend(all.into_iter().filter_map(|(ino, holder)| {
        let path = paths.get(&ino).cloned().flatten();
        let below = directories
            .iter()
            .any(|above| is_below(above, path.as_deref()));
        below.then_some((ino, path, holder))
    }));
    Ok(found)
}

/// Whether a path, of a file that may have none, is in a directory of the volume; "" is the root, in which all are.
fn is_below(directory: &str, path: Option<&str>) -> bool {
    if directory.is_empty() {
        return true;
    }
    let rest = path.and_then(|path| path.strip_prefix('/')?.strip_prefix(directory));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_holds_what_is_below_it_and_not_what_begins_alike() {
        assert!(is_below("a/b", Some("/a/b/c")));
        assert!(!is_below("a/b", Some("/a/bc")));
        assert!(!is_below("a", None));
        assert!(is_below("", None));
    }
}
