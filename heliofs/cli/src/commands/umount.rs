//! `heliofs umount`: has the mount store everything, unmounts, and waits until its process has ended.

pub(crate) mod at_shutdown;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use fuse_client::mount::fusermount;
use heliofs_proto::text::{plural, span};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::locate::control::{self, Missing, Question};
use crate::locate::mounts::{self, MountNote};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};

/// What to unmount.
#[derive(Args)]
pub(crate) struct Options {
    /// Where it is mounted.
    mount_point: PathBuf,
    /// Unmount even if operations hang or files are open. Data that cannot be flushed within 10 s
    /// is saved in the cache directory if possible, and the affected files are listed.
    #[arg(short, long)]
    force: bool,
    /// Detach the mount now. Its process exits once the last file is closed and all data is
    /// flushed.
    #[arg(short, long)]
    lazy: bool,
    /// Require all data to be in the bucket. Otherwise a mount with --writeback leaves data that it
    /// cannot upload on local disk for the next mount. With --force, the mount is flushed first and
    /// then taken from the programs that still use it. They lose what they have changed in memory
    /// mappings and not synced.
    #[arg(long, conflicts_with = "lazy")]
    flush: bool,
    /// How long to try to flush all data; if that fails, the volume stays mounted. The same time is
    /// then allowed for the mount's process to exit.
    #[arg(long, value_parser = crate::show::units::parse_duration, default_value = "60s", value_name = "TIME")]
    timeout: Duration,
}

/// With --force: how long the mount goes on trying.
const GIVE_UP_WITHIN: Duration = Duration::from_secs(10);

/// Tells a mount that its end has to wait until everything is stored; for as long as this lives.
struct Marker(PathBuf);

impl Marker {
    fn leave(note: &MountNote) -> Outcome<Self> {
        let path = note.flush_marker();
        std::fs::write(&path, []).while_(format_args!("write {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(path = %self.0.display(), %error, "not removed");
        }
    }
}

/// Who waits longer than this is told for what.
const SOON: Duration = Duration::from_secs(2);

/// A mount namespace that is just starting or ending may have a copy of the mount for a moment.
const RELEASED_WITHIN: Duration = Duration::from_secs(5);

/// How often the process is looked at while it ends.
const POLL: Duration = Duration::from_millis(20);

pub(crate) fn run(options: &Options, json: bool) -> Outcome {
    // A mount whose process died can't be resolved through itself: only its parent is.
    let mount_point = mounts::resolve(&options.mount_point)
        .while_(format_args!("find {}", options.mount_point.display()))?;
    let device = fuse_client::device_at(&mount_point);
    let is_mounted = device.is_some();
    let places = match &device {
        Some(device) => {
            fuse_client::mount::mount_points_of(device).while_("read the mount table")?
        }
        None => Vec::new(),
    };
    // The last bind mount of a volume takes the place of its mount point.
    let is_last = places.len() == 1;
    let serves = |note: &MountNote| {
        note.is_there(&mount_point)
            || is_last
                && note.device == device
                && !note.is_there(&note.mount_point)
                && is_still_mounted(note)
    };
    let mut notes = mounts::all()?;
    let is_served = notes.iter().any(serves);
    // One that was unmounted without this command may still be storing: then that is what there is to wait for.
    notes.retain(|note| match is_mounted {
        true if is_served => serves(note),
        // A mount that has given up stays in place during its last flush.
        true => note.only_flushes_for(&mount_point),
        false => note.mount_point == mount_point,
    });
    if options.flush && notes.is_empty() {
        return Err(Failure::new(format!(
            "cannot find the process that serves {}, so it cannot be told to flush first",
            mount_point.display()
        ))
        .hint("unmount it as the user who mounted it"));
    }
    let may_discard = options.force && !options.flush;
    let mut markers = Vec::new();
    for note in &notes {
        let goes_at_once = may_discard || options.lazy || !is_mounted || !is_served;
        if !goes_at_once && !store(note, options, json)? || options.flush {
            markers.push(Marker::leave(note)?);
        }
    }
    if notes.is_empty() && is_last && !options.force && !options.lazy {
        // Only the socket of another user's mount may be used, so nobody waits for its end.
        match mounts::of_other_users().iter().find(|note| serves(note)) {
            Some(note) => _ = store(note, options, json)?,
            None if json => {}
            None => output::note("cannot find the mount's process, so nothing is flushed first"),
        }
    }
    if is_mounted || notes.is_empty() {
        unmount(&mount_point, options)?;
    }
    let is_flushed =
        is_served && !options.force && !options.lazy && (options.flush || markers.is_empty());
    let is_bound = || places.iter().any(|it| fuse_client::device_at(it) == device);
    if is_flushed
        && notes
            .iter()
            .any(|note| is_bound() || stays_mounted(note, options))
    {
        if !json {
            output::note(
                "the volume is still mounted elsewhere, as by a bind mount or a container, so its process keeps running",
            );
        }
        notes.clear();
    }
    if may_discard {
        for note in &notes {
            give_up(note)?;
        }
    }
    // A lazy one may go on for as long as a file is open.
    if !options.lazy {
        for note in &notes {
            if let Err(failure) = wait(note, options.timeout) {
                // The mount goes on to store everything when this command has ended.
                std::mem::forget(markers);
                return Err(failure);
            }
            if let Some(failure) = note.take_end() {
                return Err(failure);
            }
        }
    }
    drop(markers);
    if json {
        return output::print_json(&json!({ "unmounted": mount_point }));
    }
    Ok(())
}

/// Whether the mount's process goes on serving another mount namespace.
fn stays_mounted(note: &MountNote, options: &Options) -> bool {
    !ends_within(note, options.timeout.min(RELEASED_WITHIN)) && is_still_mounted(note)
}

/// It is false if the mount does not say. Earlier releases do not know the question.
fn is_still_mounted(note: &MountNote) -> bool {
    control::ask(note, Question::IsMounted).is_ok_and(|answer| answer.is_mounted == Some(true))
}

/// Has the mount store everything. False: it is of an earlier build, and can only be told to do so when it ends.
fn store(note: &MountNote, options: &Options, json: bool) -> Outcome<bool> {
    let shown = note.mount_point.display();
    let ask = |within: Duration, discards_rejected: bool| {
        let question = Question::Store {
            within_ms: within.as_millis() as u64,
            in_bucket: options.flush,
            discards_rejected,
        };
        control::ask(note, question)
    };
    let soon = options.timeout.min(SOON);
    let answer = ask(soon, false).and_then(|answer| {
        if answer.missing.is_empty() || soon == options.timeout {
            return Ok(answer);
        }
        if !json {
            output::note(format_args!(
                "{}; still trying, Ctrl-C leaves {shown} mounted",
                not_stored(&answer.missing)
            ));
        }
        // No wait would make room for mapped pages that a quota has rejected.
        ask(options.timeout - soon, options.force)
    });
    match answer {
        Ok(answer) if answer.missing.is_empty() => Ok(true),
        Ok(answer) => Err(Failure::new(format!(
            "{shown} stays mounted: {}",
            not_stored(&answer.missing)
        ))
        .hint(format_args!(
            "the mount keeps retrying{}; --force unmounts it, and may lose the unflushed data",
            see_log(note)
        ))),
        Err(error) if control::takes_none(&error) => Ok(false),
        Err(error) if control::is_no_answer(&error) => Err(Failure::new(format!(
            "{shown} stays mounted: its worker ended before it had flushed all data"
        ))
        .hint(format_args!("run the command again{}", see_log(note)))),
        Err(error) => Err(Failure::new(format!(
            "{shown} stays mounted: process {}, which serves it, did not confirm that all data is flushed: {error}",
            note.pid
        ))
        .hint("if it hangs, --force stops it, and unflushed data is lost")),
    }
}

/// Tells a mount that the kernel has let go to end although not everything may be stored. One that
/// cannot be told is killed.
fn give_up(note: &MountNote) -> Outcome {
    let question = Question::GiveUp {
        within_ms: GIVE_UP_WITHIN.as_millis() as u64,
    };
    let deadline = Instant::now() + GIVE_UP_WITHIN;
    while let Err(error) = control::ask(note, question.clone()) {
        tracing::debug!(pid = note.pid, %error, "cannot notify the mount of the forced unmount");
        if !control::takes_none(&error) {
            if !ends_within(note, GIVE_UP_WITHIN) {
                end(note)?;
            }
            break;
        }
        // Any other mount that takes no questions is of an earlier build, or ends already.
        if !note.has_lost_worker() || ends_within(note, POLL) {
            break;
        }
        if Instant::now() >= deadline {
            end(note)?;
            let failure = Failure::new("the mount had not recovered from a crash of its worker");
            note.leave_end(&failure.hint("data that was not synced may be lost"));
            break;
        }
    }
    Ok(())
}

fn ends_within(note: &MountNote, within: Duration) -> bool {
    let deadline = Instant::now() + within;
    while note.alive() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL);
    }
    true
}

/// Ends a process that serves nothing any more and does not end by itself.
fn end(note: &MountNote) -> Outcome {
    if note.is_in_other_namespace() {
        return Err(Failure::new(format!(
            "{} is unmounted, but its process hangs in another PID namespace",
            note.mount_point.display()
        ))
        .hint(format!(
            "kill process {} there; its unflushed data is then lost",
            note.pid
        )));
    }
    if !note.still_has_pid() {
        return Ok(());
    }
    output::note(format_args!(
        "process {} hangs and is killed: its unflushed data is lost",
        note.pid
    ));
    signal(note, Signal::SIGKILL)
}

fn signal(note: &MountNote, signal: Signal) -> Outcome {
    match kill(Pid::from_raw(note.pid.cast_signed()), signal) {
        Err(Errno::ESRCH) => Ok(()),
        killed => killed.while_(format_args!("end process {}", note.pid)),
    }
}

/// Waits until the mount's process has ended.
fn wait(note: &MountNote, timeout: Duration) -> Outcome {
    if ends_within(note, timeout) {
        return Ok(());
    }
    let what = match control::ask(note, Question::MISSING) {
        Ok(answer) if answer.missing.is_empty() => "files in it are open".to_owned(),
        Ok(answer) => not_stored(&answer.missing),
        Err(_) => "it may be flushing data, or files in it are open".to_owned(),
    };
    Err(Failure::new(format!(
        "{} is unmounted, but process {} has not exited within {}: {what}",
        note.mount_point.display(),
        note.pid,
        span(timeout)
    ))
    .hint(format_args!(
        "it keeps running until all data is flushed{}",
        see_log(note)
    )))
}

fn not_stored(missing: &[Missing]) -> String {
    let bytes = missing.iter().map(|file| file.bytes).sum();
    let why = missing.iter().find_map(|file| file.why.as_deref());
    format!(
        "{} ({}) {} not stored ({}): {}",
        plural(missing.len(), "file", "files"),
        units::show_size(bytes),
        if missing.len() == 1 { "is" } else { "are" },
        why.unwrap_or("it takes too long"),
        fuse_client::listed(missing)
    )
}

fn see_log(note: &MountNote) -> String {
    let log = note.log_file.as_ref();
    log.map_or_else(String::new, |log| format!(" (log: {})", log.display()))
}

fn unmount(mount_point: &Path, options: &Options) -> Outcome {
    let mut flags = MntFlags::UMOUNT_NOFOLLOW;
    flags.set(MntFlags::MNT_FORCE, options.force);
    flags.set(MntFlags::MNT_DETACH, options.lazy);
    let shown = mount_point.display();
    match umount2(mount_point, flags) {
        Ok(()) => Ok(()),
        Err(Errno::EPERM) => with_fusermount(mount_point, options.lazy || options.force),
        // Its connection is cut by now: whoever uses it gets errors.
        Err(Errno::EBUSY) if options.force => {
            match umount2(mount_point, flags | MntFlags::MNT_DETACH) {
                // Its process saw the end of the connection, and was faster.
                Err(Errno::EINVAL) => Ok(()),
                unmounted => unmounted.while_(format_args!("unmount {shown}")),
            }
        }
        Err(Errno::EBUSY) => Err(Failure::new(format!("{shown} is in use")).hint(format!(
            "`fuser -vm {shown}` lists the processes that use it; --lazy unmounts once it is free"
        ))),
        Err(Errno::EINVAL) => Err(Failure::new(format!("{shown} is not a mount point"))
            .hint("`heliofs status META-URL` lists the mounts of a cluster, mount(8) those of this machine")),
        Err(Errno::ENOENT) => Err(Failure::new(format!("{shown} does not exist"))
            .hint("mount(8) lists what is mounted on this machine")),
        Err(errno) => Err(errno).while_(format_args!("unmount {shown}")),
    }
}

/// Users other than root unmount their own with the setuid helper.
fn with_fusermount(mount_point: &Path, lazy: bool) -> Outcome {
    fusermount::unmount(mount_point, lazy).map_err(|error| {
        let failure = Failure::new(format!("cannot unmount {}: {error}", mount_point.display()));
        match error.kind() {
            std::io::ErrorKind::NotFound => {
                failure.hint("install the package fuse3, or name its program in FUSERMOUNT_PATH")
            }
            _ => failure.hint("check with mount(8) that it is mounted, and that you mounted it"),
        }
    })
}
