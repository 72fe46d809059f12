//! The connection to the kernel.
//!
//! Root mounts by itself: fuser would show the type `fuse`, and `mount`, `df -t` and fstab know volumes by `fuse.heliofs`.
//! Whoever may not mount goes through the setuid helper `fusermount3`, or whichever [`super::fusermount`] names.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use fuser::{Config, MountOption, Session, SessionACL};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::channel::Channel;
use super::{SUBTYPE, fusermount};
use crate::fuse::Adapter;

/// Links are not followed. Source: mount(8), "FILESYSTEM-INDEPENDENT MOUNT OPTIONS".
pub(super) const NOSYMFOLLOW: &str = "nosymfollow";

/// Mounts, and shakes hands with the kernel.
pub(super) fn connect(
    adapter: Adapter,
    mount_point: &Path,
    config: &Config,
) -> io::Result<(Channel, Session<Adapter>)> {
    let device = match mount_directly(mount_point, config)? {
        Some(device) => device,
        None => fusermount::mount(mount_point, &helper_options(config))?,
    };
    let connected = Channel::new(device).and_then(|mut channel| {
        let session = channel.session(adapter, config)?;
        Ok((channel, session))
    });
    connected.inspect_err(|_| clear(mount_point, true))
}

/// The options as the setuid helper takes them. Source: mount.fuse3(8).
fn helper_options(config: &Config) -> String {
    let escaped = |text: &str| text.replace('\\', r"\\").replace(',', r"\,");
    let options = config.mount_options.iter().filter_map(|option| {
        let flag = match option {
            MountOption::FSName(name) => return Some(format!("fsname={}", escaped(name))),
            MountOption::Subtype(name) => return Some(format!("subtype={name}")),
            MountOption::CUSTOM(name) => name,
            MountOption::DefaultPermissions => "default_permissions",
            MountOption::RO => "ro",
            MountOption::Dev => "dev",
            MountOption::NoDev => "nodev",
            MountOption::Suid => "suid",
            MountOption::NoSuid => "nosuid",
            MountOption::NoExec => "noexec",
            MountOption::NoAtime => "noatime",
            _ => return None,
        };
        Some(flag.to_owned())
    });
    let others = (config.acl != SessionACL::Owner).then(|| "allow_other".to_owned());
    options.chain(others).collect::<Vec<_>>().join(",")
}

/// The helper would not help, because it opens the device with the rights of its caller.
fn explain_device(error: io::Error) -> io::Error {
    let remedy = match error.raw_os_error() {
        Some(libc::EACCES) => {
            "this user needs to read and write it, so run `chmod 666 /dev/fuse` as root"
        }
        _ => "load the module with `modprobe fuse`, or give the container the device",
    };
    io::Error::new(
        error.kind(),
        format!("cannot open /dev/fuse: {error}; {remedy}"),
    )
}

/// `None`: not permitted.
fn mount_directly(mount_point: &Path, config: &Config) -> io::Result<Option<OwnedFd>> {
    let device = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .map_err(explain_device)?;
    let mut flags = MsFlags::empty();
    let mut source = SUBTYPE;
    // rootmode: a directory; its permissions come from the root inode.
    let mut data = format!(
        "fd={},rootmode=40000,user_id={},group_id={}",
        device.as_raw_fd(),
        nix::unistd::getuid(),
        nix::unistd::getgid()
    );
    for option in &config.mount_options {
        match option {
            MountOption::FSName(name) => source = name,
            MountOption::DefaultPermissions => data.push_str(",default_permissions"),
            MountOption::RO => flags |= MsFlags::MS_RDONLY,
            MountOption::NoDev => flags |= MsFlags::MS_NODEV,
            MountOption::NoSuid => flags |= MsFlags::MS_NOSUID,
            MountOption::NoExec => flags |= MsFlags::MS_NOEXEC,
            MountOption::NoAtime => flags |= MsFlags::MS_NOATIME,
            MountOption::CUSTOM(name) if name == NOSYMFOLLOW => {
                flags |= MsFlags::from_bits_retain(libc::MS_NOSYMFOLLOW);
            }
            _ => {}
        }
    }
    if config.acl != SessionACL::Owner {
        data.push_str(",allow_other");
    }
    let kind = format!("fuse.{SUBTYPE}");
    match mount(
        Some(source),
        mount_point,
        Some(kind.as_str()),
        flags,
        Some(data.as_str()),
    ) {
        Ok(()) => Ok(Some(OwnedFd::from(device))),
        // Another user, or root of a container that may not mount.
        Err(Errno::EPERM) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Detaches a new mount if it `broke` before it served any program.
pub(super) fn clear(mount_point: &Path, broke: bool) {
    if broke && let Err(error) = super::unmount(mount_point, true) {
        tracing::warn!(mount_point = %mount_point.display(), %error, "cannot remove the dead mount");
    }
}
