//! What a clone costs, and what becomes of it when its source changes between two pages of a listing.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use heliofs_admin::progress::{Progress, Stage, Unit};
use heliofs_admin::volume::clone::{Cloned, clone_in};
use heliofs_admin::volume::snapshot;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, command::Op};
use heliofs_sdk::internal::Target;
use meta_client::{Session, SessionOptions, Token};
use tokio::runtime::Runtime;

use crate::support::{Cluster, need_root};

/// More than one page.
const ENTRIES: u64 = 1100;

/// A volume with that many entries in `/source/large`.
struct Tree {
    session: Session,
    runtime: Runtime,
}

fn create(parent: u64, name: &str, kind: FileKind) -> Op {
    Op::Create(v1::Create {
        parent,
        name: name.to_owned().into(),
        kind: kind.into(),
        mode: 0o755,
        exclusive: true,
        ..v1::Create::default()
    })
}

fn remove(parent: u64, name: &'static str) -> Op {
    Op::RemoveTree(v1::RemoveTree {
        parent,
        name: name.into(),
    })
}

fn rename(parent: u64, name: &str, new_parent: u64, new_name: &str) -> Op {
    Op::Rename(v1::Rename {
        parent,
        name: name.to_owned().into(),
        new_parent,
        new_name: new_name.to_owned().into(),
        ..v1::Rename::default()
    })
}

impl Tree {
    fn start() -> (Cluster, Arc<Self>) {
        let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
        cluster.format_file("trees", &["--trash-days", "0"]);
        let runtime = Runtime::new().unwrap();
        let options = SessionOptions {
            volume: "trees".to_owned(),
            ..SessionOptions::default()
        };
        let token = Token::from_file(&cluster.token_file).unwrap();
        let nodes = meta_client::Cluster::from_url(&cluster.url().parse().unwrap(), token);
        let session = runtime.block_on(Session::attach(nodes, options)).unwrap();
        let tree = Self { session, runtime };
        tree.run(create(1, "source", FileKind::Directory));
        tree.run(create(tree.ino("source"), "large", FileKind::Directory));
        let large = tree.ino("source/large");
        let creates = (0..ENTRIES).map(|n| create(large, &n.to_string(), FileKind::Fifo));
        let sent = creates.map(|op| tree.session.mutate(v1::Caller::default(), op));
        assert!(
            tree.runtime
                .block_on(join_all(sent))
                .iter()
                .all(Result::is_ok)
        );
        (cluster, Arc::new(tree))
    }

    fn run(&self, op: Op) {
        self.runtime
            .block_on(self.session.mutate(v1::Caller::default(), op))
            .unwrap();
    }

    fn ino(&self, path: &'static str) -> u64 {
        let (attrs, _) = self
            .runtime
            .block_on(self.session.walk(path.into()))
            .unwrap();
        attrs[path.split('/').count()].ino
    }

    fn entries(&self, directory: u64) -> u64 {
        let listing = self.session.read_dir(Ino(directory), 0, 4096, false);
        self.runtime.block_on(listing).unwrap().0.entries.len() as u64
    }

    fn commands(&self) -> u64 {
        self.runtime
            .block_on(self.session.walk("/".into()))
            .unwrap()
            .1
            .seq
    }

    /// Clones `/source` to `/copy`.
    fn clone_during(self: &Arc<Self>, change: fn(&Self)) -> heliofs_sdk::Result<Cloned> {
        let hook = Hook {
            tree: Arc::clone(self),
            change,
            has_run: Arc::default(),
        };
        let cloning = clone_in(&self.session, Path::new("source"), Path::new("copy"), &hook);
        let cloned = self.runtime.block_on(cloning);
        assert!(hook.has_run.load(Ordering::Relaxed), "{cloned:?}");
        cloned
    }
}

/// Makes a change when the first page of `large` has been listed.
#[derive(Clone)]
struct Hook {
    tree: Arc<Tree>,
    change: fn(&Tree),
    has_run: Arc<AtomicBool>,
}

impl Progress for Hook {
    fn stage(&self, _: &str, _: u64, _: Unit) -> Box<dyn Stage> {
        Box::new(self.clone())
    }

    fn note(&self, _: &str) {}
}

impl Stage for Hook {
    fn advance(&self, _: u64) {}

    fn extend(&self, listed: u64) {
        if listed > 1 && !self.has_run.swap(true, Ordering::Relaxed) {
            // This thread is inside the runtime, and so cannot block on it.
            std::thread::scope(|scope| {
                scope.spawn(|| (self.change)(&self.tree));
            });
        }
    }
}

#[test]
fn a_tree_is_cloned_and_freed_with_far_fewer_commands_than_files() {
    let (_cluster, tree) = Tree::start();
    let before = tree.commands();
    assert!(!tree.clone_during(|_| {}).unwrap().source_changed);
    assert_eq!(tree.entries(tree.ino("copy/large")), ENTRIES);
    tree.run(remove(1, "copy"));
    tree.runtime.block_on(async {
        let freed = async {
            while tree.session.stat_fs(Ino(0)).await.unwrap().used_inodes > ENTRIES + 3 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), freed)
            .await
            .unwrap();
    });
    let commands = tree.commands() - before;
    assert!(commands < ENTRIES / 10, "{commands}");
}

#[test]
fn a_name_that_is_created_again_is_copied_once() {
    let (_cluster, tree) = Tree::start();
    let change = |tree: &Tree| {
        let large = tree.ino("source/large");
        tree.run(remove(large, "0"));
        tree.run(create(large, "0", FileKind::Fifo));
    };
    tree.clone_during(change).unwrap();
    assert_eq!(tree.entries(tree.ino("copy/large")), ENTRIES);
}

#[test]
fn a_clone_reports_a_file_that_was_removed_before_it_was_listed() {
    let (_cluster, tree) = Tree::start();
    tree.run(create(tree.ino("source/large"), "last", FileKind::Fifo));
    let cloned = tree.clone_during(|tree| tree.run(remove(tree.ino("source/large"), "last")));
    assert!(cloned.unwrap().source_changed);
    assert_eq!(tree.entries(tree.ino("copy/large")), ENTRIES);
}

#[test]
fn a_clone_has_a_file_that_moves_to_a_place_that_was_already_listed() {
    let (_cluster, tree) = Tree::start();
    let (source, large) = (tree.ino("source"), tree.ino("source/large"));
    let has = |path: &'static str, change: fn(&Tree)| {
        tree.run(create(large, "last", FileKind::Fifo));
        assert!(tree.clone_during(change).unwrap().source_changed);
        tree.ino(path);
        tree.run(remove(1, "copy"));
        tree.run(remove(source, "new"));
    };
    has("copy/new", |tree| {
        let large = tree.ino("source/large");
        tree.run(rename(large, "last", tree.ino("source"), "new"));
    });
    has("copy/new/last", |tree| {
        let large = tree.ino("source/large");
        tree.run(create(tree.ino("source"), "new", FileKind::Directory));
        tree.run(rename(large, "last", tree.ino("source/new"), "last"));
    });
    // The file is copied, but then discarded with its former directory.
    has("copy/new", |tree| {
        let source = tree.ino("source");
        tree.run(rename(tree.ino("source/large"), "0", source, "new"));
        tree.run(remove(source, "large"));
    });
}

#[test]
#[ignore = "needs root"]
fn a_snapshot_has_a_file_that_moves_to_a_place_that_was_already_listed() {
    need_root();
    let (cluster, tree) = Tree::start();
    tree.run(create(tree.ino("source/large"), "last", FileKind::File));
    let hook = Hook {
        tree: Arc::clone(&tree),
        change: |tree| {
            let large = tree.ino("source/large");
            tree.run(create(tree.ino("source"), "new", FileKind::Directory));
            tree.run(rename(large, "last", tree.ino("source/new"), "last"));
        },
        has_run: Arc::default(),
    };
    let target = Target {
        cluster: tree.session.cluster(),
        url: cluster.url().parse().unwrap(),
        volume: "trees".to_owned(),
    };
    let taken = snapshot::create(&target, Path::new("source"), Some("kept"), &hook);
    tree.runtime.block_on(taken).unwrap();
    tree.ino(".snapshots/kept/new/last");
    assert_eq!(tree.entries(tree.ino(".snapshots/kept/large")), ENTRIES);
}

#[test]
fn a_clone_has_a_file_that_never_stops_moving_or_fails_and_leaves_nothing() {
    let (_cluster, tree) = Tree::start();
    let (source, large) = (tree.ino("source"), tree.ino("source/large"));
    tree.run(create(large, "restless", FileKind::Fifo));
    let (tree, stop) = (&tree, &AtomicBool::new(false));
    let check = move || match tree.clone_during(|_| {}) {
        Ok(_) => {
            let entries = tree.entries(tree.ino("copy")) + tree.entries(tree.ino("copy/large"));
            assert!(entries >= ENTRIES + 2, "{entries}");
            tree.run(remove(1, "copy"));
        }
        Err(error) => {
            assert!(error.message().starts_with("cannot verify"), "{error}");
            assert_eq!(tree.entries(1), 1);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                tree.run(rename(large, "restless", source, "restless"));
                tree.run(rename(source, "restless", large, "restless"));
            }
        });
        let checked = scope.spawn(move || (0..8).for_each(|_| check())).join();
        stop.store(true, Ordering::Relaxed);
        checked.unwrap();
    });
}

#[test]
fn a_clone_has_both_files_that_had_one_name_in_turn() {
    let (_cluster, tree) = Tree::start();
    tree.run(create(tree.ino("source/large"), "last", FileKind::Fifo));
    let change = |tree: &Tree| {
        let large = tree.ino("source/large");
        tree.run(rename(large, "0", large, "rotated"));
        tree.run(rename(large, "last", large, "0"));
    };
    tree.clone_during(change).unwrap();
    assert_eq!(tree.entries(tree.ino("copy/large")), ENTRIES + 1);
}

#[test]
fn a_clone_succeeds_while_programs_keep_publishing_in_several_directories() {
    let (_cluster, tree) = Tree::start();
    let directories = ["source/a", "source/b", "source/c", "source/d"].map(|path| {
        let name = path.trim_start_matches("source/");
        tree.run(create(tree.ino("source"), name, FileKind::Directory));
        tree.ino(path)
    });
    let (tree, stop) = (&tree, &AtomicBool::new(false));
    let cloned = std::thread::scope(|scope| {
        for directory in directories {
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    tree.run(create(directory, "part", FileKind::Fifo));
                    tree.run(rename(directory, "part", directory, "published"));
                    let name = format!("from-{directory}");
                    tree.run(create(directory, "part", FileKind::Fifo));
                    tree.run(rename(directory, "part", directories[0], &name));
                }
            });
        }
        let cloned = scope.spawn(move || tree.clone_during(|_| {})).join();
        stop.store(true, Ordering::Relaxed);
        cloned
    });
    cloned.unwrap().unwrap();
    assert_eq!(tree.entries(tree.ino("copy/large")), ENTRIES);
}

#[test]
fn new_files_and_moves_of_copied_files_do_not_fail_a_clone() {
    let (_cluster, tree) = Tree::start();
    let change = |tree: &Tree| {
        tree.run(create(tree.ino("source"), "new", FileKind::Directory));
        let new = tree.ino("source/new");
        tree.run(create(new, "file", FileKind::Fifo));
        tree.run(rename(tree.ino("source/large"), "0", new, "moved"));
    };
    tree.clone_during(change).unwrap();
    assert_eq!(tree.entries(tree.ino("copy/large")), ENTRIES);
}

#[test]
fn a_subdirectory_that_is_replaced_is_not_copied_in_part() {
    let (_cluster, tree) = Tree::start();
    let change = |tree: &Tree| {
        let source = tree.ino("source");
        tree.run(remove(source, "large"));
        tree.run(create(source, "large", FileKind::Directory));
        tree.run(create(tree.ino("source/large"), "new", FileKind::Fifo));
    };
    tree.clone_during(change).unwrap();
    assert_eq!(tree.entries(tree.ino("copy/large")), 1);
    tree.ino("copy/large/new");
}

#[test]
fn a_clone_of_a_removed_source_fails_and_leaves_nothing() {
    let (_cluster, tree) = Tree::start();
    let cloned = tree.clone_during(|tree| tree.run(remove(1, "source")));
    assert_eq!(cloned.unwrap_err().kind(), heliofs_sdk::ErrorKind::Stale);
    assert_eq!(tree.entries(1), 0);
}
