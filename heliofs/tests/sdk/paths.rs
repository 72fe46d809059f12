//! Files, directories and links by path, and the errors of each.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use futures::future::{join_all, try_join_all};
use heliofs_sdk::ErrorKind::*;
use heliofs_sdk::{FileType, OpenOptions, Token, Volume};

use super::{cluster, config, kind, names, open, open_with};
use crate::support::noise;

#[tokio::test(flavor = "multi_thread")]
async fn another_client_reads_what_was_written() {
    let cluster = cluster(&[]);
    let (volume, other) = (open(&cluster).await, open(&cluster).await);
    for length in [9 << 20, 8 << 20, 70_000, 1, 0] {
        let data = noise(length, 1);
        volume.write("file", data.clone()).await.unwrap();
        assert!(other.read("/file").await.unwrap() == data, "{length}");
    }

    let file = volume.create("file").await.unwrap();
    file.write_at(2, "cd").await.unwrap();
    file.append("efgh").await.unwrap();
    assert_eq!(file.metadata().await.unwrap().len(), 8);
    file.set_len(6).await.unwrap();
    assert_eq!(file.read_at(1, 100).await.unwrap(), "\0cdef");
    assert_eq!(file.read_at(u64::MAX, 100).await.unwrap(), "");
    assert_eq!(kind(file.write_at(u64::MAX, "x").await), InvalidInput);
    file.sync().await.unwrap();
    assert_eq!(other.read("file").await.unwrap(), "\0\0cdef");

    let writing = OpenOptions::new().write(true);
    file.close().await.unwrap();
    let appended = other.open_with("file", writing).await.unwrap();
    appended.append("!").await.unwrap();
    appended.close().await.unwrap();
    let reader = volume.open_file("file").await.unwrap();
    assert_eq!(kind(reader.append("x").await), InvalidInput);
    assert_eq!(kind(reader.set_len(0).await), InvalidInput);
    other.remove_file("file").await.unwrap();
    assert_eq!(reader.read_at(0, 100).await.unwrap(), "\0\0cdef!");

    // Spawning proves that the futures are `Send`.
    let racers = [&volume, &other, &volume, &other].map(|volume| {
        let volume = volume.clone();
        tokio::spawn(async move { volume.open_with("once", writing.create_new(true)).await })
    });
    let results = try_join_all(racers).await.unwrap();
    let losers = results.into_iter().filter_map(Result::err);
    assert_eq!(
        losers.map(|it| it.kind()).collect::<Vec<_>>(),
        [AlreadyExists; 3]
    );
    volume.close().await.unwrap();
    other.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_errors_have_the_kinds_of_their_errnos() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    let both = join_all([
        volume.create_dir_all("a//b/c/"),
        volume.create_dir_all("/a/b/c"),
    ]);
    assert!(both.await.iter().all(Result::is_ok));
    volume.write("a/file", "x").await.unwrap();

    let missing = volume.read("a/missing").await.unwrap_err();
    assert_eq!(
        (missing.kind(), missing.errno()),
        (NotFound, Some(libc::ENOENT))
    );
    assert!(missing.message().contains("a/missing"), "{missing}");
    assert_eq!(
        std::io::Error::from(missing).kind(),
        std::io::ErrorKind::NotFound
    );
    assert_eq!(kind(volume.metadata("").await), NotFound);
    assert_eq!(kind(volume.metadata("missing/..").await), NotFound);
    assert_eq!(kind(volume.write("missing/file", "").await), NotFound);
    assert_eq!(kind(volume.read("a").await), IsADirectory);
    assert_eq!(kind(volume.write("/", "").await), IsADirectory);
    assert_eq!(kind(volume.remove_file("a/b").await), IsADirectory);
    assert_eq!(kind(volume.rename("a/file", "a/b/c").await), IsADirectory);
    for path in ["a/file/", "a/file/.", "a/file/..", "a/file/below"] {
        assert_eq!(kind(volume.metadata(path).await), NotADirectory, "{path}");
    }
    assert_eq!(kind(volume.read_dir("a/file").await), NotADirectory);
    assert_eq!(kind(volume.remove_dir("a/file").await), NotADirectory);
    assert_eq!(kind(volume.create_dir_all("a/file/x").await), NotADirectory);
    assert_eq!(kind(volume.write("new/", "").await), NotADirectory);
    assert_eq!(kind(volume.remove_dir("a").await), DirectoryNotEmpty);
    assert_eq!(kind(volume.create_dir("a").await), AlreadyExists);
    assert_eq!(kind(volume.hard_link("a/file", "a/b").await), AlreadyExists);
    assert_eq!(
        kind(volume.hard_link("a/b", "again").await),
        PermissionDenied
    );
    assert_eq!(kind(volume.rename("a", "a/b/inside").await), InvalidInput);
    assert_eq!(kind(volume.remove_dir("/").await), InvalidInput);
    assert_eq!(kind(volume.read_link("a/file").await), InvalidInput);
    assert_eq!(kind(volume.write("nul\0", "").await), InvalidInput);
    assert_eq!(kind(volume.write("n".repeat(256), "").await), InvalidInput);
    let truncating = OpenOptions::new().truncate(true);
    assert_eq!(
        kind(volume.open_with("a/file", truncating).await),
        InvalidInput
    );

    volume.hard_link("a/file", "a/b/second").await.unwrap();
    volume.rename("a/b", "moved").await.unwrap();
    assert_eq!(volume.metadata("moved/second").await.unwrap().nlink(), 2);
    volume.remove_dir("moved/c").await.unwrap();
    assert_eq!(names(&volume, "moved").await, ["second"]);
    volume.close().await.unwrap();

    let wrong = heliofs_sdk::Config::new(Token::new("not-the-token-of-the-cluster").unwrap());
    assert_eq!(kind(open_with(&cluster, wrong).await), PermissionDenied);
    let at = async |url: &str| kind(Volume::open(url, config(&cluster.token_file)).await);
    assert_eq!(at(&cluster.volume_url("other")).await, NotFound);
    assert_eq!(at(&cluster.url()).await, Usage);
}

#[tokio::test(flavor = "multi_thread")]
async fn symbolic_links_resolve_inside_the_volume() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    volume.create_dir_all("etc/deep").await.unwrap();
    volume.write("etc/passwd", "inside").await.unwrap();
    for (target, link) in [
        ("/etc/passwd", "etc/deep/absolute"),
        ("../../../../etc/passwd", "etc/upward"),
        ("etc/deep", "short"),
        ("loop", "loop"),
        ("etc/made", "dangling"),
    ] {
        volume.symlink(target, link).await.unwrap();
        assert_eq!(volume.read_link(link).await.unwrap(), Path::new(target));
    }
    for path in [
        "short/absolute",
        "etc/upward",
        "short/../passwd",
        "/../etc/./passwd",
    ] {
        assert_eq!(volume.read(path).await.unwrap(), "inside", "{path}");
    }
    assert_eq!(
        volume.read("loop").await.unwrap_err().errno(),
        Some(libc::ELOOP)
    );
    assert!(volume.symlink_metadata("short").await.unwrap().is_symlink());
    assert!(volume.symlink_metadata("short/").await.unwrap().is_dir());
    assert_eq!(kind(volume.remove_dir("short/").await), NotADirectory);

    let exclusive = OpenOptions::new().write(true).create_new(true);
    assert_eq!(
        kind(volume.open_with("dangling", exclusive).await),
        AlreadyExists
    );
    volume.write("dangling", "through").await.unwrap();
    volume.remove_file("dangling").await.unwrap();
    assert_eq!(volume.read("etc/made").await.unwrap(), "through");
    volume.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_of_several_pages_has_every_name_once() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    let wanted: Vec<String> = (0..1500).map(|number| format!("{number:04}")).collect();
    for batch in wanted.chunks(100) {
        try_join_all(batch.iter().map(|name| volume.create_dir(name)))
            .await
            .unwrap();
    }
    assert!(names(&volume, "/").await == wanted);

    let odd = Path::new("0000").join(OsStr::from_bytes(b"caf\xe9"));
    volume.write(&odd, "latin-1").await.unwrap();
    let mut listing = volume.read_dir("0000").await.unwrap();
    let entry = listing.next_entry().await.unwrap().unwrap();
    assert_eq!((entry.path(), entry.file_type()), (&*odd, FileType::File));
    assert_eq!(volume.read(entry.path()).await.unwrap(), "latin-1");
    assert!(listing.next_entry().await.unwrap().is_none());
    volume.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_files_get_the_configured_owner_and_modes_are_not_enforced() {
    let cluster = cluster(&[]);
    let mut settings = config(&cluster.token_file);
    (settings.owner, settings.umask) = ((1234, 5678), 0o027);
    let volume = open_with(&cluster, settings).await.unwrap();
    volume.create_dir("directory").await.unwrap();
    volume.write("file", "x").await.unwrap();
    for (path, mode) in [("directory", 0o750), ("file", 0o640)] {
        let found = volume.metadata(path).await.unwrap();
        assert_eq!((found.uid(), found.gid(), found.mode()), (1234, 5678, mode));
    }
    volume.set_permissions("file", 0o4100).await.unwrap();
    volume.write("file", "y").await.unwrap();
    assert_eq!(volume.metadata("file").await.unwrap().mode(), 0o100);
    volume.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_ends_although_its_reader_keeps_adding_entries() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    // They need more than one page.
    let mut old: Vec<String> = (0..300).map(|number| format!("{number:03}")).collect();
    try_join_all(old.iter().map(|name| volume.create_dir(name)))
        .await
        .unwrap();
    let mut listing = volume.read_dir("/").await.unwrap();
    while let Some(entry) = listing.next_entry().await.unwrap() {
        let name = entry.file_name().to_str().unwrap();
        let at = old.iter().position(|it| it == name);
        old.remove(at.unwrap_or_else(|| panic!("{name} is new or came twice")));
        volume.create_dir(format!("{name}.new")).await.unwrap();
    }
    assert_eq!(old, [""; 0]);
}
