//! Which mounts of heliofs run on this machine: each leaves a note that names its volume, so that `info`, `rmr` and `umount`
//! work on paths.

pub(crate) mod local;
mod process;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use heliofs_proto::ids::Ino;
use meta_client::url::{MetaUrl, parse_list, show_list};
use nix::sys::statvfs::{FsFlags, statvfs};
use serde::{Deserialize, Serialize};

use self::local::{Links, Local};
use crate::locate::control::{self, Question};
use crate::show::failure::{Failure, Outcome, While};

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
    /// The PID namespace in which `pid` is valid. Earlier releases do not record it.
    #[serde(default)]
    pub(crate) pid_namespace: Option<u64>,
    /// When `pid` started, in clock ticks since boot. Earlier releases do not record it.
    #[serde(default)]
    pub(crate) started: Option<u64>,
    /// The options that its access token requires, such as `nosuid`. Earlier releases do not record them.
    #[serde(default)]
    pub(crate) required_flags: Option<Vec<String>>,
    /// The file that the note was read from. `None` is the note of this process.
    #[serde(skip)]
    pub(crate) found_at: Option<PathBuf>,
    /// Whether root has found the note among those of another user.
    #[serde(skip)]
    pub(crate) is_of_other_user: bool,
}

/// The extension of the note of a `--subdir` mount. Earlier releases must not find it: they would take
/// a path in the mount for one from the volume's root, and `rmr` would remove the wrong tree.
const OF_SUBDIR: &str = "subdir";

/// The device of a mount whose worker has found the connection ended. No file system has it.
pub(crate) const NO_DEVICE: &str = "0:0";

const EXTENSIONS: [&str; 2] = ["json", OF_SUBDIR];

fn flag_names(is_set: [bool; 3]) -> Vec<String> {
    let named = ["nosuid", "nodev", "noexec"].into_iter().zip(is_set);
    named.filter(|it| it.1).map(|it| it.0.to_owned()).collect()
}

/// Removes the note when the mount is over.
pub(crate) struct Noted {
    path: PathBuf,
    /// systemd-tmpfiles does not clean a locked directory.
    _directory: Option<fs::File>,
}

impl Drop for Noted {
    fn drop(&mut self) {
        // A note without a process is ignored by readers, so that a failure here costs nothing.
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove the mount's state file");
        }
    }
}

/// Where a new mount leaves its note.
fn directory() -> PathBuf {
    if nix::unistd::geteuid().is_root() {
        return PathBuf::from("/run/heliofs");
    }
    // `su` and batch systems pass on a directory of another user or host.
    match std::env::var_os("XDG_RUNTIME_DIR").filter(|it| is_own(it.as_ref())) {
        Some(runtime) => Path::new(&runtime).join("heliofs"),
        None => temporary_directory(),
    }
}

fn temporary_directory() -> PathBuf {
    std::env::temp_dir().join(format!("heliofs-{}", nix::unistd::geteuid()))
}

fn is_own(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| it.uid() == nix::unistd::geteuid().as_raw())
}

/// Where the notes of this user are. A mount from cron has another environment than a login.
fn directories() -> BTreeSet<PathBuf> {
    let user = nix::unistd::geteuid();
    let usual = [
        format!("/run/user/{user}/heliofs").into(),
        temporary_directory(),
    ];
    let usual = usual.into_iter().filter(|it| !user.is_root() && is_own(it));
    usual.chain([directory()]).collect()
}

impl MountNote {
    /// Records what the token of `session` requires.
    pub(crate) fn require_flags_of(&mut self, session: &meta_client::Session) {
        let flags = session.welcome().flags.unwrap_or_default();
        self.required_flags = Some(flag_names([flags.no_suid, flags.no_dev, flags.no_exec]));
    }

    /// The options that a remount must keep. For an earlier release, these are all that it has.
    pub(crate) fn flags_to_keep(&self) -> Outcome<Vec<String>> {
        if let Some(required) = &self.required_flags {
            return Ok(required.clone());
        }
        let has = statvfs(&self.mount_point).while_("read the options of the mount")?;
        let each = [FsFlags::ST_NOSUID, FsFlags::ST_NODEV, FsFlags::ST_NOEXEC];
        Ok(flag_names(each.map(|flag| has.flags().contains(flag))))
    }

    /// Leaves the note.
    pub(crate) fn leave(&self) -> Outcome<Noted> {
        self.write(true)
    }

    /// Leaves the note of a mount that has a new worker.
    pub(crate) fn renew(&self) -> Outcome<Noted> {
        self.write(false)
    }

    fn write(&self, is_first: bool) -> Outcome<Noted> {
        let directory = directory();
        fs::create_dir_all(&directory).while_(format_args!("create {}", directory.display()))?;
        let _lock = lock(&directory)?;
        if is_first {
            self.remove_superseded()?;
        }
        let mut stem = self.stem();
        let is_taken = EXTENSIONS
            .iter()
            .filter_map(|it| read(&stem.with_extension(it)))
            .any(|other| {
                other.is_in_other_namespace() || is_first && process::listens(&other.socket())
            });
        if is_taken {
            stem = self.qualified_stem();
        }
        if is_first {
            // Of an earlier process of this number.
            for extension in EXTENSIONS.into_iter().chain(["end", "sock", "flush"]) {
                fs::remove_file(stem.with_extension(extension)).ok();
            }
        }
        let path = stem.with_extension(self.subdir.as_ref().map_or("json", |_| OF_SUBDIR));
        let part = stem.with_extension("part");
        let note = Self {
            pid_namespace: process::namespace(),
            started: process::started(self.pid),
            ..self.clone()
        };
        let text = serde_json::to_vec(&note).while_("encode the mount's state file")?;
        fs::write(&part, text).while_(format_args!("write {}", part.display()))?;
        fs::rename(&part, &path).while_(format_args!("write {}", path.display()))?;
        let opened = fs::File::open(&directory).ok();
        Ok(Noted {
            path,
            _directory: opened.filter(|it| it.try_lock_shared().is_ok()),
        })
    }

    /// Removes the notes of killed mounts whose device number this mount has been given. That
    /// proves their end in any namespace.
    fn remove_superseded(&self) -> Outcome {
        for other in read_all()? {
            // A keeper has no socket between two workers. A note for this very place must still go:
            // if its process id was reused, `umount` would wait for an unrelated process.
            let may_be_recovering = || {
                other.mount_point != self.mount_point
                    && other.is_in_this_namespace()
                    && other.alive()
            };
            if other.device.is_some()
                && other.device == self.device
                && !may_be_recovering()
                && !process::listens(&other.socket())
            {
                other.remove();
            }
        }
        Ok(())
    }

    /// Removes the note and the socket that a killed mount has left. The caller has the lock.
    fn remove(&self) {
        fs::remove_file(self.socket()).ok();
        drop(self.found_at.clone().map(|path| Noted {
            path,
            _directory: None,
        }));
    }

    /// The path of the mount's files without their extensions. The process id names them, which is
    /// what earlier releases expect, unless a mount in another PID namespace had that name first.
    fn stem(&self) -> PathBuf {
        if let Some(path) = &self.found_at {
            return path.with_extension("");
        }
        let qualified = self.qualified_stem();
        if EXTENSIONS
            .iter()
            .any(|it| qualified.with_extension(it).exists())
        {
            return qualified;
        }
        directory().join(self.pid.to_string())
    }

    fn qualified_stem(&self) -> PathBuf {
        directory().join(format!(
            "{}-{}",
            self.pid,
            process::namespace().unwrap_or_default()
        ))
    }

    /// If this file exists when the mount ends, the mount stores everything first, however long that takes.
    pub(crate) fn flush_marker(&self) -> PathBuf {
        self.stem().with_file_name(format!("{}.flush", self.pid))
    }

    /// Where the process takes questions, see [`crate::locate::control`].
    pub(crate) fn socket(&self) -> PathBuf {
        self.stem().with_extension("sock")
    }

    /// Where the process says why it ended, if it did not end well.
    fn end(&self) -> PathBuf {
        self.stem().with_extension("end")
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

    /// Whether a bind mount keeps it, given that it has left its mount point.
    pub(crate) fn is_only_bound(&self) -> bool {
        let is_bound = |device: &String| {
            fuse_client::mount::mount_points_of(device).is_ok_and(|it| !it.is_empty())
        };
        // Another user's note could name any device, and an ended mount's may have been reused.
        !self.is_of_other_user
            && self.device.as_ref().is_some_and(is_bound)
            && match control::ask(self, Question::IsMounted) {
                Ok(answer) => answer.is_mounted != Some(false),
                // Earlier releases do not know the question.
                Err(error) => control::is_no_answer(&error),
            }
    }

    /// Whether it was mounted at `directory`, and has a worker that only flushes.
    pub(crate) fn only_flushes_for(&self, directory: &Path) -> bool {
        self.mount_point == directory && self.device.as_deref() == Some(NO_DEVICE)
    }

    /// The inode of the volume that is mounted. Mounts of earlier releases do not say.
    pub(crate) fn root(&self) -> Outcome<Option<Ino>> {
        match control::ask(self, Question::RootInode) {
            Ok(answer) => Ok(answer.root_inode.map(Ino)),
            Err(error) if control::takes_none(&error) || control::is_no_answer(&error) => Ok(None),
            Err(error) => Err(error).while_("ask the mount which directory it shows"),
        }
    }

    /// Its META-URLs, and that of a cluster to which it has followed the volume since it started.
    pub(crate) fn current_url(&self) -> Outcome<String> {
        let region = match control::ask(self, Question::Region) {
            Ok(answer) => answer.region,
            Err(error) if control::takes_none(&error) || control::is_no_answer(&error) => None,
            // Commands must work while the mount hangs.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => return Err(error).while_("ask the mount which cluster it uses"),
        };
        let Some(region) = region else {
            return Ok(self.url.clone());
        };
        let (mut known, current): (_, MetaUrl) = (parse_list(&self.url)?, region.parse()?);
        let is_current = |url: &&mut MetaUrl| url.peers.iter().any(|it| current.peers.contains(it));
        match known.iter_mut().find(is_current) {
            // The nodes that it was given may be down.
            Some(url) => {
                let mut learned = current.peers;
                learned.retain(|it| !url.peers.contains(it));
                url.peers.append(&mut learned);
            }
            None => known.push(current),
        }
        Ok(show_list(&known))
    }

    /// Whether `pid` is known to mean nothing, or another process, here.
    pub(crate) fn is_in_other_namespace(&self) -> bool {
        self.pid_namespace.is_some() && self.pid_namespace != process::namespace()
    }

    fn is_in_this_namespace(&self) -> bool {
        self.pid_namespace.is_some() && self.pid_namespace == process::namespace()
    }

    /// Whether the process is seen to run. In another PID namespace, only its socket shows that.
    pub(crate) fn alive(&self) -> bool {
        !self.is_in_other_namespace() && process::runs(self.pid)
            || !self.is_in_this_namespace() && process::listens(&self.socket())
    }

    /// Whether `pid` is still the mount's process, and not a later one with its number.
    pub(crate) fn still_has_pid(&self) -> bool {
        match self.started {
            Some(started) => process::started(self.pid) == Some(started),
            None => process::has_argument(self.pid, &self.mount_point),
        }
    }

    /// Whether a mount that does not listen has lost its worker. A crashed worker leaves its socket
    /// behind, but the next mount with the same device number may remove that.
    pub(crate) fn has_lost_worker(&self) -> bool {
        self.worker_pid.is_some_and(|worker| {
            self.socket().exists() || self.is_in_this_namespace() && !process::runs(worker)
        })
    }

    /// A silent socket proves nothing, because a keeper may be replacing a crashed worker.
    fn is_proven_dead(&self) -> bool {
        self.is_in_this_namespace() && !process::runs(self.pid)
    }
}

fn is_note(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| EXTENSIONS.iter().any(|it| extension == *it))
}

/// Keeps others from taking or freeing a note's name, until the result is dropped.
fn lock(directory: &Path) -> Outcome<fs::File> {
    // Any user could lock the directory itself.
    let path = directory.join(".lock");
    let file = fs::File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&path);
    let locked = file.and_then(|file| file.lock().map(|()| file));
    locked.while_(format_args!("lock {}", path.display()))
}

fn read(path: &Path) -> Option<MountNote> {
    // It may vanish at any time, with its mount.
    let text = fs::read(path).ok()?;
    match serde_json::from_slice(&text) {
        Ok(note) => Some(MountNote {
            found_at: Some(path.to_owned()),
            ..note
        }),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "not a mount's state file");
            None
        }
    }
}

fn remove_dead() -> Outcome {
    let _lock = lock(&directory())?;
    read_all()?
        .iter()
        .filter(|it| it.is_proven_dead())
        .for_each(MountNote::remove);
    Ok(())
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
        let note = MountNote {
            found_at: Some(entry.path()),
            is_of_other_user: true,
            ..note
        };
        // A user cannot speak for a process of somebody else.
        let owner = fs::metadata(format!("/proc/{}", note.pid)).ok()?.uid();
        (!note.is_in_other_namespace()
            && process::runs(note.pid)
            && entry.metadata().ok()?.uid() == owner)
            .then_some(note)
    };
    files.filter_map(read).collect()
}

/// Notes of mounts whose process runs, with the newest last.
pub(crate) fn all() -> Outcome<Vec<MountNote>> {
    let mut notes = read_all()?;
    if notes.iter().any(MountNote::is_proven_dead)
        && let Err(failure) = remove_dead()
    {
        tracing::debug!(%failure, "cannot remove the state files of killed mounts");
    }
    notes.retain(MountNote::alive);
    notes.sort_by_cached_key(|note| note.found_at.as_ref()?.metadata().ok()?.modified().ok());
    Ok(notes)
}

fn read_all() -> Outcome<Vec<MountNote>> {
    let mut notes = Vec::new();
    for directory in directories() {
        notes.extend(read_directory(&directory)?);
    }
    Ok(notes)
}

fn read_directory(directory: &Path) -> Outcome<Vec<MountNote>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).while_(format_args!("read {}", directory.display())),
    };
    let mut notes = Vec::new();
    for entry in entries {
        let path = entry
            .while_(format_args!("read {}", directory.display()))?
            .path();
        if is_note(&path) {
            notes.extend(read(&path));
        }
    }
    Ok(notes)
}

/// The mount that `path` is in, for commands that are about a mount and not its volume.
pub(crate) fn named(path: &Path) -> Outcome<MountNote> {
    let mut local = Local::find(path, Links::Follow)?.ok_or_else(|| {
        local::not_mounted(path).hint("name a mount point: `findmnt -t fuse.heliofs` lists them")
    })?;
    // The original mount point may be in another mount namespace.
    if local.top_is_root {
        local.note.mount_point = local.top;
    }
    Ok(local.note)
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
