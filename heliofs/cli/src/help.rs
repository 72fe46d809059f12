//! The overview of `heliofs --help`, and the examples of the common commands.

use clap::{Command, CommandFactory};

use crate::cli::Cli;

/// The commands by task. Clap would list them under one heading.
const GROUPS: [(&str, &str); 8] = [
    ("Set up", "up init format cert admin auth"),
    ("Run a service", "meta gateway proxy console csi"),
    ("Mount", "mount umount upgrade warmup losses staging"),
    (
        "Work with files",
        "sync clone snapshot quota rmr summary info",
    ),
    (
        "Monitor and measure",
        "status stats profile lsof changelog bench objbench",
    ),
    ("Maintain", "config raft evict fsck gc compact destroy"),
    ("Replicate and recover", "mirror backup restore dump load"),
    ("About this program", "version"),
];

/// The command line, with its commands grouped in `--help`.
pub(crate) fn command_line() -> Command {
    let root = Cli::command();
    let (heading, literal) = (
        root.get_styles().get_header(),
        root.get_styles().get_literal(),
    );
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (task, names) in GROUPS {
        template += &format!("\n{heading}{task}:{heading:#}\n");
        for name in names.split(' ') {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.expect("a test compares the groups with the commands");
            template += &format!("  {literal}{name:<9}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{heading}Options:{heading:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

pub(crate) const HELIOFS: &str = "\
Examples:
  # Try heliofs on this machine.
  heliofs up

  # Create a volume in a running cluster, mount it and check the cluster.
  heliofs format helio://10.0.0.1 photos --storage s3 --bucket https://s3.example/photos
  heliofs mount helio://10.0.0.1/photos /mnt/photos
  heliofs status helio://10.0.0.1

  # Instead of a META-URL, name a path in a mount, or a name saved with `heliofs auth`.
  heliofs backup status /mnt/photos

Run `heliofs COMMAND --help` for the options of a command.";

pub(crate) const UP: &str = "\
Examples:
  # Mount a local volume at ~/volume until you press Ctrl-C.
  heliofs up --mount ~/volume";

pub(crate) const INIT: &str = "\
Examples:
  # Prepare a cluster, and then start a node on each of its hosts.
  heliofs init cluster west 10.1.0.1 10.1.0.2 10.1.0.3
  heliofs init node west-10.1.0.1.node

  # Issue a token for a volume, and then mount the volume on a client.
  heliofs init client photos west
  heliofs init mount west-photos.client /photos";

pub(crate) const FORMAT: &str = "\
Examples:
  # Create a volume on S3, with the credentials in HELIOFS_ACCESS_KEY and HELIOFS_SECRET_KEY.
  heliofs format helio://10.0.0.1 photos --bucket https://photos.s3.eu-west-1.amazonaws.com";

pub(crate) const META: &str = "\
Examples:
  # Run one of three nodes. They form their cluster once all of them run.
  heliofs meta --listen 10.0.0.1 --peers 10.0.0.1,10.0.0.2,10.0.0.3 --data-dir node --token-file token

To run nodes under systemd and with TLS, see `heliofs init --help`.";

pub(crate) const GATEWAY: &str = "\
Examples:
  # Serve a volume to the S3 and Swift clients of this machine.
  heliofs gateway helio://10.0.0.1/photos 127.0.0.1:9000";

pub(crate) const UMOUNT: &str = "\
Examples:
  # Flush all data, unmount, and wait for the mount's process to exit.
  heliofs umount /mnt/photos";

pub(crate) const STATUS: &str = "\
Examples:
  # Check a cluster by the address of a node, or by one of its mounts.
  heliofs status helio://10.0.0.1
  heliofs status /mnt/photos";

pub(crate) const SYNC: &str = "\
Examples:
  # Copy a prefix of a bucket into a volume, without a mount.
  heliofs sync s3://old-photos/2025/ helio://10.0.0.1/photos/2025/";

pub(crate) const SNAPSHOT: &str = "\
Examples:
  # Keep the present state of a directory below /.snapshots.
  heliofs snapshot create /mnt/photos/2025";

pub(crate) const QUOTA: &str = "\
Examples:
  # Limit a directory, and then a user.
  heliofs quota set /mnt/photos/team --capacity 100G --inodes 1000000
  heliofs quota set /mnt/photos --uid 1000 --capacity 10G";

pub(crate) const FSCK: &str = "\
Examples:
  # Check the metadata, and read every byte of the data.
  heliofs fsck helio://10.0.0.1/photos --level data";

pub(crate) const MIRROR: &str = "\
Examples:
  # Show how far a mirror is behind, and what its promotion would do.
  heliofs mirror status helio://10.2.0.1
  heliofs mirror promote helio://10.2.0.1/photos --source-token-file west.token --dry-run";

pub(crate) const BACKUP: &str = "\
Examples:
  # Check a volume's backup, and name the present moment so that you can return to it.
  heliofs backup status helio://10.0.0.1/photos
  heliofs backup mark helio://10.0.0.1/photos before-migration";

pub(crate) const RESTORE: &str = "\
Examples:
  # Restore an earlier version of a file beside the present one.
  heliofs restore /mnt/photos/index.db --at 18:00 --to /mnt/photos/index.old";

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|it| !it.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|it| it.1.split(' ')).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        let root = Cli::command();
        let texts = root.get_subcommands().chain([&root]);
        let text: String = texts
            .filter_map(Command::get_after_help)
            .map(|it| format!("{it}\n").replace("\\\n", ""))
            .collect();
        let examples: Vec<&str> = text
            .lines()
            .filter(|it| it.starts_with("  heliofs "))
            .collect();
        assert!(examples.len() > 20, "{examples:?}");
        for example in examples {
            let words = example.split('\'').enumerate().flat_map(|(place, part)| {
                let is_quoted = place % 2 == 1;
                if is_quoted {
                    vec![part]
                } else {
                    part.split_whitespace().collect()
                }
            });
            if let Err(error) = Cli::try_parse_from(words) {
                panic!("{example}: {error}");
            }
        }
    }
}
