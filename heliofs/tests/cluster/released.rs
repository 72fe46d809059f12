//! What the last release has stored opens, whole, and turns to today's core level by itself.

use std::process::Command;

use meta_core::limits::CORE_LEVEL_MAX;

use crate::{HELIOFS, support};

#[test]
#[ignore = "needs root and FUSE"]
fn its_node_buckets_and_staged_files_open_at_the_new_core_level() {
    let (scratch, here) = (
        support::scratch(),
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/released"),
    );
    let mut check = Command::new("unshare");
    check
        .args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc"])
        .args([
            &format!("{here}/check"),
            HELIOFS,
            &format!("{here}/20d24e1.tar.zst"),
        ])
        .arg(scratch.path())
        .env("CORE_LEVEL", CORE_LEVEL_MAX.to_string());
    support::cluster::run(&mut check).success();
}
