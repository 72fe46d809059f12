//! The system that is set up: this one, or an image.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use heliofs_sdk::internal::whole_file::write_for;
use meta_client::text;

use super::Report;
use crate::service::systemd;
use crate::show::failure::{Failure, Outcome, While};

/// The user of the units, as packages make it.
const USER: &str = include_str!("../../../../../packaging/sysusers.conf");

/// Where packages and `install.sh` put the program.
const PROGRAMS: [&str; 2] = ["/usr/bin/heliofs", "/usr/local/bin/heliofs"];

/// By these names mount(8) and umount(8) find the program. They look in /sbin alone.
const HELPERS: [&str; 3] = ["mount.heliofs", "mount.fuse.heliofs", "umount.fuse.heliofs"];

/// Permission bits of what everybody may read.
pub(super) const PUBLIC: u32 = 0o644;

/// A user and its group.
pub(super) type Owner = (u32, u32);

/// Which system, and what may be replaced there.
#[derive(Args)]
pub(super) struct Place {
    /// Set up the system in this directory, such as an image, instead of this machine.
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/",
        hide_default_value = true
    )]
    root: PathBuf,
    /// Replace existing files that differ.
    #[arg(long)]
    force: bool,
}

impl Place {
    pub(super) fn is_this_machine(&self) -> bool {
        self.root == Path::new("/")
    }

    /// Where a file of that system is.
    pub(super) fn at(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// How `systemctl` is called for that system.
    pub(super) fn enable(&self, unit: &str) -> String {
        match self.is_this_machine() {
            true => format!("systemctl enable --now {unit}"),
            false => format!(
                "systemctl --root={} enable {unit}",
                super::shell_word(&self.root)
            ),
        }
    }

    /// The flag that names it in another command.
    pub(super) fn flag(&self) -> String {
        match self.is_this_machine() {
            true => String::new(),
            false => format!(" --root {}", super::shell_word(&self.root)),
        }
    }

    pub(super) fn may_replace(&self) -> bool {
        self.force
    }

    /// What a file there holds; `None`: it is not there.
    pub(super) fn read(&self, path: &str) -> Outcome<Option<Vec<u8>>> {
        let file = self.at(path);
        match fs::read(&file) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).while_(format_args!("read {}", file.display())),
        }
    }

    /// Errors: this machine is to be set up, and its systemd cannot be used.
    pub(super) fn require_systemd(&self) -> Outcome {
        if self.is_this_machine() && !systemd::is_manager() {
            return Err(Failure::new("this command needs root, on a host that systemd runs")
                .hint("with --root DIR it only writes the files, and `heliofs meta --config` runs a node"));
        }
        Ok(())
    }

    /// Errors: a file with other content is there, and may not be replaced.
    pub(super) fn check(&self, path: &str, bytes: &[u8]) -> Outcome {
        if self.read(path)?.is_some_and(|found| found != bytes) && !self.force {
            return Err(self.differs(path));
        }
        Ok(())
    }

    /// Writes a file, unless another one is there.
    pub(super) fn put(&self, path: &str, bytes: &[u8], report: &mut Report) -> Outcome {
        self.check(path, bytes)?;
        self.replace(path, bytes, PUBLIC, None, report)
    }

    /// That a file is there, and is not to be lost.
    fn differs(&self, path: &str) -> Failure {
        let file = self.at(path);
        Failure::new(format!(
            "{} exists and has different contents",
            file.display()
        ))
        .hint("skip this command to keep it, or use --force to replace it")
    }

    /// Writes a file, whatever is there. Without an `owner` it stays whose it is.
    pub(super) fn replace(
        &self,
        path: &str,
        bytes: &[u8],
        mode: u32,
        owner: Option<Owner>,
        report: &mut Report,
    ) -> Outcome {
        let file = self.at(path);
        let shown = file.display();
        let found = fs::metadata(&file).ok();
        let before = found.as_ref().map(|found| (found.uid(), found.gid()));
        let owner = owner.or(before);
        if self.read(path)?.as_deref() == Some(bytes) {
            // The mode first: what a wrong owner may read is a secret already.
            let mode = fs::Permissions::from_mode(mode);
            fs::set_permissions(&file, mode).while_(format_args!("change {shown}"))?;
            if let Some((user, group)) = owner.filter(|_| owner != before) {
                chown(&file, Some(user), Some(group)).while_(format_args!("change {shown}"))?;
            }
            report.done.push(format!("{shown} is up to date"));
            return Ok(());
        }
        self.make_folder_of(&file)?;
        write_for(&file, bytes, mode, owner)?;
        report.done.push(format!("wrote {shown}"));
        Ok(())
    }

    fn make_folder_of(&self, file: &Path) -> Outcome {
        let folder = file.parent().unwrap_or(&self.root);
        fs::create_dir_all(folder).while_(format_args!("create {}", folder.display()))
    }

    /// The program, as units there call it. One that lies elsewhere is copied: units see no home directories.
    /// `--force` replaces the copy of another build, which may not know the options that are written.
    pub(super) fn program(&self, report: &mut Report) -> Outcome<&'static str> {
        let [packaged, place] = PROGRAMS;
        if self.at(packaged).exists() {
            return Ok(packaged);
        }
        let file = self.at(place);
        let doing = || format!("copy this program to {}", file.display());
        let own = std::env::current_exe().while_(doing())?;
        if file.exists() {
            if have_same_content(&own, &file).while_(doing())? {
                return Ok(place);
            }
            if !self.force {
                let (own, file) = (own.display(), file.display());
                report.next.push(format!("install {own} {file}"));
                return Ok(place);
            }
        }
        self.make_folder_of(&file)?;
        let part = file.with_extension(format!("{}.new", std::process::id()));
        let copied = fs::copy(own, &part)
            .and_then(|_| fs::set_permissions(&part, fs::Permissions::from_mode(0o755)))
            .and_then(|()| fs::File::open(&part)?.sync_all())
            .and_then(|()| fs::rename(&part, &file));
        if copied.is_err() {
            // It may take the room that is missing.
            fs::remove_file(&part).ok();
        }
        copied.while_(doing())?;
        let copied = format!("copied this program to {}", file.display());
        report.done.push(copied);
        Ok(place)
    }

    /// Has mount(8) and umount(8) find the program.
    pub(super) fn link_helpers(&self, report: &mut Report) -> Outcome {
        let missing = |name: &&str| self.at("/sbin").join(name).symlink_metadata().is_err();
        let missing: Vec<&str> = HELPERS.into_iter().filter(missing).collect();
        if missing.is_empty() && !self.at(PROGRAMS[1]).exists() {
            return Ok(());
        }
        let program = self.program(report)?;
        for name in missing {
            let link = self.at("/sbin").join(name);
            self.make_folder_of(&link)?;
            symlink(program, &link).while_(format_args!("link {}", link.display()))?;
            report.done.push(format!("linked {}", link.display()));
        }
        Ok(())
    }

    /// The user of the units; made if it is missing.
    pub(super) fn service_user(&self) -> Outcome<Owner> {
        let name = USER.split_whitespace().nth(1).unwrap_or_default();
        if let Some(found) = self.find_user(name)? {
            return Ok(found);
        }
        self.make_folder_of(&self.at("/etc/passwd"))?;
        let mut make = Command::new("systemd-sysusers");
        make.arg(format!("--root={}", self.root.display()))
            .args(["--inline", USER.trim()]);
        let made = make.output().while_("run systemd-sysusers")?;
        self.find_user(name)?.ok_or_else(|| {
            let why = String::from_utf8_lossy(&made.stderr);
            Failure::new(format!("cannot create the user {name}: {}", why.trim())).hint(format!(
                "try again as root, or: useradd --system --home-dir /var/lib/heliofs {name}"
            ))
        })
    }

    fn find_user(&self, name: &str) -> Outcome<Option<Owner>> {
        if self.is_this_machine() {
            let user = nix::unistd::User::from_name(name).while_("look up users")?;
            return Ok(user.map(|user| (user.uid.as_raw(), user.gid.as_raw())));
        }
        // Source: passwd(5).
        let users = self.read("/etc/passwd")?.unwrap_or_default();
        let users = String::from_utf8_lossy(&users).into_owned();
        let find = |line: &str| {
            let fields: Vec<&str> = line.split(':').collect();
            let is_it = fields.len() > 3 && fields[0] == name;
            is_it.then(|| Some((fields[2].parse().ok()?, fields[3].parse().ok()?)))?
        };
        Ok(users.lines().find_map(find))
    }
}

/// What becomes a part of a file's name and of a unit's.
pub(super) fn parse_name(text: &str) -> Result<String, String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    match text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.bytes().all(plain) {
        true => Ok(text.to_owned()),
        false => Err("use letters, digits, and dashes between them".to_owned()),
    }
}

/// Lines of standard input, without empty ones.
pub(super) fn read_lines(wanted: &str) -> Outcome<Vec<String>> {
    if io::IsTerminal::is_terminal(&io::stdin()) {
        let mut out = io::stderr().lock();
        // Whoever looks at a terminal waits for a word; nobody else is told.
        writeln!(out, "Enter {wanted}, one per line, then press Ctrl-D:")
            .while_("write to the terminal")?;
    }
    let text = text::read_from(io::stdin(), text::FILE_BYTES_MAX).while_("read standard input")?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.map(str::to_owned).collect())
}

fn have_same_content(one: &Path, other: &Path) -> std::io::Result<bool> {
    Ok(
        fs::metadata(one)?.len() == fs::metadata(other)?.len()
            && fs::read(one)? == fs::read(other)?,
    )
}
