//! What a clone costs, and what becomes of it when its source changes between two pages of a listing.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use heliofs_admin::progress::{Progress, Stage, Unit};
use heliofs_admin::volume::clone::{Cloned, clone_in};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, command::Op};
use meta_client::{Session, SessionOptions, Token};
use tokio::runtime::Runtime;

use crate::support::Cluster;

/// More than one page.
const ENTRIES: u64 = 1100;

/// A volume with that many entries in `/source/large`.
struct Tree {
    session: Session,
    runtime: Runtime,
    cluster: Mutex<Cluster>,
    notes: Mutex<Vec<String>>,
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
    fn start() -> Arc<Self> {
        Self::with(1, &[])
    }

    fn with(nodes: usize, node_flags: &[&str]) -> Arc<Self> {
        let cluster = Cluster::with_dirs(nodes, |_, _| None, node_flags);
        cluster.format_file("trees", &["--trash-days", "0"]);
        let runtime = Runtime::new().unwrap();
        let options = SessionOptions {
            volume: "trees".to_owned(),
            ..SessionOptions::default()
        };
        let token = Token::from_file(&cluster.token_file).unwrap();
        let nodes = meta_client::Cluster::from_url(&cluster.url().parse().unwrap(), token);
        let session = runtime.block_on(Session::attach(nodes, options)).unwrap();
        let tree = Self {
            session,
            runtime,
            cluster: Mutex::new(cluster),
            notes: Mutex::default(),
        };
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
        Arc::new(tree)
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

    /// The path and mode of everything below `directory`, in order.
    fn listing(&self, directory: u64) -> Vec<(String, u32)> {
        let listing = self.session.read_dir(Ino(directory), 0, 4096, true);
        let mut all = Vec::new();
        for entry in self.runtime.block_on(listing).unwrap().0.entries {
            let name = String::from_utf8(entry.name.to_vec()).unwrap();
            if entry.kind() == FileKind::Directory {
                let below = self.listing(entry.ino).into_iter();
                all.extend(below.map(|(path, mode)| (format!("{name}/{path}"), mode)));
            }
            all.push((name, entry.attr.unwrap().mode));
        }
        all.sort();
        all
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

    fn note(&self, text: &str) {
        self.tree.notes.lock().unwrap().push(text.to_owned());
    }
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
    let tree = Tree::start();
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

/// Changes of the source, which has `large/last` on its second page.
const CHANGES: [fn(&Tree); 7] = [
    |tree| {
        let large = tree.ino("source/large");
        tree.run(remove(large, "0"));
        tree.run(create(large, "0", FileKind::Directory));
    },
    |tree| tree.run(remove(tree.ino("source/large"), "last")),
    |tree| {
        let large = tree.ino("source/large");
        tree.run(rename(large, "last", tree.ino("source"), "moved"));
    },
    |tree| {
        let large = tree.ino("source/large");
        tree.run(rename(large, "1", large, "rotated"));
        tree.run(rename(large, "last", large, "1"));
    },
    |tree| {
        tree.run(Op::SetAttr(v1::SetAttr {
            ino: tree.ino("source/large/last"),
            mode: Some(0o600),
            ..v1::SetAttr::default()
        }));
        tree.run(remove(tree.ino("source/large"), "last"));
    },
    |tree| {
        let source = tree.ino("source");
        tree.run(rename(source, "large", source, "former"));
        tree.run(create(source, "large", FileKind::Directory));
    },
    |tree| tree.run(remove(1, "source")),
];

#[test]
fn a_clone_shows_its_source_as_it_was_whatever_happens_meanwhile() {
    let tree = Tree::start();
    for (number, change) in CHANGES.into_iter().enumerate() {
        let source = tree.ino("source");
        if number == CHANGES.len() - 1 {
            tree.run(rename(source, "former", source, "large"));
        } else {
            tree.run(create(tree.ino("source/large"), "last", FileKind::File));
        }
        let before = tree.listing(source);
        assert!(!tree.clone_during(change).unwrap().source_changed);
        assert!(tree.listing(tree.ino("copy")) == before, "change {number}");
        tree.run(remove(1, "copy"));
        if number == 0 {
            tree.run(remove(tree.ino("source/large"), "last"));
        }
    }
    assert_eq!(*tree.notes.lock().unwrap(), [""; 0]);
}

#[test]
fn a_clone_has_a_file_that_never_stops_moving_exactly_once() {
    let tree = Tree::start();
    let (source, large) = (tree.ino("source"), tree.ino("source/large"));
    tree.run(create(large, "restless", FileKind::Fifo));
    let (tree, stop) = (&tree, &AtomicBool::new(false));
    let check = move || {
        tree.clone_during(|_| {}).unwrap();
        assert_eq!(tree.listing(tree.ino("copy")).len() as u64, ENTRIES + 2);
        tree.run(remove(1, "copy"));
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
fn a_clone_begins_again_at_a_new_leader_with_space_for_only_one_copy() {
    let tree = Tree::with(3, &[]);
    let cluster = tree.cluster.lock().unwrap();
    let (url, inodes) = (cluster.volume_url("trees"), (2 * ENTRIES + 20).to_string());
    cluster
        .run(&["config", &url, "--inodes", &inodes])
        .success();
    drop(cluster);
    let change = |tree: &Tree| {
        tree.run(create(tree.ino("source"), "new", FileKind::Fifo));
        let mut cluster = tree.cluster.lock().unwrap();
        let leader = cluster.leader();
        cluster.kill_node(leader);
    };
    assert_eq!(tree.clone_during(change).unwrap().entries, ENTRIES + 3);
    assert!(tree.listing(tree.ino("copy")) == tree.listing(tree.ino("source")));
    assert_eq!(tree.entries(1), 2);
    assert!(tree.notes.lock().unwrap()[0].contains("begins again"));
}

#[test]
fn a_cluster_that_is_being_upgraded_clones_with_a_warning() {
    let tree = Tree::with(1, &["--pretend-core-level", "15"]);
    let last_note = || tree.notes.lock().unwrap().pop().unwrap();
    tree.run(create(tree.ino("source/large"), "last", FileKind::File));
    assert!(!tree.clone_during(|_| {}).unwrap().source_changed);
    assert!(tree.listing(tree.ino("copy")) == tree.listing(tree.ino("source")));
    assert!(last_note().contains("only if nobody wrote"));
    tree.run(remove(1, "copy"));

    assert!(tree.clone_during(CHANGES[2]).unwrap().source_changed);
    assert!(last_note().contains("may be missing"));
    tree.run(remove(1, "copy"));

    let cloned = tree.clone_during(|tree| tree.run(remove(1, "source")));
    assert_eq!(cloned.unwrap_err().kind(), heliofs_sdk::ErrorKind::Stale);
    assert_eq!(tree.entries(1), 0);
}
