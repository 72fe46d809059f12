//! What a program links when it uses the library.

use std::process::Command;

use crate::support::cluster::run;

#[test]
fn the_library_needs_no_fuse_no_command_line_and_no_server() {
    let mut tree = Command::new(env!("CARGO"));
    tree.current_dir(env!("CARGO_MANIFEST_DIR"))
        .args(["tree", "--offline", "--locked", "-p", "heliofs-sdk"])
        .args(["-e", "normal", "--prefix", "none"]);
    let tree = run(&mut tree).success().out;
    let crates: Vec<&str> = tree.lines().filter_map(|it| it.split(' ').next()).collect();
    assert!(crates.contains(&"heliofs-vfs"), "{tree}");
    for unwanted in [
        "fuser",
        "clap",
        "rocksdb",
        "librocksdb-sys",
        "s3s",
        "meta-server",
    ] {
        assert!(!crates.contains(&unwanted), "it depends on {unwanted}");
    }
}
