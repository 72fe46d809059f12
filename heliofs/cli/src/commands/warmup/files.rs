//! Finds the files of a warm-up, each with the mount that serves it.

use std::collections::{HashMap, HashSet};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use super::mount::Mount;
use crate::locate::mounts::local::{Links, Local, not_mounted};
use crate::show::failure::{Outcome, While};

const NEEDS_MOUNT: &str = "a cache belongs to a mount, so name files or directories in one";

pub(super) struct Listed {
    pub(super) path: PathBuf,
    pub(super) length: u64,
    pub(super) mount: Arc<Mount>,
}

/// The regular files at and below `paths`, each inode once. Symbolic links and other kinds of file
/// systems below them are skipped.
pub(super) fn list(paths: &[PathBuf]) -> Outcome<Vec<Listed>> {
    let mut open = Vec::new();
    for path in paths {
        let found = std::fs::metadata(path).while_(format!("find {}", path.display()));
        found.map_err(|error| error.hint(NEEDS_MOUNT))?;
        let local = Local::find(path, Links::Open)?.filter(Local::exists);
        let local = local.ok_or_else(|| not_mounted(path).hint(NEEDS_MOUNT))?;
        let mut path = local.top;
        path.extend(&local.present);
        open.push(path);
    }
    let mut mounts: HashMap<u64, Option<Arc<Mount>>> = HashMap::new();
    let (mut files, mut seen) = (Vec::new(), HashSet::new());
    while let Some(path) = open.pop() {
        let doing = || format!("look at {}", path.display());
        let stat = match std::fs::symlink_metadata(&path) {
            // It has been removed since its directory was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            stat => stat.while_(doing())?,
        };
        let mount = match mounts.get(&stat.dev()) {
            Some(known) => known.clone(),
            None => {
                let local = Local::find(&path, Links::Keep)?;
                let mount = local.map(|it| Mount::contact(it.note, stat.dev()));
                let mount = mount.transpose()?.map(Arc::new);
                mounts.insert(stat.dev(), mount.clone());
                mount
            }
        };
        let Some(mount) = mount else { continue };
        if stat.is_dir() {
            for entry in std::fs::read_dir(&path).while_(doing())? {
                open.push(entry.while_(doing())?.path());
            }
        } else if stat.is_file() && seen.insert((stat.dev(), stat.ino())) {
            let length = stat.len();
            files.push(Listed {
                path,
                length,
                mount,
            });
        }
    }
    // Files that were written together share segments, and one download brings several of them.
    files.reverse();
    Ok(files)
}
