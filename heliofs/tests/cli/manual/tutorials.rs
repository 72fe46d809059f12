//! Runs the shell blocks of a page as they are printed.
//!
//! All `sh` blocks of a page run in order in one `bash -e`. A `text` block is the exact end of the
//! standard output of the `sh` block before it. A `console` block is a sample that varies between
//! runs, and is not compared.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::markdown::{Page, repository};
use crate::support::cluster::HELIOFS;
use crate::support::{Process, need_root_and_fuse, scratch};

/// Ends a page whose `until` loop waits for something that never happens.
const WITHIN: Duration = Duration::from_secs(180);

/// Prepares the new namespaces, runs the page, and checks that the page cleaned up after itself.
///
/// The new mount namespace starts with copies of other tests' mounts, which would keep those alive
/// after their tests unmount them. The private directories hide the machine's own tokens, logs and
/// caches. When this shell exits, the kernel kills every process in its PID namespace.
const SANDBOX: &str = r#"
grep -E '^[^ ]+ [^ ]+ fuse(\.[^ ]+)? ' /proc/mounts | cut -d' ' -f2 | sort -r | while read -r path; do
    umount --lazy --internal-only --no-canonicalize "$path" || echo "$path was already gone"
done
ip link set lo up
for directory in /run /var/log /var/cache /etc/heliofs; do
    if [ -d $directory ]; then mount -t tmpfs tmpfs $directory; fi
done
cd
bash -e "$1" || { tail -n 30 /var/log/heliofs.log ./*/*.log; exit 1; }
if grep -F " $HOME/" /proc/mounts; then echo "the page left these mounts behind"; exit 1; fi
"#;

/// What a page left behind.
struct Finished(tempfile::TempDir);

impl Finished {
    fn home(&self) -> PathBuf {
        self.0.path().join("home")
    }

    /// The names in the home directory that `ls` would show.
    fn visible_files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.home()).unwrap();
        let names = entries.map(|it| it.unwrap().file_name().into_string().unwrap());
        names.filter(|name| !name.starts_with('.')).collect()
    }
}

/// Runs a page. The error names the block that failed or printed something else.
fn follow(text: &str) -> Result<Finished, String> {
    need_root_and_fuse();
    let finished = Finished(scratch());
    let (folder, home) = (finished.0.path(), finished.home());
    fs::create_dir(&home).unwrap();
    fs::create_dir(folder.join("bin")).unwrap();
    symlink(HELIOFS, folder.join("bin/heliofs")).unwrap();

    let output_of = |line: usize| folder.join(format!("output-{line}"));
    let (mut script, mut promises, mut last_commands) = (String::new(), Vec::new(), None);
    for block in Page::parse(text).blocks {
        let (line, content) = (block.line, block.lines.join("\n") + "\n");
        match block.language {
            "sh" => {
                let output = output_of(line);
                script += &format!("echo \"block at line {line}, after $SECONDS s\" >&2\n");
                script += &format!("exec >> '{}'\n{content}", output.display());
                last_commands = Some(line);
            }
            "text" => promises.push((last_commands.expect("output follows commands"), content)),
            "console" => {}
            other => return Err(format!("the block at line {line} is marked {other:?}")),
        }
    }
    assert!(!promises.is_empty(), "the page promises no output");
    let (sandbox_file, script_file) = (folder.join("sandbox.sh"), folder.join("page.sh"));
    fs::write(&sandbox_file, SANDBOX).unwrap();
    fs::write(&script_file, script).unwrap();

    // `env -i` drops the caller's HELIOFS_, AWS_ and XDG_ variables.
    let path = std::env::var("PATH").unwrap();
    let mut shell = Process::start("page", &folder.join("log"), Path::new("env"), |env| {
        env.arg("-i")
            .arg(format!("HOME={}", home.display()))
            .arg(format!("PATH={}/bin:{path}", folder.display()))
            .args(["unshare", "--net", "--mount", "--pid", "--kill-child"])
            .args(["--mount-proc", "bash", "-e"])
            .args([&sandbox_file, &script_file]);
    });
    if !shell.wait(WITHIN).success() {
        return Err(format!("the last block failed:\n{}", shell.log()));
    }
    for (line, promised) in promises {
        let printed = fs::read_to_string(output_of(line)).unwrap();
        if !format!("\n{printed}").ends_with(&format!("\n{promised}")) {
            return Err(format!(
                "the block at line {line} printed {printed:?} instead of {promised:?}"
            ));
        }
    }
    Ok(finished)
}

fn follow_guide(page: &str) -> Finished {
    let text = fs::read_to_string(repository().join("docs/guide").join(page)).unwrap();
    follow(&text).unwrap_or_else(|why| panic!("{page}: {why}"))
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_getting_started_page_works_as_printed() {
    let finished = follow_guide("start.md");
    assert_eq!(finished.visible_files(), [""; 0]);
    // The page says where `heliofs up` keeps its files.
    assert!(finished.home().join(".local/share/heliofs/meta").is_dir());
}

/// The reader has just run `make install`, and the checkout has a directory named `heliofs`.
#[test]
#[ignore = "needs root and FUSE"]
fn the_readme_mounts_a_volume_from_within_the_checkout() {
    let readme = fs::read_to_string(repository().join("README.md")).unwrap();
    let line = readme.lines().find(|it| it.starts_with("heliofs up"));
    let command = line.unwrap().split('#').next().unwrap();
    let page = format!(
        r#"```sh
mkdir -p checkout/heliofs/src && cd checkout
heliofs up 2>&1 | grep -e '--mount DIR'
{command} >~/.said &
until grep -s 'mounted at' ~/.said; do kill -0 $!; sleep 0.1; done
volume=$(sed -n 's/^heliofs is mounted at //p' ~/.said)
echo stored >"$volume/file" && cat "$volume/file"
kill $! && wait $!
```
```text
stored
```
"#
    );
    let finished = follow(&page).unwrap_or_else(|why| panic!("{why}"));
    assert_eq!(finished.visible_files(), ["checkout"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_failover_runbook_works_as_printed() {
    assert_eq!(follow_guide("failover.md").visible_files(), [""; 0]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_page_fails_if_a_command_fails_or_prints_something_else() {
    let failure = |commands: &str| {
        let page = format!("```sh\n{commands}\n```\n```text\nright\n```\n");
        follow(&page).err().unwrap_or_default()
    };
    assert_eq!(failure("echo right"), "");
    assert!(failure("echo not right").contains("line 1 printed \"not right\\n\""));
    assert!(failure("heliofs no-such-command\necho right").contains("the last block failed"));
}
