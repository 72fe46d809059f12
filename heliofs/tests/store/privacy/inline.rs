//! Encrypted inline data reads like other data, and none of its copies has the plaintext.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::{ROOT, VOLUME, cluster, finds};
use crate::gateway::served::Gateway;
use crate::support::{BACKUP, Cluster, Mount, token};

/// Puts files in place of the directories of data objects, so that only the backup can upload.
fn block_uploads(cluster: &Cluster) -> Vec<PathBuf> {
    let volume = cluster.directory.join("bucket").join(VOLUME);
    let files: Vec<_> = (0..=u8::MAX)
        .map(|group| volume.join(format!("{group:02x}")))
        .collect();
    for file in &files {
        fs::write(file, b"").unwrap();
    }
    files
}

/// Writes several blocks and cuts some of them. Returns the content.
fn write_and_edit(path: &Path) -> String {
    let mut text: String = (0..900).map(|n| format!("classified-{n:04};")).collect();
    let file = File::create(path).unwrap();
    file.write_all_at(text.as_bytes(), 0).unwrap();
    file.sync_all().unwrap();
    for at in [100, 4093] {
        file.write_all_at(b"EDITED", at as u64).unwrap();
        file.sync_all().unwrap();
        text.replace_range(at..at + 6, "EDITED");
    }
    // The truncated bytes are still in their block, and must not reappear.
    file.set_len(9000).unwrap();
    file.write_all_at(b"end", 9010).unwrap();
    file.sync_all().unwrap();
    text.replace_range(9000.., &format!("{}end", "\0".repeat(10)));
    assert_eq!(fs::read_to_string(path).unwrap(), text);
    text
}

#[test]
#[ignore = "needs root and FUSE"]
fn every_reader_decrypts_edited_and_cloned_data_before_and_after_its_move() {
    // Dumps and clones wait until the session of the killed writer has expired.
    let cluster = cluster(&["--session-timeout", "3s"]);
    let (url, passphrase) = (
        cluster.volume_url(VOLUME),
        cluster.directory.join("passphrase"),
    );
    token::keep(&passphrase, "open sesame");
    let key = ["--passphrase-file", passphrase.to_str().unwrap()];
    cluster.format_file(VOLUME, &[[BACKUP, "--encrypt"], key].concat());
    let mount = |flags: &[&str]| Mount::of(&cluster, VOLUME, &[flags, &key[..]].concat());
    let with_key = |command: &[&str]| cluster.run(&[command, &key[..]].concat()).success();

    let writer = mount(&[]);
    let blockers = block_uploads(&cluster);
    fs::create_dir(writer.join("source")).unwrap();
    let text = write_and_edit(&writer.join("source/file"));
    drop(writer);
    cluster.run(&["clone", &url, "source", "clone"]).success();
    cluster.run(&["backup", "mark", &url, "before"]).success();

    let check = |is_inline: bool| {
        let dump = cluster.run(&["dump", &url]).success().out;
        assert_eq!(dump.contains("\"encrypted_inline\""), is_inline);
        // This is "classified" in hexadecimal.
        assert!(!dump.contains("636c6173736966696564"));
        assert!(!finds(ROOT, &cluster.directory, "classified"));
        let info = cluster.run(&["info", &url, "/clone/file"]).success().out;
        assert_eq!(info.contains("inline (encrypted)"), is_inline, "{info}");
        cluster.run(&["fsck", &url, "--level", "data"]).success();

        let reader = mount(&["--no-bgjob"]);
        for path in ["source/file", "clone/file"] {
            assert_eq!(fs::read_to_string(reader.join(path)).unwrap(), text);
        }
        reader.unmount();
        let option = format!("passphrase-file={}", key[1]);
        let gateway = Gateway::of(&cluster, VOLUME, &["-o", &option]);
        let (status, body) = gateway.ask("GET", "clone/file", &["Range: bytes=90-8499"]);
        assert_eq!(status, 206);
        assert!(body.ends_with(&text[90..8500]), "{body}");
    };
    check(true);
    for file in blockers {
        fs::remove_file(file).unwrap();
    }
    with_key(&["compact", &url]);
    check(false);

    let past = mount(&["--at", "before", "--cache-size", "0"]);
    assert_eq!(fs::read_to_string(past.join("clone/file")).unwrap(), text);
    past.unmount();
    with_key(&[
        "restore",
        &url,
        "/source/file",
        "--at",
        "before",
        "--to",
        "/restored",
    ]);
    let reader = mount(&[]);
    assert_eq!(fs::read_to_string(reader.join("restored")).unwrap(), text);
    reader.unmount();
    assert!(!finds(ROOT, &cluster.directory, "classified"));
}
