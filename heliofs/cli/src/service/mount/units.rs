//! The transient systemd units that give a background mount its place in a shutdown.
//!
//! A shutdown stops these in order:
//!
//! 1. Logins, cron and whatever else is ordered after remote-fs.target.
//! 2. The *gate*, which runs nothing. With `nofail`, no other rule makes the next step wait for them.
//! 3. systemd's own mount unit, after the services that require it. That fails if the mount is busy.
//! 4. The *stopper*, which waits until the mount is free, and until its process has flushed and exited.
//! 5. The network, a node on the same host, local disks, and whatever else the mount unit needs.
//!
//! The processes run in a scope of their own, so that they do not end with the login that started
//! them. That scope has no ordering itself, because its start would then wait for the network, and
//! cloud-init runs `mount -a` from a unit for which the network waits.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::slice;

use super::program;
use crate::service::systemd;
use crate::show::failure::Outcome;
use crate::show::{output, units};

/// Logins and cron are ordered after this.
const USERS: &str = "remote-fs.target";

/// Longer than `heliofs mount-stop` can take.
const STOP_TIMEOUT: &str = "200s";

/// The units of one mount.
pub(crate) struct Units {
    /// What their names begin with.
    stem: String,
    mount_point: PathBuf,
    /// The options of `systemd-run` for the scope.
    scope: Vec<String>,
}

impl Units {
    /// Returns `None` if the mount stays in the unit of its caller.
    ///
    /// Errors: systemd does not answer, or cannot start a scope.
    pub(crate) fn plan(mount_point: &Path, is_from_fstab: bool) -> Outcome<Option<Self>> {
        if !systemd::is_manager() || !is_from_fstab && is_owned_by_service()? {
            return Ok(None);
        }
        Ok(Some(Self {
            stem: format!("heliofs-mount-{}", &units::random_hex()[..8]),
            mount_point: mount_point.to_owned(),
            scope: scope_options()?,
        }))
    }

    /// The words to put before a command line. The process keeps its ID and its process group.
    pub(crate) fn launcher(&self) -> Vec<OsString> {
        let mut words = vec!["systemd-run".to_owned()];
        words.extend(self.scope.iter().cloned());
        words.extend(self.naming(".scope", "heliofs mount"));
        words.push("--".to_owned());
        words.into_iter().map(OsString::from).collect()
    }

    /// Starts the gate and the stopper, once the volume is mounted. They end with the scope.
    pub(crate) fn order_shutdown(&self) -> Outcome {
        let arguments = [
            "--path".as_ref(),
            "--suffix=mount".as_ref(),
            self.mount_point.as_os_str(),
        ];
        let unit = systemd::run("systemd-escape", arguments)?;
        let needed = systemd::show("After", slice::from_ref(&unit))?;
        let (mount, program) = (
            quote(&unit),
            quote(&program::installed()?.to_string_lossy()),
        );
        let mut stopper = vec![
            "After=network.target network-online.target remote-fs-pre.target local-fs.target"
                .to_owned(),
            format!("Before={mount}"),
            // `@` sets the program's name, because it behaves differently as `mount.heliofs`.
            format!("ExecStop=@{program} heliofs mount-stop {}.scope", self.stem),
            format!("TimeoutStopSec={STOP_TIMEOUT}"),
        ];
        stopper.extend(needed.iter().map(|it| format!("After={}", quote(it))));
        self.start(
            "-stopper.service",
            "Final flush of the heliofs mount",
            &stopper,
        )?;
        // The gate would close a cycle, which systemd breaks by skipping any one of its steps.
        if leads_to(USERS, needed)? {
            return Ok(());
        }
        let gate = [format!("After={mount}"), format!("Before={USERS}")];
        self.start("-gate.service", "Users of the heliofs mount", &gate)
    }

    fn start(&self, suffix: &str, what: &str, properties: &[String]) -> Outcome {
        let mut arguments =
            Vec::from(["--no-block", "--collect", "--remain-after-exit"].map(str::to_owned));
        arguments.extend(self.naming(suffix, what));
        let binding = format!("BindsTo={}.scope", self.stem);
        let common = [
            "Type=oneshot",
            "DefaultDependencies=no",
            "IgnoreOnIsolate=yes",
            "Conflicts=umount.target",
            "Before=umount.target",
            &binding,
        ];
        let all = common
            .into_iter()
            .chain(properties.iter().map(String::as_str));
        arguments.extend(all.map(|it| format!("--property={it}")));
        arguments.push("/bin/true".to_owned());
        systemd::run("systemd-run", arguments).map(drop)
    }

    fn naming(&self, suffix: &str, what: &str) -> [String; 2] {
        [
            format!("--unit={}{suffix}", self.stem),
            format!(
                "--description={what} at {}",
                output::name(self.mount_point.to_string_lossy())
            ),
        ]
    }
}

/// Whether this process is in a service that would stop the mount with itself, or that would count as
/// stopped without it. Others, such as cron and sshd, leave their processes behind.
fn is_owned_by_service() -> Outcome<bool> {
    let unit = systemd::unit_of(std::process::id()).filter(|it| it.ends_with(".service"));
    let Some(unit) = unit else {
        return Ok(false);
    };
    let is = |property: &str, values: &[&str]| -> Outcome<bool> {
        let found = systemd::show(property, slice::from_ref(&unit))?;
        Ok(found.iter().any(|it| values.contains(&it.as_str())))
    };
    Ok(!is("KillMode", &["process", "none"])? || is("Type", &["forking"])?)
}

/// Whether one of `units` is `target`, or is ordered after it through any others.
fn leads_to(target: &str, mut units: Vec<String>) -> Outcome<bool> {
    let mut seen = BTreeSet::new();
    loop {
        units.retain(|unit| seen.insert(unit.clone()));
        if units.is_empty() || seen.contains(target) {
            return Ok(seen.contains(target));
        }
        units = systemd::show("After", &units)?;
    }
}

/// Finds the options with which this systemd starts a scope.
fn scope_options() -> Outcome<Vec<String>> {
    let mut options = vec![
        "--scope",
        "--quiet",
        "--collect",
        "--property=DefaultDependencies=no",
        // Versions from 253 on would stop the keeper when its worker runs out of memory.
        "--property=OOMPolicy=continue",
        // Versions from 254 on know this, and later ones would expand a `$` in a path.
        "--expand-environment=no",
    ];
    let required = options.len() - 2;
    while let Err(failure) = systemd::run("systemd-run", options.iter().chain(&["/bin/true"])) {
        if options.len() == required {
            return Err(failure);
        }
        options.pop();
    }
    Ok(options.into_iter().map(str::to_owned).collect())
}

/// One word of a property. Source: systemd.syntax(7), "Quoting".
fn quote(word: &str) -> String {
    format!("\"{}\"", word.replace('\\', r"\\").replace('"', "\\\""))
}
