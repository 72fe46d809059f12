//! Which mounts of heliofs run on this machine: each leaves a note that names its volume, so that `info`, `rmr` and `umount`
//! work on paths.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::show::failure::{Failure, Outcome, While};
use crate::target::control::{self, Question};

/// What a mount says about itself. No secrets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MountNote {
    /// Absolute, without links.
    pub(crate) mount_point: PathBuf,
    /// With the volume's name.
    pub(crate) url: String,
    /// The process that was started. It lives as long as the mount.
    pub(crate) pid: u32,
    /// Where its token is, when it came from a file.
    pub(crate) token_file: Option<PathBuf>,
    /// Where the CA of its cluster is, when it speaks TLS.
    #[serde(default)]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Where it logs.
    pub(crate) log_file: Option<PathBuf>,
    /// Major and minor number of the mounted file system, once it is mounted.
    #[serde(default)]
    pub(crate) device: Option<String>,
    /// For `mount --at`: the time of the last change that it shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) at: Option<String>,
    /// The child that serves it now, if `pid` is a keeper.
    #[serde(default)]
    pub(crate) worker_pid: Option<u32>,
    /// The directory that is mounted, by the path that it had then. `None` is the whole volume.
    #[serde(default)]
    pub(crate) subdir: Option<PathBuf>,
    /// Where the note was found, if it is another user's.
    #[serde(skip)]
    pub(crate) found_in: Option<PathBuf>,
}

/// The extension of the note of a `--subdir` mount. Earlier releases must not find it: they would take
/// a path in the mount for one from the volume's root, and `rmr` would remove the wrong tree.
const OF_SUBDIR: &str = "subdir";

/// Removes the note when the mount is over.
pub(crate) struct Noted(PathBuf);

impl Drop for Noted {
    fn drop(&mut self) {
        // A note without a process is ignored by readers, so that a failure here costs nothing.
        if let Err(error) = fs::remove_file(&self.0) {
            tracing::debug!(path = %self.0.display(), %error, "cannot remove the mount's state file");
        }
    }
}

fn directory() -> PathBuf {
    if nix::unistd::geteuid().is_root() {
        return PathBuf::from("/run/heliofs");
    }
    match std::env::var_os("XDG_RUNTIME_DIR") {
        Some(runtime) => Path::new(&runtime).join("heliofs"),
        None => std::env::temp_dir().join(format!("heliofs-{}", nix::unistd::geteuid())),
    }
}

impl MountNote {
    /// Leaves the note.
    pub(crate) fn leave(&self) -> Outcome<Noted> {
        // Of an earlier process of this number.
        for left in [self.end(), self.flush_marker(), self.socket()] {
            fs::remove_file(left).ok();
        }
        self.renew()
    }

    /// Leaves the note of a mount that has a new worker.
    pub(crate) fn renew(&self) -> Outcome<Noted> {
        let directory = directory();
        fs::create_dir_all(&directory).while_(format_args!("create {}", directory.display()))?;
        // One process may serve one mount only, so that the process id names the note.
        let extension = self.subdir.as_ref().map_or("json", |_| OF_SUBDIR);
        let path = directory.join(format!("{}.{extension}", self.pid));
        let part = directory.join(format!(".{}.part", self.pid));
        let text = serde_json::to_vec(self).while_("encode the mount's state file")?;
        fs::write(&part, text).while_(format_args!("write {}", part.display()))?;
        fs::rename(&part, &path).while_(format_args!("write {}", path.display()))?;
        Ok(Noted(path))
    }

    /// If this file exists when the mount ends, the mount stores everything first, however long that takes.
    pub(crate) fn flush_marker(&self) -> PathBuf {
        directory().join(format!("{}.flush", self.pid))
    }

    /// Where the process takes questions, see [`crate::target::control`].
    pub(crate) fn socket(&self) -> PathBuf {
        let directory = self.found_in.clone().unwrap_or_else(directory);
        directory.join(format!("{}.sock", self.pid))
    }

    /// Where the process says why it ended, if it did not end well.
    fn end(&self) -> PathBuf {
        directory().join(format!("{}.end", self.pid))
    }

    /// For whoever waits for the process to end.
    pub(crate) fn leave_end(&self, failure: &Failure) {
        let path = self.end();
        if let Err(error) = fs::write(&path, failure.to_json().to_string()) {
            tracing::warn!(path = %path.display(), %error, "cannot record the mount's exit status");
        }
    }

    /// Why the process has ended, if it did not end well.
    pub(crate) fn take_end(&self) -> Option<Failure> {
        let text = fs::read(self.end()).ok()?;
        fs::remove_file(self.end()).ok();
        Failure::from_json(&serde_json::from_slice(&text).ok()?)
    }

    /// Whether this is what is mounted at `directory`. Asks the mount nothing: it may not answer.
    pub(crate) fn is_there(&self, directory: &Path) -> bool {
        let there = || fuse_client::device_at(directory);
        self.mount_point == directory && (self.device.is_none() || self.device == there())
    }

    /// Whether what lies at `path`, which seems to be in this mount, is in its file system: something else may be mounted there by
    /// now. `true` if that can't be told, since nobody answers.
    fn holds(&self, path: &Path) -> bool {
        let Some(device) = &self.device else {
            return true;
        };
        let above = match path == self.mount_point {
            true => path,
            false => path.parent().unwrap_or(path),
        };
        fs::metadata(above).map_or(true, |found| {
            let (major, minor) = (
                nix::sys::stat::major(found.dev()),
                nix::sys::stat::minor(found.dev()),
            );
            *device == format!("{major}:{minor}")
        })
    }

    /// Whether the process still runs. One that has ended and that its parent has not looked at yet does not.
    pub(crate) fn alive(&self) -> bool {
        // Source: proc_pid_stat(5); the state follows the name, which is in parentheses and may hold some itself.
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        let state = stat
            .rsplit(") ")
            .next()
            .and_then(|rest| rest.chars().next());
        !matches!(state, None | Some('Z' | 'X'))
    }
}

fn is_note(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "json" || extension == OF_SUBDIR)
}

/// For root, the notes of other users' running mounts in the usual places. Anybody can write such
/// a note, so nothing but the mount's socket may be used.
pub(crate) fn of_other_users() -> Vec<MountNote> {
    if !nix::unistd::geteuid().is_root() {
        return Vec::new();
    }
    let list = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let runtime = list("/run/user".as_ref()).map(|entry| entry.path().join("heliofs"));
    let is_ours = |entry: &fs::DirEntry| {
        entry
            .file_name()
            .to_str()
            .and_then(|it| it.strip_prefix("heliofs-")?.parse::<u32>().ok())
            .is_some()
    };
    let temporary = list(&std::env::temp_dir())
        .filter(is_ours)
        .map(|entry| entry.path());
    let files = runtime
        .chain(temporary)
        .flat_map(|directory| list(&directory));
    let files = files
        .filter(|entry| entry.file_type().is_ok_and(|it| it.is_file()) && is_note(&entry.path()));
    let read = |entry: fs::DirEntry| {
        let note: MountNote =
            serde_json::from_str(&meta_client::text::read(&entry.path()).ok()?).ok()?;
        let found_in = entry.path().parent().map(Path::to_owned);
        // A user cannot speak for a process of somebody else.
        let owner = fs::metadata(format!("/proc/{}", note.pid)).ok()?.uid();
        (note.alive() && entry.metadata().ok()?.uid() == owner)
            .then_some(MountNote { found_in, ..note })
    };
    files.filter_map(read).collect()
}

/// Notes of mounts whose process runs.
pub(crate) fn all() -> Outcome<Vec<MountNote>> {
    let directory = directory();
    let entries = match fs::read_dir(&directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).while_(format_args!("read {}", directory.display())),
    };
    let mut notes = Vec::new();
    for entry in entries {
        let path = entry
            .while_(format_args!("read {}", directory.display()))?
            .path();
        if !is_note(&path) {
            continue;
        }
        // It may vanish at any time, with its mount.
        let Ok(text) = fs::read(&path) else { continue };
        match serde_json::from_slice::<MountNote>(&text) {
            Ok(note) if note.alive() => notes.push(note),
            // It was killed, and has left both.
            Ok(note) => {
                fs::remove_file(note.socket()).ok();
                fs::remove_file(&path).ok();
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "not a mount's state file")
            }
        }
    }
    Ok(notes)
}

/// The mount that `path` is in, and the path from the root of its volume ("" is the root). Links in all but the last component are followed.
pub(crate) fn containing(path: &Path) -> Outcome<(MountNote, PathBuf)> {
    const HINT: &str = "name the volume instead: helio://HOST/VOLUME PATH";
    let (note, inside) = find(path, HINT)?;
    if note.subdir.is_none() {
        return Ok((note, inside));
    }
    // The directory may have been renamed, and another one may have its old path.
    let answer =
        control::ask(&note, Question::Root).while_("ask the mount which directory it shows")?;
    let root = answer.root.ok_or_else(|| {
        Failure::new(format!(
            "cannot find the directory that is mounted at {}",
            note.mount_point.display()
        ))
        .hint(HINT)
    })?;
    let inside = Path::new(root.trim_start_matches('/'))
        .join(inside)
        .components()
        .collect();
    Ok((note, inside))
}

/// The mount that `path` is in, for commands that are about a mount and not its volume.
pub(crate) fn named(path: &Path) -> Outcome<MountNote> {
    Ok(find(
        path,
        "name a mount point: `findmnt -t fuse.heliofs` lists them",
    )?
    .0)
}

fn find(path: &Path, hint: &str) -> Outcome<(MountNote, PathBuf)> {
    let absolute = resolve(path).while_(format_args!("find {}", path.display()))?;
    let best = all()?
        .into_iter()
        .filter_map(|note| {
            let inside = absolute.strip_prefix(&note.mount_point).ok()?.to_owned();
            note.holds(&absolute).then_some((note, inside))
        })
        // Mounts may lie in mounts: the innermost one holds the path.
        .min_by_key(|(_, inside)| inside.components().count());
    best.ok_or_else(|| {
        Failure::new(format!(
            "{} is not in a mount of heliofs on this machine",
            path.display()
        ))
        .hint(hint)
    })
}

/// Absolute, with the links of the parent resolved and those of the last component kept.
pub(crate) fn resolve(path: &Path) -> io::Result<PathBuf> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            let parent = if parent.as_os_str().is_empty() {
                Path::new(".")
            } else {
                parent
            };
            Ok(fs::canonicalize(parent)?.join(name))
        }
        _ => fs::canonicalize(path),
    }
}
