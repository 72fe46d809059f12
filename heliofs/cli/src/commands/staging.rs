//! `heliofs staging`: what mounts with `--writeback` have staged in a cache directory, and the rejected data that any mount saved there.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use blockstore::{SegmentStore, StoreOptions};
use clap::{Args, Subcommand};
use fuse_client::write::staging::conflicts;
use fuse_client::write::staging::look::{self, Found};
use heliofs_admin::volume::lookup;
use heliofs_proto::ids::Ino;
use heliofs_proto::text::plural;
use meta_client::Session;
use serde_json::{Value, json};

use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;
use crate::show::units::{show_millis, show_size};

/// Ranges of a record that are shown to people.
const RANGES_SHOWN: usize = 4;

/// What to do with staged data.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// List staged records, and the records that were kept aside because another client changed the
    /// file.
    Ls(ListOptions),
    /// Write a record's data to a local file, at its original offsets.
    Export(ExportOptions),
    /// Remove records that were kept aside.
    Rm(RemoveOptions),
}

/// Which cache directory.
#[derive(Args)]
pub(crate) struct ListOptions {
    #[command(flatten)]
    access: Access,
    /// The mount's first --cache-dir, or one volume's directory in it.
    #[arg(value_name = "CACHE-DIR")]
    directory: PathBuf,
    /// Look up the files' paths in this volume: helio://HOST/VOLUME.
    #[arg(long, value_name = "VOLUME-URL")]
    volume: Option<String>,
}

/// Which record, and where to.
#[derive(Args)]
pub(crate) struct ExportOptions {
    #[command(flatten)]
    access: Access,
    /// The mount's first --cache-dir, or one volume's directory in it.
    #[arg(value_name = "CACHE-DIR")]
    directory: PathBuf,
    /// The record's number, as `staging ls` shows it.
    #[arg(value_name = "RECORD")]
    record: String,
    /// The file to create. Ranges that the record does not cover become holes.
    #[arg(value_name = "FILE")]
    to: PathBuf,
    /// Export all records of the same file that were kept aside, oldest first. A large file has several.
    #[arg(long)]
    all_records: bool,
    /// The volume that the data belongs to: helio://HOST/VOLUME.
    #[arg(long, value_name = "VOLUME-URL")]
    volume: String,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

/// Which records.
#[derive(Args)]
pub(crate) struct RemoveOptions {
    /// The mount's first --cache-dir, or one volume's directory in it.
    #[arg(value_name = "CACHE-DIR")]
    directory: PathBuf,
    /// Numbers of records that were kept aside, as `staging ls` shows them.
    #[arg(required = true, value_name = "RECORD")]
    records: Vec<String>,
    /// Confirm the removal. These records may be the only copy of their data.
    #[arg(long)]
    yes: bool,
}

/// A staging folder and what is in it.
struct Folder {
    /// The volume's folder in the cache directory.
    volume: String,
    in_use: bool,
    records: Vec<Found>,
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    match command {
        Command::Ls(options) => list(options, json).await,
        Command::Export(options) => export(options, json).await,
        Command::Rm(options) => remove(&options, json),
    }
}

/// The staging folders at a path: of all volumes of a cache directory, or of one.
fn folders(directory: &Path) -> Outcome<Vec<Folder>> {
    let doing = || format!("look at {}", directory.display());
    let mut volumes = vec![directory.to_owned()];
    for entry in fs::read_dir(directory).while_(doing())? {
        volumes.push(entry.while_(doing())?.path());
    }
    let mut found = Vec::new();
    for volume in volumes {
        let folder = volume.join("staging");
        if !folder.is_dir() {
            continue;
        }
        found.push(Folder {
            volume: volume
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            in_use: look::is_in_use(&folder).while_(doing())?,
            records: look::list(&folder).while_(doing())?,
        });
    }
    found.sort_by(|one, other| one.volume.cmp(&other.volume));
    Ok(found)
}

/// The record of that number.
fn find<'a>(folders: &'a [Folder], number: &str, directory: &Path) -> Outcome<&'a Found> {
    let known = u64::from_str_radix(number, 16)
        .map_err(|_| Failure::usage(format!("{number} is not a record number")))?;
    let records = folders.iter().flat_map(|folder| &folder.records);
    let mut matching = records.filter(|found| found.number == known);
    match (matching.next(), matching.next()) {
        (Some(found), None) => Ok(found),
        (Some(_), Some(_)) => Err(Failure::usage(format!(
            "several volumes have a record {number}"
        ))
        .hint(format!(
            "give one volume's directory in {}",
            directory.display()
        ))),
        (None, _) => Err(Failure::new(format!(
            "there is no record {number} in {}",
            directory.display()
        ))
        .hint("`heliofs staging ls` shows them; the record may have been uploaded already")),
    }
}

async fn list(options: ListOptions, json: bool) -> Outcome {
    let folders = folders(&options.directory)?;
    let session = match &options.volume {
        Some(url) => Some(options.access.target(url, None)?.session(true).await?),
        None => None,
    };
    let mut rows = Vec::new();
    for folder in &folders {
        for found in &folder.records {
            let path = match &session {
                Some(session) => path_of(session, found).await?,
                None => None,
            };
            rows.push((folder, found, path.or(saved_path(found)?)));
        }
    }
    if let Some(session) = session {
        session.detach().await;
    }
    if json {
        let shown = rows.iter().map(|(folder, found, path)| {
            let mut shown = to_json(found, path.as_deref());
            shown["volume"] = json!(folder.volume);
            shown["in_use"] = json!(folder.in_use);
            shown
        });
        return output::print_json(&Value::Array(shown.collect()));
    }
    let mut table = output::table(["record", "state", "inode", "path", "bytes", "age", "ranges"]);
    for (folder, found, path) in &rows {
        let state = match (found.aside, folder.in_use) {
            (true, _) => "kept aside",
            (false, true) => "being uploaded",
            (false, false) => "waits for a mount",
        };
        let age = SystemTime::now().duration_since(found.since);
        let (inode, bytes, ranges) = match &found.header {
            Ok(header) => (
                header.ino.to_string(),
                show_size(header.ranges.iter().map(|(_, length)| length).sum()),
                show_ranges(&header.ranges),
            ),
            Err(why) => ("-".to_owned(), show_size(found.file_bytes), why.clone()),
        };
        table.add_row([
            format!("{:016x}", found.number),
            state.to_owned(),
            inode,
            path.clone().unwrap_or_else(|| "-".to_owned()),
            bytes,
            show_millis(age.map_or(0, |age| age.as_millis() as u64)),
            ranges,
        ]);
    }
    output::print_table(&table)
}

/// The path of a record's file, if the session's volume has it.
async fn path_of(session: &Session, found: &Found) -> Outcome<Option<String>> {
    match &found.header {
        Ok(header) if header.volume == session.volume_id().0 => {
            Ok(session.path_of(Ino(header.ino)).await?)
        }
        _ => Ok(None),
    }
}

fn saved_path(found: &Found) -> Outcome<Option<String>> {
    conflicts::saved_path(found).while_(format_args!("read the path of {}", found.path.display()))
}

/// A record and the others of its file that were kept aside, oldest first.
fn of_same_file<'a>(folders: &'a [Folder], found: &Found) -> Vec<&'a Found> {
    let records = folders.iter().flat_map(|folder| &folder.records);
    records
        .filter(|other| other.path == found.path || conflicts::is_same_file(found, other))
        .collect()
}

fn to_json(found: &Found, path: Option<&str>) -> Value {
    let age = SystemTime::now().duration_since(found.since);
    let mut shown = json!({
        "record": format!("{:016x}", found.number),
        "file": found.path,
        "kept_aside": found.aside,
        "file_bytes": found.file_bytes,
        "age_seconds": age.map_or(0, |age| age.as_secs()),
        "path": path,
    });
    match &found.header {
        Ok(header) => {
            shown["volume_id"] = json!(header.volume);
            shown["inode"] = json!(header.ino);
            shown["bytes"] = json!(header.ranges.iter().map(|(_, length)| length).sum::<u64>());
            shown["ranges"] = json!(header.ranges);
        }
        Err(why) => shown["damage"] = json!(why),
    }
    shown
}

fn show_ranges(ranges: &[(u64, u64)]) -> String {
    let mut shown: Vec<String> = ranges
        .iter()
        .take(RANGES_SHOWN)
        .map(|(offset, length)| format!("{offset}+{length}"))
        .collect();
    if ranges.len() > RANGES_SHOWN {
        shown.push(format!("and {} more", ranges.len() - RANGES_SHOWN));
    }
    shown.join(" ")
}

async fn export(options: ExportOptions, json: bool) -> Outcome {
    let folders = folders(&options.directory)?;
    let found = find(&folders, &options.record, &options.directory)?;
    let header = found.header.as_ref().map_err(|why| {
        Failure::damaged(format!("record {} cannot be read: {why}", options.record))
    })?;
    let target = options.access.target(&options.volume, None)?;
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    let session = target.session(true).await?;
    let (storage, id) = (session.storage(), session.volume_id());
    let path = session.path_of(Ino(header.ino)).await;
    session.detach().await;
    if header.volume != id.0 {
        return Err(Failure::usage(format!(
            "record {} belongs to the volume with id {}, and {} has id {}",
            options.record, header.volume, target.volume, id.0
        )));
    }
    let store_options = StoreOptions {
        memory_cache_bytes: 0,
        opener: match storage.encryption {
            Some(_) => Some(options.passphrase.required()?),
            None => None,
        },
        ..StoreOptions::default()
    };
    let store = SegmentStore::open(&storage, lookup::prefix(&volume), id, store_options)?;
    let records = match options.all_records {
        true => of_same_file(&folders, found),
        false => vec![found],
    };
    let doing = || format!("write {}", options.to.display());
    // Whoever may read the file in the volume need not be who may read it here.
    let file: File = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&options.to)
        .while_(doing())?;
    let mut ranges = Vec::new();
    for record in records {
        let parts = match look::data(&record.path, &store) {
            Ok(parts) => parts,
            Err(why) => {
                fs::remove_file(&options.to).while_(doing())?;
                let number = record.number;
                return Err(Failure::damaged(format!(
                    "record {number:016x} cannot be read: {why}"
                )));
            }
        };
        for (offset, bytes) in parts {
            file.write_all_at(&bytes, offset).while_(doing())?;
            ranges.push((offset, bytes.len() as u64));
        }
    }
    file.sync_all().while_(doing())?;
    let path = path?.or(saved_path(found)?);
    let bytes: u64 = ranges.iter().map(|(_, length)| length).sum();
    if json {
        let mut shown = to_json(found, path.as_deref());
        shown["bytes"] = json!(bytes);
        shown["ranges"] = json!(ranges);
        return output::print_json(&shown);
    }
    let of = path.unwrap_or_else(|| format!("inode {}", header.ino));
    output::line(format_args!(
        "{} of {of} at {}",
        show_size(bytes),
        show_ranges(&ranges)
    ))
}

fn remove(options: &RemoveOptions, json: bool) -> Outcome {
    let folders = folders(&options.directory)?;
    let mut chosen = Vec::new();
    for number in &options.records {
        let found = find(&folders, number, &options.directory)?;
        if !found.aside {
            return Err(Failure::new(format!(
                "record {number} is staged: fsync has acknowledged it, and it is not uploaded yet"
            ))
            .hint("mount the volume with this cache directory to upload it"));
        }
        chosen.push(found);
    }
    if !options.yes {
        return Err(Failure::usage(
            "this may be the only copy of the data, so the removal must be confirmed",
        )
        .hint("use --yes, after saving the data with `heliofs staging export` if you need it"));
    }
    for found in &chosen {
        fs::remove_file(&found.path).while_(format_args!("remove {}", found.path.display()))?;
        if !of_same_file(&folders, found)
            .iter()
            .any(|other| other.path.exists())
        {
            conflicts::remove_path(found).while_("remove the saved path of a record")?;
        }
    }
    if json {
        let removed = chosen.iter().map(|found| to_json(found, None));
        return output::print_json(&Value::Array(removed.collect()));
    }
    output::line(format_args!(
        "removed {}",
        plural(chosen.len(), "record", "records")
    ))
}
