//! Gives a run a folder, a process and namespaces of its own: whatever ends it takes all its mounts, hosts and links along.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use heliofs_jepsen::Verdict;

use super::programs::Programs;
use super::run::{Outcome, Plan};
use crate::support::KEEP_SCRATCH;

/// The file that a run's folder has first.
pub(crate) const PLAN: &str = "plan.json";

/// Set in a process that has its namespaces.
const INSIDE: &str = "HELIOFS_JEPSEN_INSIDE";

/// Runs its arguments. A process that waits for a frozen disk can't be killed, and would keep the namespaces for ever.
/// No signal ends the shell itself: Ctrl-C brings two, and the second would break the thawing off.
/// The data is bound to a path that has no spaces and that unprivileged workloads can traverse.
/// The namespace starts with copies of the host's heliofs mounts, which would block their unmount
/// until the run ends. Only root may drop them.
const SHELL: &str = r#"
umask 022
findmnt -nlo TARGET -t fuse.heliofs | xargs -rd "\n" -n1 umount -icln 2>/dev/null
ip link set lo up && mount -t tmpfs tmpfs /run && mkdir /run/netns || exit
mkdir /run/data && mount --bind "$TMPDIR" /run/data && TMPDIR=/run/data || exit
trap 'findmnt -nlo TARGET -t ext4 | grep -F "$TMPDIR/" | xargs -rd "\n" -n1 fsfreeze --unfreeze 2>/dev/null' EXIT
setpriv --pdeathsig KILL "$0" "$@" &
trap 'kill -KILL $! 2>/dev/null' INT TERM HUP
wait $!
"#;

/// The programs under test.
pub(crate) struct Builds {
    pub(crate) usual: PathBuf,
    pub(crate) other: Option<PathBuf>,
    pub(crate) mounts: Option<PathBuf>,
}

/// Whether a run tells its faults on the terminal, or in its folder.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Watched {
    Yes,
    No,
}

pub(crate) fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Runs what follows in new namespaces, where every user is root.
fn unshare() -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "TERM", "unshare"])
        .args((!crate::is_root()).then_some("--map-root-user"))
        .args(["--mount", "--net", "--propagation", "private"])
        .stdin(Stdio::null());
    command
}

/// Errors: this user can't mount, or gets no namespaces.
pub(crate) fn check_machine() -> anyhow::Result<()> {
    let fuse = File::options().read(true).write(true).open("/dev/fuse");
    fuse.context("/dev/fuse can't be opened: run this as root, or give the device mode 666")?;
    let tried = unshare().arg("true").output();
    let tried = tried.context("setpriv can't be run: install util-linux")?;
    ensure!(
        tried.status.success(),
        "this user gets no namespaces: run this as root ({})",
        String::from_utf8_lossy(&tried.stderr).trim()
    );
    Ok(())
}

/// Runs `plan` in `folder`, which is emptied first. The disks of nodes, mounts and bucket lie in its `data`, and stay unless the run
/// is valid.
pub(crate) fn launch(
    plan: &Plan,
    builds: &Builds,
    folder: &Path,
    watched: Watched,
) -> anyhow::Result<Outcome> {
    if folder.join(PLAN).exists() {
        fs::remove_dir_all(folder).context("removing what an earlier run left")?;
    }
    fs::create_dir_all(folder).with_context(|| format!("making {}", folder.display()))?;
    let folder = folder.canonicalize()?;
    fs::write(folder.join(PLAN), serde_json::to_vec_pretty(plan)?)?;
    let data = folder.join("data");
    let programs = Programs::make(&data, builds)?;
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = unshare();
    command
        .args(["bash", "-c", SHELL])
        .arg(std::env::current_exe()?)
        .arg("play")
        .arg(&folder)
        .env("PATH", format!("{}:{path}:/usr/sbin", programs.display()))
        .env("TMPDIR", &data)
        // A process that lacks bucket credentials must fail, not look for an instance role.
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .envs([(INSIDE, "1"), (KEEP_SCRATCH, "1")]);
    // No web proxy can be reached from there, and the usual exceptions name loopback only.
    for name in [
        "http_proxy",
        "HTTP_PROXY",
        "https_proxy",
        "HTTPS_PROXY",
        "all_proxy",
        "ALL_PROXY",
    ] {
        command.env_remove(name);
    }
    if watched == Watched::No {
        let log = File::create(folder.join("harness.log"))?;
        command.stdout(log.try_clone()?).stderr(log);
    }
    let ended = command.status()?;
    let outcome = Outcome::load(&folder)
        .unwrap_or_else(|| Outcome::void(plan, format!("the harness left no result ({ended})")));
    if outcome.verdict() == Verdict::Valid {
        fs::remove_dir_all(&data).context("removing the run's data")?;
    }
    Ok(outcome)
}
