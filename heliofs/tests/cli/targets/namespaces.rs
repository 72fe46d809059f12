//! Mounts and commands in different PID namespaces that share /run.

use std::process::Command;

use super::VOLUME;
use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::{Cluster, need_root_and_fuse};

const SCRIPT: &str = r#"
# Copies of other tests' mounts would keep those from ending.
for other in $(findmnt -rnt fuse.heliofs -o TARGET); do umount -cl "$other" || true; done
mount -t tmpfs tmpfs /run
attach() {
    mkdir "$1"
    "${@:2}" "$HELIOFS" mount "$URL" "$1" --token-file token --cache-size 0 --cache-dir "$1.cache" >"$1.log" 2>&1 &
    until grep -qs mounted "$1.log"; do kill -0 $!; sleep 0.1; done
}
elsewhere() { unshare --pid --fork --mount-proc "$HELIOFS" "$@"; }
state_files() { find /run/heliofs -name '*.json' | wc -l; }

attach here
here=$!
elsewhere info here
# Earlier releases record no namespace.
cp /run/heliofs/$here.json state
sed -i 's/"pid_namespace"/"unknown"/' /run/heliofs/$here.json
elsewhere info here
cp state /run/heliofs/$here.json
# A mount does not listen while its worker is restarted.
mv /run/heliofs/$here.sock /run/socket
if elsewhere info here; then exit 1; fi
mv /run/socket /run/heliofs/$here.sock
[ "$(state_files)" = 1 ]

# Both are process 1.
attach first unshare --pid --fork
attach second unshare --pid --fork
"$HELIOFS" upgrade second
[ "$(state_files)" = 3 ]
for point in first second; do
    "$HELIOFS" info $point
    "$HELIOFS" umount --flush $point
done

kill -9 $here
wait
"$HELIOFS" upgrade --all
[ "$(state_files)" = 0 ]
"#;

#[test]
#[ignore = "needs root and FUSE"]
fn the_state_file_of_a_live_mount_survives_commands_and_mounts_in_other_pid_namespaces() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    std::fs::write(cluster.directory.join("script"), SCRIPT).unwrap();
    let mut command = Command::new("unshare");
    command
        .args([
            "--pid",
            "--kill-child",
            "--mount-proc",
            "bash",
            "-eux",
            "script",
        ])
        .current_dir(&cluster.directory)
        .env("HELIOFS", HELIOFS)
        .env("URL", cluster.volume_url(VOLUME));
    run(&mut command).success();
}
