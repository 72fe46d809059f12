//! Whether systemd runs this host, and how its programs are called.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::show::failure::{Failure, Outcome, While};

/// Whether this process may ask systemd to manage its mounts and processes. It may not in a
/// container that merely shares the host's /run.
pub(crate) fn is_manager() -> bool {
    let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    nix::unistd::geteuid().is_root()
        && Path::new("/run/systemd/system").is_dir()
        && fs::read_to_string("/proc/1/comm").is_ok_and(|name| name == "systemd\n")
        && namespace("1") == namespace("self")
}

/// The name of the service, scope or mount that a process belongs to.
pub(crate) fn unit_of(pid: u32) -> Option<String> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    innermost_unit(&groups).map(str::to_owned)
}

/// Source: cgroups(7), "/proc files".
fn innermost_unit(groups: &str) -> Option<&str> {
    let is_unit = |name: &&str| {
        [".service", ".scope", ".mount"]
            .iter()
            .any(|it| name.ends_with(it))
    };
    groups
        .lines()
        .filter(|line| line.starts_with("0::") || line.contains(":name=systemd:"))
        .find_map(|line| line.rsplit('/').find(is_unit))
}

/// Runs a program, and returns its standard output.
///
/// Errors: it cannot be started, or fails. The message has its standard error.
pub(crate) fn run(
    program: &str,
    arguments: impl IntoIterator<Item: AsRef<OsStr>>,
) -> Outcome<String> {
    output_of(Command::new(program).args(arguments))
}

/// The same for a prepared command.
pub(crate) fn output_of(command: &mut Command) -> Outcome<String> {
    let output = command.stdin(Stdio::null()).output();
    let program = command.get_program().display();
    let output = output.while_(format_args!("run {program}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let said = said.trim().trim_start_matches("error: ");
        return Err(Failure::new(format!("{program} failed: {said}")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The values of a property, for all of these units together.
pub(crate) fn show(property: &str, units: &[String]) -> Outcome<Vec<String>> {
    let options = ["show", "--value", "--property", property, "--"];
    let shown = run(
        "systemctl",
        options.into_iter().chain(units.iter().map(String::as_str)),
    )?;
    // A name with a backslash may be quoted as for a shell.
    let unquoted = |word: &str| word.trim_matches('"').replace(r"\\", r"\");
    Ok(shown.split_whitespace().map(unquoted).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_belongs_to_the_innermost_unit_in_either_hierarchy() {
        for (groups, unit) in [
            ("0::/system.slice/cron.service\n", Some("cron.service")),
            (
                "0::/user.slice/user@0.service/app.slice/a.scope\n",
                Some("a.scope"),
            ),
            (
                "2:cpu:/b.service\n1:name=systemd:/system.slice/a.service/job\n0::/\n",
                Some("a.service"),
            ),
            ("0::/\n", None),
        ] {
            assert_eq!(innermost_unit(groups), unit, "{groups}");
        }
    }
}
