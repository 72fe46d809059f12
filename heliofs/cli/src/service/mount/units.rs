//! The transient systemd units that give a background mount its place in a shutdown.
//!
//! A shutdown stops these in order:
//!
//! 1. Logins, cron and whatever else is ordered after remote-fs.target.
//! 2. The *gate*, which runs nothing. With `nofail`, no other rule makes the next step wait for them.
//! 3. systemd's own mount unit, after the services that require it. That fails if the mount is busy.
//! 4. The *stopper*, which waits until the mount is free, and until its process has flushed and exited.
//! 5. The network, and a node or a proxy on the same host.
//!
//! The processes run in a scope of their own, so that they do not end with the login that started
//! them. That scope has no ordering itself, because its start would then wait for the network, and
//! cloud-init runs `mount -a` from a unit for which the network waits.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::program;
use crate::service::systemd;
use crate::show::failure::Outcome;
use crate::show::{output, units};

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
    /// Returns `None` if the mount stays in the unit of its caller. A service that runs `heliofs mount`
    /// owns that process, and might count as stopped without it.
    pub(crate) fn plan(mount_point: &Path, is_from_fstab: bool) -> Option<Self> {
        let is_of_service =
            || systemd::unit_of(std::process::id()).is_some_and(|unit| unit.ends_with(".service"));
        if !systemd::is_manager() || !is_from_fstab && is_of_service() {
            return None;
        }
        let scope = scope_options().inspect_err(|failure| {
            output::note(format_args!(
                "warning: a shutdown may end this mount before its programs: {failure}"
            ));
        });
        Some(Self {
            stem: format!("heliofs-mount-{}", &units::random_hex()[..8]),
            mount_point: mount_point.to_owned(),
            scope: scope.ok()?,
        })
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
        let mount = quote(&systemd::run("systemd-escape", arguments)?);
        let program = quote(&program::installed()?.to_string_lossy());
        // `@` sets the program's name, because it behaves differently as `mount.heliofs`.
        let stopper = [
            "After=network.target network-online.target remote-fs-pre.target".to_owned(),
            format!("Before={mount}"),
            format!("ExecStop=@{program} heliofs mount-stop {}.scope", self.stem),
            format!("TimeoutStopSec={STOP_TIMEOUT}"),
        ];
        self.start(
            "-stopper.service",
            "Final flush of the heliofs mount",
            &stopper,
        )?;
        let gate = [
            format!("After={mount}"),
            "Before=remote-fs.target".to_owned(),
        ];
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

/// Finds the options with which this systemd starts a scope.
fn scope_options() -> Outcome<Vec<String>> {
    let tried = |more: Option<&str>| -> Outcome<Vec<String>> {
        let options = [
            "--scope",
            "--quiet",
            "--collect",
            "--property=DefaultDependencies=no",
        ];
        let options: Vec<&str> = options.into_iter().chain(more).collect();
        systemd::run("systemd-run", options.iter().chain(&["/bin/true"]))?;
        Ok(options.into_iter().map(str::to_owned).collect())
    };
    // Newer versions would stop the keeper when its worker runs out of memory. Older ones reject this.
    tried(Some("--property=OOMPolicy=continue")).or_else(|_| tried(None))
}

/// One word of a property. Source: systemd.syntax(7), "Quoting".
fn quote(word: &str) -> String {
    format!("\"{}\"", word.replace('\\', r"\\").replace('"', "\\\""))
}
