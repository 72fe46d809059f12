//! Hosts that boot and reboot under a real systemd. `hosts/machines.sh` provides them, and the other
//! scripts there are the scenarios.

use std::path::Path;
use std::time::Duration;

use crate::support::cluster::HELIOFS;
use crate::support::{Process, need_root_and_fuse, need_seaweedfs, scratch};

const WITHIN: Duration = Duration::from_secs(400);

/// Runs a function of a script, with `variables` as its only environment beside the program.
fn scenario(script: &str, function: &str, variables: &[(&str, &Path)]) {
    need_root_and_fuse();
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/hosts");
    let folder = scratch();
    let log = folder.path().join("log");
    let mut run = Process::start(function, &log, &scripts.join("isolate"), |command| {
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("PROGRAM", HELIOFS)
            .envs(variables.iter().copied())
            .arg(folder.path().join("work"))
            .arg(scripts.join(script))
            .arg(function);
    });
    assert!(run.wait(WITHIN).success(), "{}", run.log());
}

macro_rules! reboots {
    ($($name:ident),* $(,)?) => {$(
        #[test]
        #[ignore = "needs root and FUSE, systemd and cgroup2"]
        fn $name() {
            scenario("reboots.sh", stringify!($name), &[]);
        }
    )*};
}

reboots!(
    a_mount_from_the_boot_outlives_its_programs,
    a_mount_from_the_line_of_an_earlier_release_outlives_its_programs,
    a_mount_from_a_login_outlives_its_programs,
    a_background_mount_without_helpers_outlives_its_programs,
    a_saved_name_mounts_at_boot_over_a_stray_directory,
    a_unit_that_the_network_waits_for_can_mount,
    a_service_keeps_the_mount_that_it_starts,
    a_mount_from_cron_outlives_its_programs,
    a_mount_warns_if_systemd_does_not_answer,
    a_busy_mount_keeps_the_tunnel_that_it_requires,
    a_mount_below_a_volume_does_not_delay_its_end,
);

#[test]
#[ignore = "needs root and FUSE, systemd, cgroup2 and autofs"]
fn an_automount_outlives_its_programs() {
    scenario("reboots.sh", "an_automount_outlives_its_programs", &[]);
}

#[test]
#[ignore = "needs root and FUSE, systemd, cgroup2 and SeaweedFS"]
fn the_page_for_two_secure_regions_works_as_printed() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guide/setup.md");
    let weed = need_seaweedfs();
    scenario(
        "regions.sh",
        "follow_the_page",
        &[("PAGE", &page), ("WEED", &weed)],
    );
}
