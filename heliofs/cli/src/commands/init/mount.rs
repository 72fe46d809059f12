//! `heliofs init mount`: installs a client's bundle, and mounts its volume now and at every boot.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use heliofs_sdk::internal::whole_file::PRIVATE;

use super::bundle::Bundle;
use super::place::{PUBLIC, Place, parse_name};
use super::{Report, fstab};
use crate::service::mount::options::check_mount_point;
use crate::service::systemd;
use crate::show::failure::{Failure, Outcome, While};

/// From which file, and where.
#[derive(Args)]
pub(crate) struct Options {
    /// The volume's .client file, or `-` for standard input.
    file: PathBuf,
    /// The mount point. It is created if it is missing.
    directory: String,
    /// Additional mount options, separated by commas, such as cache-size=50G or
    /// passphrase-file=FILE.
    #[arg(short = 'o', value_name = "OPTIONS", value_delimiter = ',')]
    options: Vec<String>,
    #[command(flatten)]
    place: Place,
}

/// Whether a volume is mounted there.
///
/// Errors: the directory has files, which a mount from fstab would hide.
fn is_mounted(directory: &str) -> Outcome<bool> {
    let Ok(path) = fs::canonicalize(directory) else {
        return Ok(false);
    };
    let mount =
        fuse_client::mount::containing(&path).while_(format_args!("inspect {directory}"))?;
    if mount.is_some_and(|it| it.mount_point == path) {
        return Ok(!fuse_client::mount::is_dead(&path));
    }
    check_mount_point(directory, false).map(|_| false)
}

pub(super) fn run(options: &Options, report: &mut Report) -> Outcome {
    let Bundle::Client(client) = Bundle::read(&options.file)? else {
        return Err(
            Failure::usage("this file is for a node, and has the cluster's secrets")
                .hint("`heliofs init client` writes a file for clients"),
        );
    };
    let (place, directory) = (&options.place, &options.directory);
    let name = parse_name(&client.name).map_err(Failure::usage)?;
    let (token_file, ca_file) = (
        format!("/etc/heliofs/{name}.token"),
        format!("/etc/heliofs/{name}.pem"),
    );
    let mut mount_options = vec![
        format!("token-file={token_file}"),
        format!("tls-ca={ca_file}"),
    ];
    let given = fstab::Entry {
        url: client.url.clone(),
        directory: directory.clone(),
        options: [&mount_options[..], &options.options].concat(),
    };
    let mut urls = vec![client.url];
    if !given.parse()?.stages() {
        urls.extend(client.others);
        // After a power cut, this host may be back before the nodes of its region.
        mount_options.extend((urls.len() > 1).then(|| "needs-source".to_owned()));
        mount_options.extend(client.is_mirror.then(|| "follow-promotion".to_owned()));
    } else if client.is_mirror || !client.others.is_empty() {
        let note = "with the option writeback, this mount does not follow a promotion";
        report.done.push(note.to_owned());
    }
    mount_options.extend(options.options.iter().cloned());
    let entry = fstab::Entry {
        url: urls.join(","),
        directory: directory.clone(),
        options: mount_options,
    };
    entry.check(place)?;
    let is_mounted = place.is_this_machine() && is_mounted(directory)?;
    let conflict = entry.conflict(place)?;
    if let Some(line) = conflict.as_ref().filter(|_| !place.may_replace()) {
        return Err(
            Failure::new(format!("fstab has another entry for {directory}: {line}")).hint(
                "use --force to replace it, and repeat the options that you want to keep with -o",
            ),
        );
    }
    let token = format!("{}\n", client.token);
    place.check(&token_file, token.as_bytes())?;
    place.check(&ca_file, client.ca.as_bytes())?;
    place.replace(&token_file, token.as_bytes(), PRIVATE, None, report)?;
    place.replace(&ca_file, client.ca.as_bytes(), PUBLIC, None, report)?;
    entry.write(place, report)?;
    if !place.at(directory).exists() && !fuse_client::mount::is_dead(&place.at(directory)) {
        fs::create_dir_all(place.at(directory)).while_(format_args!("create {directory}"))?;
    }
    if !place.is_this_machine() {
        return Ok(());
    }
    if systemd::is_manager() {
        systemd::run("systemctl", ["daemon-reload"])?;
    }
    if is_mounted {
        report.done.push(format!(
            "a volume is already mounted at {directory}; a changed entry applies to the next mount"
        ));
        let word = super::shell_word(directory);
        let remount = conflict.map(|_| format!("umount {word} && mount {word}"));
        report.next.extend(remount);
        return Ok(());
    }
    // The entry must work at boot, which has none of these variables.
    let mut mount = Command::new("mount");
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"HELIOFS_") {
            mount.env_remove(name);
        }
    }
    systemd::output_of(mount.args(["--target", directory]))?;
    report
        .done
        .push(format!("{} is mounted at {directory}", entry.url));
    Ok(())
}
