//! Finds the commit that `heliofs version` prints, and passes it on as `BUILT_FROM_COMMIT`.

use std::env;
use std::path::Path;
use std::process::Command;

/// The workspace, seen from this package, which is where cargo runs the script.
const ROOT: &str = "../..";

/// The files that the program is built from, as git pathspecs.
const SOURCES: [&str; 4] = ["*/src/*", "*.proto", "*Cargo.*", "*/build.rs"];

fn main() {
    println!("cargo::rerun-if-env-changed=HELIOFS_COMMIT");
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = match env::var("HELIOFS_COMMIT") {
        Ok(given) if !given.trim().is_empty() => Some(given.trim().to_owned()),
        _ if is_release => checked_out(),
        // Following HEAD would rebuild the program and its tests after every commit, and not
        // following it would leave a wrong commit in them. Other profiles therefore have none.
        _ => None,
    };
    let commit = commit.unwrap_or_default();
    println!("cargo::rustc-env=BUILT_FROM_COMMIT={commit}");
}

/// The commit of the workspace's own repository, with `-dirty` if the sources differ from it.
fn checked_out() -> Option<String> {
    // A prefix means that git has found a repository that merely encloses a source tarball.
    if !git(&["rev-parse", "--show-prefix"])?.is_empty() {
        return None;
    }
    // A repository without this file in its HEAD is somebody else's.
    git(&["cat-file", "-e", "HEAD:heliofs/cli/build.rs"])?;
    watch_head()?;
    for file in git(&[&["ls-files", "--"], &SOURCES[..]].concat())?.lines() {
        watch(file);
    }
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    let changed = git(&[&["status", "--porcelain", "-uno", "--"], &SOURCES[..]].concat())?;
    Some(commit + if changed.is_empty() { "" } else { "-dirty" })
}

/// Watches the files that change when HEAD moves. In a worktree they are outside of the workspace.
fn watch_head() -> Option<()> {
    let locate = |name: &str| git(&["rev-parse", "--git-path", name]);
    watch(locate("HEAD")?);
    let common = git(&["rev-parse", "--git-common-dir"])?;
    if watch(format!("{common}/reftable")) {
        watch(locate("reftable")?);
    } else if let Some(branch) = git(&["symbolic-ref", "--quiet", "HEAD"]) {
        // A packed branch has no file until its next commit, which then changes the directory.
        Path::new(&locate(&branch)?).ancestors().any(watch);
    }
    Some(())
}

/// Has cargo run this script again when `path` changes. Returns false if it does not exist: cargo
/// would take a missing path for one that changes with every build.
fn watch(path: impl AsRef<Path>) -> bool {
    let path = Path::new(ROOT).join(path);
    let exists = path.exists();
    if exists {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    exists
}

/// The output of a git command in the workspace, or `None` if git is missing or fails.
fn git(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    git.current_dir(ROOT).arg("--no-optional-locks");
    // In a git hook these point to the repository that runs the hook.
    for name in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        git.env_remove(name);
    }
    let output = git.args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
