//! `heliofs init fstab`: the line that mounts a volume at boot.

use std::path::Path;

use std::fs;
use std::os::unix::fs::PermissionsExt;

use clap::{Args, Parser};
use heliofs_sdk::internal::mount_options::{self, Item};
use meta_client::url::parse_list;

use super::Report;
use super::creds::TOKEN;
use super::place::Place;
use crate::cli::{Cli, Command};
use crate::locate::saved;
use crate::service::fstab;
use crate::show::failure::{Failure, Outcome};

const FSTAB: &str = "/etc/fstab";

/// What systemd calls our type, and what the kernel does.
const TYPES: [&str; 2] = ["heliofs", "fuse.heliofs"];

/// With these, systemd mounts after the network is up, boots even if the mount fails, and starts
/// logins and cron only after its attempt, so that they do not write to the disk beneath.
const AT_BOOT: [&str; 3] = ["_netdev", "nofail", "x-systemd.before=remote-fs.target"];

/// Options that replace the last of those. Programs wait for an automount anyway, and a unit that the
/// mount needs may itself start after remote-fs.target.
const OWN_ORDER: [&str; 3] = [
    "x-systemd.automount",
    "x-systemd.requires",
    "x-systemd.after",
];

const TIMEOUT: &str = "x-systemd.mount-timeout";

/// The longest wait for the cluster that fits into systemd's default timeout of 90 seconds.
const WAIT_SECONDS_MAX: u64 = 60;

/// Which volume where.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    entry: Entry,
    /// Add the entry to fstab. It replaces an existing heliofs entry for the same mount point.
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    place: Place,
}

/// One line of fstab.
#[derive(Args)]
pub(super) struct Entry {
    /// helio://HOST[,HOST…]/VOLUME, or a name that root has saved with `heliofs auth`.
    #[arg(value_name = "META-URL")]
    pub(super) url: String,
    /// The mount point.
    pub(super) directory: String,
    /// Additional mount options, separated by commas, such as cache-size=50G or
    /// x-systemd.automount.
    #[arg(short = 'o', value_name = "OPTIONS", value_delimiter = ',')]
    pub(super) options: Vec<String>,
}

impl Entry {
    /// Errors: what would fail at boot.
    pub(super) fn check(&self, place: &Place) -> Outcome {
        if !self.directory.starts_with('/') || self.directory.trim_end_matches('/').is_empty() {
            return Err(
                Failure::usage(format!("`{}` is not a valid mount point", self.directory))
                    .hint("use an absolute path, such as /photos"),
            );
        }
        if !place.is_this_machine() || saved::find(&self.url)?.is_none() {
            for url in parse_list(&self.url)? {
                url.require_volume()?;
            }
        }
        let items = self.options.iter().flat_map(|it| mount_options::split(it));
        if let Some(relative) = items.flat_map(Item::paths).find(|it| it.is_relative()) {
            let relative = relative.display();
            let why = format!("`{relative}` depends on the directory in which the mount starts");
            return Err(Failure::usage(why).hint("use an absolute path"));
        }
        self.parse()?.check_caches(self.directory.as_ref())
    }

    /// The command that the entry stands for.
    pub(super) fn parse(&self) -> Outcome<crate::commands::mount::Options> {
        let options = self.options.join(",");
        let typed = [
            "heliofs",
            "mount",
            &self.url,
            &self.directory,
            "-o",
            &options,
        ];
        match Cli::try_parse_from(typed).map(|cli| cli.command) {
            Ok(Command::Mount(mut mount)) => mount.take_options(&[]).map(|()| mount),
            _ => Err(Failure::usage(format!(
                "`{options}` is not a valid mount option"
            ))),
        }
    }

    /// The option that keeps systemd from ending a mount that still waits for its cluster.
    fn timeout(&self) -> Option<String> {
        let wait = self.parse().ok()?.settings().wait_for_cluster.as_secs();
        let is_given = self.options.iter().any(|it| it.contains(TIMEOUT));
        (wait > WAIT_SECONDS_MAX && !is_given).then(|| format!("{TIMEOUT}={}s", wait + 60))
    }

    fn line(&self) -> String {
        let given = self.options.iter().map(String::as_str);
        let given = given.filter(|it| !it.is_empty());
        let has_own_order = self
            .options
            .iter()
            .any(|it| OWN_ORDER.contains(&it.split_once('=').map_or(it.as_str(), |it| it.0)));
        let at_boot = if has_own_order {
            &AT_BOOT[..2]
        } else {
            &AT_BOOT
        };
        let timeout = self.timeout();
        let options: Vec<&str> = at_boot
            .iter()
            .copied()
            .chain(timeout.as_deref())
            .chain(given.filter(|it| !at_boot.contains(it)))
            .collect();
        let fields = [
            self.url.as_str(),
            directory_of(&self.directory),
            &options.join(","),
        ]
        .map(escape);
        let [url, directory, options] = fields;
        format!("{url}  {directory}  heliofs  {options}  0  0")
    }

    /// The first other line that [`Entry::write`] would replace or reject.
    pub(super) fn conflict(&self, place: &Place) -> Outcome<Option<String>> {
        let line = self.line();
        Ok(
            match merge(&place.read(FSTAB)?.unwrap_or_default(), &line) {
                Ok(merged) => merged.replaced.into_iter().find(|old| *old != line),
                Err(foreign) => Some(foreign),
            },
        )
    }

    /// Adds it to fstab, and installs the helpers of mount(8).
    pub(super) fn write(&self, place: &Place, report: &mut Report) -> Outcome {
        let line = self.line();
        let before = place.read(FSTAB)?.unwrap_or_default();
        if before.contains(&0) {
            return Err(
                Failure::new("fstab is not plain text, and mount(8) cannot read it")
                    .hint("save it again as UTF-8"),
            );
        }
        let merged = merge(&before, &line).map_err(|other| {
            Failure::new(format!(
                "fstab already has an entry for this mount point: {other}"
            ))
            .hint("choose another directory, or remove that line")
        })?;
        let file = place.at(FSTAB);
        let found = fs::symlink_metadata(&file).ok();
        if found.as_ref().is_some_and(fs::Metadata::is_symlink) {
            return Err(Failure::new(format!("{} is a symbolic link", file.display())).hint(
            "another tool probably manages it; run this command without --write and add the entry there",
        ));
        }
        let mode = found.map_or(0o644, |found| found.permissions().mode() & 0o7777);
        place.replace(FSTAB, &merged.text, mode, None, report)?;
        if merged.text != before {
            let replaced = merged.replaced.iter();
            report.done.extend(replaced.map(|old| format!("- {old}")));
            report.done.push(format!("+ {line}"));
        }
        place.link_helpers(report)
    }
}

fn directory_of(typed: &str) -> &str {
    typed.trim_end_matches('/')
}

fn escape(field: &str) -> String {
    String::from_utf8_lossy(&fstab::escape(field.as_bytes())).into_owned()
}

/// A whole fstab with a line more.
#[derive(Debug, PartialEq)]
struct Merged {
    text: Vec<u8>,
    /// Lines of ours that it had for the directory.
    replaced: Vec<String>,
}

/// Only blanks and tabs separate fields, as in fstab(5).
fn fields(line: &str) -> impl Iterator<Item = &str> {
    line.split([' ', '\t']).filter(|it| !it.is_empty())
}

/// Errors: a line of another type that mounts something at the same place.
fn merge(before: &[u8], line: &str) -> Result<Merged, String> {
    let place = fields(line).nth(1).map(Path::new);
    let (mut text, mut replaced) = (Vec::new(), Vec::new());
    for old in before.split_inclusive(|byte| *byte == b'\n') {
        let shown = String::from_utf8_lossy(old);
        let shown = shown.trim_ascii();
        let fields: Vec<&str> = fields(shown).collect();
        let is_comment = shown.starts_with('#');
        if is_comment || fields.get(1).map(Path::new) != place {
            text.extend_from_slice(old);
            continue;
        }
        if !fields.get(2).is_some_and(|kind| TYPES.contains(kind)) {
            return Err(shown.to_owned());
        }
        if replaced.is_empty() {
            text.extend_from_slice(line.as_bytes());
            text.push(b'\n');
        }
        replaced.push(shown.to_owned());
    }
    if replaced.is_empty() {
        if text.last().is_some_and(|last| *last != b'\n') {
            text.push(b'\n');
        }
        text.extend_from_slice(line.as_bytes());
        text.push(b'\n');
    }
    Ok(Merged { text, replaced })
}

pub(super) fn run(options: &Options) -> Outcome<Report> {
    let (place, entry) = (&options.place, &options.entry);
    entry.check(place)?;
    let mut report = Report::default();
    if !options.write {
        report.done.push(entry.line());
        return Ok(report);
    }
    entry.write(place, &mut report)?;
    let has_token = entry.options.iter().any(|it| it.starts_with("token-file="));
    let is_saved = !entry.url.starts_with("helio://");
    if !has_token && !is_saved && place.read(TOKEN)?.is_none() {
        let creds = format!("heliofs init creds mount{}", place.flag());
        report.next.push(creds);
    }
    if place.is_this_machine() {
        let directory = super::shell_word(&entry.directory);
        report.next.push(format!(
            "mkdir -p {directory} && systemctl daemon-reload && mount {directory}"
        ));
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = "helio://a/v  /photos  heliofs  _netdev,nofail  0  0";

    fn merged(before: &str) -> (String, usize) {
        let merged = merge(before.as_bytes(), LINE).unwrap();
        (
            String::from_utf8(merged.text).unwrap(),
            merged.replaced.len(),
        )
    }

    #[test]
    fn another_spelling_of_the_mount_point_is_the_same_entry() {
        for place in ["/photos/", "//photos", "/./photos/."] {
            assert_eq!(merged(&LINE.replace("/photos", place)).1, 1, "{place}");
        }
    }

    #[test]
    fn logins_wait_for_the_mount_unless_an_option_orders_it() {
        for (option, waits) in [
            ("x-systemd.requires-mounts-for=/cache", true),
            ("x-systemd.requires=vpn.service", false),
            ("x-systemd.automount", false),
        ] {
            let entry = Entry {
                url: "helio://a/v".to_owned(),
                directory: "/photos".to_owned(),
                options: vec![option.to_owned()],
            };
            assert_eq!(entry.line().contains(AT_BOOT[2]), waits, "{option}");
        }
    }

    #[test]
    fn a_line_is_added_once_and_all_others_stay_as_they_are() {
        let others = "# /photos\r\nUUID=1 / ext4\tdefaults 0 1\r\n\n  /dev/sdb none swap sw";
        let (added, replaced) = merged(others);
        assert_eq!(
            (added.as_str(), replaced),
            (&*format!("{others}\n{LINE}\n"), 0)
        );
        assert_eq!(merged(&added), (added.clone(), 1));
        let older = "helio://old/v /photos/ heliofs ro 0 0\n";
        let twice = format!("# first\n{older}proc /proc proc\n{older}");
        let once = format!("# first\n{LINE}\nproc /proc proc\n");
        assert_eq!(merged(&twice), (once, 2));
        assert_eq!(merged(""), (format!("{LINE}\n"), 0));
        let foreign = "server:/photos /photos nfs defaults 0 0";
        assert_eq!(merge(foreign.as_bytes(), LINE), Err(foreign.to_owned()));
    }

    #[test]
    fn other_white_space_is_part_of_a_mount_point() {
        let other = "helio://a/w /photos\u{3000}2026 heliofs ro 0 0\n";
        assert_eq!(merged(other), (format!("{other}{LINE}\n"), 0));
    }

    #[test]
    fn blanks_in_names_don_t_end_a_field() {
        assert_eq!(escape("/my photos\\x"), "/my\\040photos\\134x");
    }
}
