//! `mount.heliofs SPEC DIR [-sfnv] [-o OPTIONS]`, as mount(8) calls it for a line of fstab such as
//! `helio://a,b,c/photos /photos heliofs token-file=/etc/heliofs/token,_netdev 0 0`, and `mount.fuse.heliofs`, as it calls it for
//! `mount -o remount,ro /photos`. `umount.fuse.heliofs DIR [-flnrv]`, as umount(8) calls it: the kernel alone would let go before
//! everything is stored. The remount of `systemctl reload` is also an upgrade.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use heliofs_sdk::internal::mount_options::split;
use meta_client::url;

use crate::locate::mounts::{self, MountNote};
use crate::locate::saved;
use crate::service::systemd;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;

/// The names by which mount(8) finds the helper: by the type in fstab, and by that of a mounted volume.
const HELPERS: [&str; 2] = ["mount.heliofs", "mount.fuse.heliofs"];

/// … and umount(8).
const UNMOUNTER: &str = "umount.fuse.heliofs";

/// At boot the cluster may start together with this machine. systemd waits 90 s for a mount, which takes its time as well.
const WAIT_AT_BOOT: &str = "60s";

/// systemd knows by this option alone that a type which it has never heard of needs the network. Source: systemd.mount(5), "FSTAB".
const NETWORK: &str = "_netdev";

/// Arguments as they came, or, when called as a helper, those of `heliofs mount -d` or `heliofs umount`. `None`: there is nothing to
/// do.
pub(crate) fn translate(
    arguments: impl Iterator<Item = OsString>,
) -> Outcome<Option<Vec<OsString>>> {
    let arguments: Vec<OsString> = arguments.collect();
    let Some((name, rest)) = arguments.split_first() else {
        return Ok(Some(arguments));
    };
    match Path::new(name).file_name().and_then(OsStr::to_str) {
        Some(UNMOUNTER) => unmounter(rest).map(Some),
        Some(name) if HELPERS.contains(&name) => helper(rest),
        _ => Ok(Some(arguments)),
    }
}

/// Source: umount(8), "EXTERNAL HELPERS".
fn unmounter(arguments: &[OsString]) -> Outcome<Vec<OsString>> {
    let mut translated: Vec<OsString> = ["heliofs", "umount"].map(OsString::from).into();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        match argument.to_str() {
            Some("-f") => translated.push("--force".into()),
            Some("-l") => translated.push("--lazy".into()),
            Some("-t" | "-N") => {
                rest.next();
            }
            // mtab is not ours, and a mount in use is not made read-only instead.
            Some("-n" | "-r" | "-v") => {}
            Some(option) if option.starts_with('-') => {
                return Err(Failure::usage(format!(
                    "{UNMOUNTER}: unknown option {option}"
                )));
            }
            _ => translated.push(argument.clone()),
        }
    }
    Ok(translated)
}

/// Source: mount(8), "EXTERNAL HELPERS".
fn helper(arguments: &[OsString]) -> Outcome<Option<Vec<OsString>>> {
    let mut translated: Vec<OsString> = [
        "heliofs",
        "mount",
        "-d",
        "--from-fstab",
        "--wait-for-cluster",
        WAIT_AT_BOOT,
    ]
    .map(OsString::from)
    .into();
    let mut places = Vec::new();
    let mut remount = None;
    let (mut needs_network, mut is_past) = (false, false);
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        match argument.to_str() {
            Some("-o") => {
                let options = rest
                    .next()
                    .ok_or_else(|| Failure::usage("-o needs options"))?;
                let list = options.to_string_lossy();
                // A remount would pass over an invalid one.
                split(&list)
                    .filter(|it| it.is_fixed())
                    .try_for_each(|it| it.check())?;
                remount = remount.or_else(|| remount_options(options));
                let mut words = options.as_bytes().split(|byte| *byte == b',');
                needs_network |= words.any(|word| word == NETWORK.as_bytes());
                is_past |= split(&list).any(|it| it.name == "at");
                if options.as_bytes().ends_with(b"\r") {
                    output::note(format_args!(
                        "warning: fstab has Windows line ends, by which systemd misreads the last option of a line; save it with Unix line ends"
                    ));
                }
                translated.extend(["-o".into(), options.clone()]);
            }
            // The type, and a name space that mount(8) has entered already.
            Some("-t" | "-N") => {
                rest.next();
            }
            Some("-v") => translated.push("-v".into()),
            // Fake: mount(8) wants to know only whether the helper is there.
            Some("-f") => return Ok(None),
            // Sloppy: unknown options are errors all the same, a typing error must not mount something else. mtab is not ours.
            Some("-s" | "-n") => {}
            Some(option) if option.starts_with('-') => {
                return Err(Failure::usage(format!(
                    "mount.heliofs: unknown option {option}"
                )));
            }
            _ => {
                let place = if places.is_empty() {
                    as_written(argument)?
                } else {
                    argument.clone()
                };
                places.push(place.clone());
                translated.push(place);
            }
        }
    }
    match (places.as_slice(), remount) {
        ([_, directory], Some(options)) => {
            let options = with_required_flags(options, directory)?;
            // Once more, without a helper, and without what fstab and the mount table add: FUSE refuses options of its own then.
            let mut mount = Command::new("mount");
            mount
                .args(["-i", "--options-mode", "ignore", "-o", &options])
                .arg(directory);
            if !is_reload() {
                return Err(Failure::new(format!("cannot run mount: {}", mount.exec())));
            }
            match mount.status().while_("run mount")? {
                status if status.success() => Ok(Some(upgrade_arguments(directory, &translated))),
                status => Err(Failure::new(format!("the remount has failed ({status})"))),
            }
        }
        // `mount -a` can't tell: the kernel knows the volume by another name than fstab.
        ([volume, directory], None) if is_mounted(volume, directory, is_past)? => Ok(None),
        ([_, _], None) => {
            if !needs_network {
                output::note(format_args!(
                    "warning: the options lack {NETWORK}: if they come from fstab, systemd takes the volume for a local disk and mounts it \
                     before there is a network, and the boot ends in emergency mode; write {NETWORK},nofail"
                ));
            }
            Ok(Some(translated))
        }
        _ => Err(Failure::usage(
            "usage: mount.heliofs helio://HOST[,HOST…]/VOLUME DIRECTORY [-o OPTIONS]",
        )),
    }
}

/// The kernel replaces all flags of a mount, and fstab does not name those of the access token.
fn with_required_flags(options: String, directory: &OsStr) -> Outcome<String> {
    let directory = mounts::resolve(directory.as_ref()).while_("find the mount point")?;
    let mut options = vec![options];
    for note in mounts::all()?.iter().filter(|it| it.is_there(&directory)) {
        options.extend(note.flags_to_keep()?);
    }
    Ok(options.join(","))
}

/// Undoes what mount(8) does to a saved name that is also a file in its working directory. systemd
/// runs it in `/`, so the name `photos` arrives as `/photos`.
fn as_written(source: &OsStr) -> Outcome<OsString> {
    if !Path::new(source).is_absolute() {
        return Ok(source.to_owned());
    }
    let is_meant = |name: &String| std::fs::canonicalize(name).is_ok_and(|path| path == source);
    let name = saved::names()?.into_iter().find(is_meant);
    Ok(name.map_or_else(|| source.to_owned(), OsString::from))
}

/// A field of fstab or utab. Source: fstab(5); libmount reads octal numbers of all bytes.
pub(crate) fn escape(field: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        other => vec![*other],
    };
    field.iter().flat_map(escape).collect()
}

/// Whether systemd itself has started the mount(8) that calls this helper, for a mount unit. It
/// remounts those only to reload them. Source: systemd.exec(5), "$SYSTEMD_EXEC_PID".
fn is_reload() -> bool {
    let parent = nix::unistd::getppid().as_raw().cast_unsigned();
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == parent.to_string())
        && systemd::unit_of(parent).is_some_and(|unit| unit.ends_with(".mount"))
}

/// Upgrades the mount, with those `-o` options among `arguments` that an upgrade can change.
fn upgrade_arguments(directory: &OsStr, arguments: &[OsString]) -> Vec<OsString> {
    let lists = arguments.windows(2).filter(|pair| pair[0] == "-o");
    let lists = lists.filter_map(|pair| pair[1].to_str());
    let items = lists.flat_map(split);
    let changed = items.filter(|it| !it.is_fixed() && !it.is_added_by_remount());
    let options: Vec<&str> = changed.map(|it| it.text).collect();
    vec![
        "heliofs".into(),
        "upgrade".into(),
        directory.into(),
        "-o".into(),
        options.join(",").into(),
    ]
}

fn is_mounted(volume: &OsStr, directory: &OsStr, is_past: bool) -> Outcome<bool> {
    let (Ok(directory), Some(volume)) = (mounts::resolve(directory.as_ref()), volume.to_str())
    else {
        return Ok(false);
    };
    // The note of a mount of a backup has the address of a temporary node.
    if is_past {
        let notes = mounts::all()?;
        return Ok(notes
            .iter()
            .any(|note| note.is_there(&directory) && note.at.is_some()));
    }
    let volume = saved::find(volume)?.map_or_else(|| volume.to_owned(), |saved| saved.meta);
    let Ok(urls) = url::parse_list(&volume) else {
        return Ok(false);
    };
    // The note has the addresses of the volume's own meta store, and fstab may have those of another.
    let is_meant = |note: &MountNote| {
        let noted = url::parse_list(&note.url).unwrap_or_default();
        noted
            .iter()
            .any(|it| urls.iter().any(|url| url.volume == it.volume))
    };
    let mut notes = mounts::all()?.into_iter();
    Ok(notes.any(|note| note.is_there(&directory) && is_meant(&note)))
}

/// The options of a remount, without those that mount(8) has added from fstab and that only a new mount can change. `None`: it is
/// a first mount.
fn remount_options(options: &OsStr) -> Option<String> {
    let options = options.to_str()?;
    let kept: Vec<_> = split(options).filter_map(|it| it.for_kernel()).collect();
    kept.contains(&"remount").then(|| kept.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> Outcome<Vec<String>> {
        let words = translate(line.split(' ').map(OsString::from))?;
        Ok(words
            .unwrap_or_default()
            .into_iter()
            .map(|word| word.into_string().unwrap())
            .collect())
    }

    #[test]
    fn the_helper_is_a_background_mount() {
        assert_eq!(
            translated("/sbin/mount.heliofs helio://a,b/v /mnt -n -o rw,_netdev")
                .unwrap()
                .join(" "),
            "heliofs mount -d --from-fstab --wait-for-cluster 60s helio://a,b/v /mnt -o rw,_netdev"
        );
        assert_eq!(translated("/usr/bin/heliofs status x").unwrap().len(), 3);
        assert!(
            translated("mount.heliofs helio://a/v /mnt -f")
                .unwrap()
                .is_empty()
        );
        assert_eq!(
            translated("/sbin/umount.fuse.heliofs /mnt -l -t fuse.heliofs")
                .unwrap()
                .join(" "),
            "heliofs umount /mnt --lazy"
        );
    }

    #[test]
    fn a_remount_changes_what_the_kernel_goes_by() {
        let options = |options: &str| remount_options(options.as_ref());
        assert_eq!(options("rw,_netdev"), None);
        assert_eq!(
            options("token-file=/t,remount,nosuid,ro").unwrap(),
            "remount,nosuid,ro"
        );
        assert_eq!(options("remount,ro\r").unwrap(), "remount,ro");
        assert_eq!(
            options("remount,read-only,nodev=off,exec=0,atime=relatime,sync").unwrap(),
            "remount,ro,dev,noexec,relatime"
        );
    }

    #[test]
    fn a_reload_upgrades_with_the_options_that_can_change() {
        let list = "remount,rw,nosuid=1,user_id=0,log-file=/l,bucket=/b,writeback=false,relatime";
        let arguments = upgrade_arguments("/mnt".as_ref(), &["-o".into(), list.into()]);
        assert_eq!(arguments[4], "writeback=false,relatime");
    }

    #[test]
    fn what_mount_does_not_say_is_refused() {
        assert!(translated("mount.heliofs helio://a/v").is_err());
        assert!(translated("mount.heliofs helio://a/v /mnt -x").is_err());
        assert!(translated("mount.heliofs helio://a/v /mnt -o").is_err());
        assert!(translated("mount.heliofs helio://a/v /mnt -o ro=maybe").is_err());
    }
}
