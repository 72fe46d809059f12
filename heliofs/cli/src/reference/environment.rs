//! Generates `docs/reference/environment.md`, and checks it against the product's source.

use std::collections::{BTreeMap, BTreeSet};

use super::pages::{assert_current, names_in_source, table};
use super::{link, variable, visible_commands};

const INTRODUCTION: &str = "\
# Environment variables

A command-line option takes precedence over its variable. The systemd units read variables from \
`/etc/heliofs/NAME.env`, and those of metadata nodes from `/etc/default/heliofs`.
";

/// The variables that clap does not know, in sections: their names, and what they do.
const SECTIONS: &[(&str, &[(&str, &str)])] = &[
    (
        "Access tokens and encryption",
        &[
            (
                "HELIOFS_TOKEN",
                "The access token. It is used after `--token` and `--token-file`, and before \
                 `~/.config/heliofs/token` and `/etc/heliofs/token`.",
            ),
            (
                "HELIOFS_MIRROR_TOKEN_FILE",
                "The file with the access token of a mirror's source. It is used before \
                 `~/.config/heliofs/mirror-token` and `/etc/heliofs/mirror-token`.",
            ),
            (
                "HELIOFS_PASSPHRASE",
                "The passphrase of an encrypted volume, unless you give `--passphrase-file`.",
            ),
            (
                "HELIOFS_KEY_PASSPHRASE",
                "The passphrase that protects the RSA key in `--encrypt-key`.",
            ),
        ],
    ),
    (
        "Buckets",
        &[
            (
                "HELIOFS_ACCESS_KEY HELIOFS_SECRET_KEY",
                "Credentials for the bucket. `format` stores them in the cluster. A client uses \
                 them instead of the stored ones. For `sync` they belong to the source.",
            ),
            (
                "HELIOFS_BUCKET",
                "The bucket's address as seen from this client, instead of the stored one.",
            ),
            (
                "HELIOFS_ACCESS_KEY2 HELIOFS_SECRET_KEY2",
                "Credentials for the source bucket, on a client of a mirror that has a replica \
                 bucket. For `sync` they belong to the destination, for `fsck` to `--bucket2`, and \
                 for `load` to the former source's bucket.",
            ),
            (
                "HELIOFS_BUCKET2",
                "The source bucket's address as seen from a client of a mirror.",
            ),
            (
                "HELIOFS_ACCESS_KEY_FENCE HELIOFS_SECRET_KEY_FENCE",
                "Credentials for the fence store, if they differ from the bucket's.",
            ),
            (
                "HELIOFS_READ_ONLY_SECRET_KEY",
                "The secret key that belongs to `--read-only-access-key`.",
            ),
            (
                "ACCESS_KEY SECRET_KEY",
                "Fallbacks for `HELIOFS_ACCESS_KEY` and `HELIOFS_SECRET_KEY` in commands that set \
                 up a bucket, such as `format`.",
            ),
        ],
    ),
    (
        "AWS",
        &[
            (
                "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY",
                "The last fallback for bucket credentials. A client reads them if the volume has \
                 no stored credentials.",
            ),
            (
                "AWS_SESSION_TOKEN",
                "The session token of temporary credentials. Clients accept those, but `format` \
                 rejects them because the cluster would keep them after they expire.",
            ),
            (
                "AWS_PROFILE AWS_CONFIG_FILE AWS_SHARED_CREDENTIALS_FILE",
                "The profile that provides credentials, and the files that define it \
                 [default: `~/.aws/config` and `~/.aws/credentials`].",
            ),
            (
                "AWS_WEB_IDENTITY_TOKEN_FILE AWS_ROLE_ARN AWS_ROLE_SESSION_NAME \
                 AWS_ENDPOINT_URL_STS",
                "A role to assume with a web identity, if there are no other credentials.",
            ),
            (
                "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI AWS_CONTAINER_CREDENTIALS_FULL_URI \
                 AWS_CONTAINER_AUTHORIZATION_TOKEN AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
                "The container's role, which is tried next.",
            ),
            (
                "AWS_METADATA_ENDPOINT AWS_EC2_METADATA_SERVICE_ENDPOINT AWS_IMDSV1_FALLBACK",
                "The address of the instance metadata service, which is tried next, and whether \
                 IMDSv1 is allowed. Without an address the service is used on EC2 only.",
            ),
            (
                "AWS_EC2_METADATA_DISABLED",
                "If `true`, the instance metadata service is never used.",
            ),
            (
                "AWS_CA_BUNDLE",
                "A file with CA certificates (PEM) to trust for buckets and for the sources of \
                 credentials, in addition to the system's.",
            ),
            (
                "AWS_REGION AWS_DEFAULT_REGION",
                "The bucket's region, if neither `--region` nor its address names one.",
            ),
        ],
    ),
    (
        "Azure and Google Cloud Storage",
        &[
            (
                "AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_KEY AZURE_STORAGE_SAS_TOKEN",
                "The secret for an Azure container for which the cluster stores no credentials.",
            ),
            (
                "AZURE_CLIENT_ID AZURE_TENANT_ID AZURE_FEDERATED_TOKEN_FILE AZURE_CLIENT_SECRET \
                 AZURE_AUTHORITY_HOST",
                "A workload identity or a service principal, which is used after those secrets.",
            ),
            (
                "IDENTITY_ENDPOINT",
                "The service that provides a managed identity. Without it, only an Azure virtual \
                 machine asks the metadata service.",
            ),
            (
                "GOOGLE_APPLICATION_CREDENTIALS",
                "The credentials file for a GCS bucket for which the cluster stores none.",
            ),
            (
                "GOOGLE_CLOUD_PROJECT",
                "The project in which a missing GCS bucket is created [default: that of the key].",
            ),
            (
                "GCE_METADATA_HOST GCE_METADATA_IP",
                "Google's metadata service. Unless both are set, only a Compute Engine instance \
                 asks it.",
            ),
            (
                "NO_GCE_CHECK",
                "`true` prevents all requests to Google's metadata service.",
            ),
        ],
    ),
    (
        "Directories",
        &[
            ("HOME", "The base of the defaults below."),
            (
                "XDG_CONFIG_HOME",
                "Holds access tokens and what `heliofs auth` saves [default: `~/.config`].",
            ),
            (
                "XDG_DATA_HOME",
                "Holds the data of `heliofs up` and local buckets [default: `~/.local/share`].",
            ),
            (
                "XDG_CACHE_HOME",
                "Holds the disk caches of users other than root [default: `~/.cache`].",
            ),
            (
                "XDG_STATE_HOME",
                "Holds the log of background mounts of users other than root \
                 [default: `~/.local/state`].",
            ),
            (
                "XDG_RUNTIME_DIR",
                "Holds the list of running mounts of users other than root.",
            ),
            (
                "TMPDIR",
                "Holds temporary files. It is also the fallback for the cache, state and runtime \
                 directories [default: `/tmp`]. Backups are replayed there too [default: `/var/tmp`].",
            ),
        ],
    ),
    (
        "Logging and system integration",
        &[
            (
                "RUST_LOG",
                "A log filter such as `info,blockstore=debug`. It overrides `--verbose`.",
            ),
            (
                "FUSERMOUNT_PATH",
                "The helper that mounts and unmounts for users other than root \
                 [default: `fusermount3`, then `fusermount`].",
            ),
            (
                "NOTIFY_SOCKET",
                "The socket that receives readiness notifications. systemd sets it.",
            ),
            (
                "SYSTEMD_EXEC_PID",
                "Tells the mount helper that a remount comes from `systemctl reload`, which also \
                 upgrades the mount. systemd sets it.",
            ),
            (
                "PATH",
                "Where a mount that was started as `heliofs` finds its program for an upgrade.",
            ),
            (
                "LD_LIBRARY_PATH",
                "A mount passes on only the directories of the libraries that it has loaded. A \
                 worker that searched the mount would wait for itself.",
            ),
            (
                "HELIOFS_BACKGROUND_BUCKETS HELIOFS_BACKGROUND_CHILD HELIOFS_BACKGROUND_TOKEN",
                "A mount passes these to its background process. Do not set them.",
            ),
        ],
    ),
    (
        "Building",
        &[(
            "HELIOFS_COMMIT",
            "The commit that `heliofs version` prints. A release build asks git unless this is \
             set, so you need it for a source tarball or a development build.",
        )],
    ),
];

/// Names in the source that look like variables, but that the command does not read.
const NOT_READ: [&str; 9] = [
    // The compiler reads these.
    "BUILT_FROM_COMMIT",
    "CARGO_PKG_VERSION",
    "OUT_DIR",
    // `heliofs init` writes these for systemd, which expands them in a unit's command line.
    "BIND_ADDR",
    "DISK_FOLDER",
    // Only a build with the feature `planted` reads this one.
    "HELIOFS_PLANTED",
    // These are names of files.
    "CHOSEN_ID",
    "CURRENT_STATE",
    // This is a storage class.
    "DEEP_ARCHIVE",
];

/// The variables that stand in for options: each with its option and the commands that have it.
fn of_options() -> BTreeMap<(String, String), Vec<String>> {
    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for command in visible_commands() {
        for argument in command.get_arguments() {
            if let Some(name) = variable(argument) {
                let commands = found.entry((name.to_owned(), argument.to_string()));
                commands.or_default().push(link("commands.md", &command));
            }
        }
    }
    found
}

fn documented() -> BTreeSet<String> {
    let rows = SECTIONS.iter().flat_map(|(_, rows)| *rows);
    let direct = rows.flat_map(|(names, _)| names.split(' ').map(str::to_owned));
    let options = of_options().into_keys().map(|(name, _)| name);
    direct.chain(options).collect()
}

/// Names often reach `std::env` through a constant or a helper, so their spelling counts too.
fn is_variable(before: &str, word: &str) -> bool {
    let is_read = ["var(", "var_os(", "env = "]
        .iter()
        .any(|it| before.ends_with(it));
    let is_capitals = !word.contains(char::is_lowercase) && word.starts_with(char::is_uppercase);
    is_read || (is_capitals && word.contains('_') && !word.ends_with('_'))
}

#[test]
fn the_page_of_variables_is_current() {
    /// A longer list of commands would hide the rest of the table.
    const LISTED_MAX: usize = 5;
    let mut page = format!("{INTRODUCTION}\n## Defaults for options\n");
    let rows = of_options().into_iter().map(|((name, option), commands)| {
        let commands = match commands.len() {
            ..=LISTED_MAX => commands.join(", "),
            _ => "Every [command](commands.md) that has the option".to_owned(),
        };
        [format!("`{name}`"), format!("`{option}`"), commands]
    });
    page += &table(["Variable", "Option", "Commands"], rows);
    for (title, rows) in SECTIONS {
        page += &format!("\n## {title}\n");
        let names = |names: &str| format!("`{}`", names.replace(' ', "`, `"));
        let rows = rows.iter().map(|row| [names(row.0), row.1.to_owned()]);
        page += &table(["Variable", "Description"], rows);
    }
    assert_current("environment.md", &page);
}

#[test]
fn every_variable_that_the_source_reads_is_documented() {
    let (mut read, documented) = (names_in_source(is_variable), documented());
    read.retain(|name, _| !documented.contains(name) && !NOT_READ.contains(&name.as_str()));
    assert!(
        read.is_empty(),
        "add these to {}, then run `make docs`: {read:#?}",
        file!()
    );
}

#[test]
fn every_documented_variable_of_ours_is_still_read() {
    let read = names_in_source(is_variable);
    for name in documented() {
        // The build script is not scanned, and the code appends `_FENCE` to a shorter name.
        let is_ours = name.starts_with("HELIOFS_") && name != "HELIOFS_COMMIT";
        let literal = name.trim_end_matches("_FENCE");
        assert!(
            !is_ours || read.contains_key(literal),
            "nothing reads {name}"
        );
    }
}
