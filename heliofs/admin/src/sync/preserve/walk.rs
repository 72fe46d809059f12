//! Walks both trees, creates and deletes directories, and hands all other entries to threads.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Once};

use heliofs_sdk::Result;
use heliofs_sdk::internal::While;
use parking_lot::Mutex;
use rustix::fs::AtFlags;

use super::directory::Directory;
use super::entry::Entry;
use super::node::Node;
use super::{Change, Outcome, Run, doing, show};
use crate::sync::files::{OF_THE_VOLUME, reserved};
use crate::sync::tree::{INTERNAL, TEMPORARY};

/// An entry to synchronise or, without a name, only a directory to release.
type Task = (Arc<Directory>, Option<OsString>);

impl Run {
    /// Synchronises the trees, and makes the destination durable.
    pub(super) fn walk(self, source: Node) -> Result<()> {
        let (tasks, queue) = sync_channel(self.options.concurrency);
        let queue = Mutex::new(queue);
        let root = self.destination.as_ref().filter(|_| !self.options.dry_run);
        root.inspect(|root| root.allow_owner(0o500));
        let root = root
            .map_or(Ok(None), Node::open_to_flush)
            .while_("open DST")?;
        let started = std::thread::scope(|scope| {
            let tasks = tasks;
            for _ in 0..self.options.concurrency {
                std::thread::Builder::new().spawn_scoped(scope, || self.work(&queue))?;
            }
            self.tally.one_found();
            let copy = self.destination.clone();
            let directory = Directory {
                parent: None,
                path: PathBuf::new(),
                source,
                outcome: Outcome {
                    change: copy.is_none().then_some(Change::Copy),
                    ..Outcome::default()
                },
                copy,
                changed: Once::new(),
            };
            self.visit(directory, &tasks);
            io::Result::Ok(())
        });
        started.while_("start a thread")?;
        // This covers files that cannot be opened for fsync, and what a killed run left unflushed.
        // FUSE passes on only the first call.
        if let Some(root) = root.filter(|_| !self.stop.is_cancelled()) {
            root.sync_all().while_("flush DST")?;
            let synced = rustix::fs::syncfs(&root);
            synced.map_err(io::Error::from).while_("flush DST")?;
        }
        Ok(())
    }

    fn work(&self, queue: &Mutex<Receiver<Task>>) {
        let next = || queue.lock().recv().ok();
        while let Some((directory, name)) = next() {
            if let Some(name) = &name {
                let entry = Entry {
                    run: self,
                    directory: &directory,
                    name,
                };
                entry.synchronise();
            }
            directory.release(self);
        }
    }

    fn visit(&self, mut directory: Directory, tasks: &SyncSender<Task>) {
        let send = |task| tasks.send(task).expect("the queue outlives the walk");
        // Nothing is deleted unless the listing of the source is complete.
        let names = directory.source.list().map_err(doing("read it"));
        let pruned = names.and_then(|names| self.prune(&directory, &names).map(|()| names));
        let names = pruned.unwrap_or_else(|error| {
            directory.outcome.problems.push(error.to_string());
            BTreeMap::new()
        });
        let directory = Arc::new(directory);
        for (name, is_directory) in names {
            let path = directory.path.join(&name);
            if self.stop.is_cancelled() {
                break;
            } else if !self.keeps(&path, is_directory) {
                continue;
            } else if !is_directory && is_temporary(&name) {
                self.tally
                    .ignored(&show(&path), "a temporary file of a sync");
                continue;
            } else if heliofs_proto::names::is_internal(name.as_encoded_bytes(), false) {
                self.tally.ignored(&show(&path), INTERNAL);
                continue;
            }
            self.tally.one_found();
            if let Err(error) = reject_reserved(&directory, &name) {
                self.record(&path, Outcome::failed(error));
                continue;
            }
            if !is_directory {
                send((Arc::clone(&directory), Some(name)));
                continue;
            }
            match self.enter(&directory, &name) {
                Ok(Ok(below)) => self.visit(below, tasks),
                Ok(Err(outcome)) => self.record(&path, outcome),
                Err(error) => self.record(&path, Outcome::failed(error)),
            }
        }
        // A thread finishes the directory, so that the walk does not wait for its fsync.
        send((directory, None));
    }

    /// Opens the subdirectory `name` at both ends, or returns why it is not entered.
    fn enter(
        &self,
        parent: &Arc<Directory>,
        name: &OsStr,
    ) -> io::Result<Result<Directory, Outcome>> {
        let Some(source) = parent.source.child(name).map_err(doing("open it"))? else {
            return Ok(Err(Outcome::lost()));
        };
        // The descriptor keeps showing this file system, even after a lazy unmount.
        self.cautions
            .check_mount(&parent.path.join(name), Some(source.identity()))?;
        if !source.stat.is_dir() {
            return Err(io::Error::other("it is no longer a directory"));
        }
        if self.destination.as_ref().map(Node::identity) == Some(source.identity()) {
            return Err(io::Error::other("it is the destination itself"));
        }
        let rules = &self.options.rules;
        let mut copy = parent.existing(name)?;
        let in_the_way = copy.take_if(|copy| !copy.stat.is_dir());
        if in_the_way.is_some() && !self.keeps(&parent.path.join(name), false) {
            return Err(io::Error::other("DST has an excluded file with this name"));
        }
        let is_left_alone = match &in_the_way {
            Some(file) => self.protects(file, &source),
            None => rules.existing && copy.is_none(),
        };
        if is_left_alone {
            return Ok(Err(Outcome::default()));
        }
        let change = copy.is_none().then_some(Change::Copy);
        if copy.is_none() && !self.options.dry_run {
            let above = parent.for_change();
            // NFS would only rename a file that is still in use.
            if in_the_way.map(drop).is_some() {
                let removed = above.remove(name, AtFlags::empty());
                removed.map_err(doing("remove the file that has its name"))?;
            }
            above
                .create_like(name, &source)
                .map_err(doing("create its copy"))?;
            let created = parent.existing(name)?.filter(|copy| copy.stat.is_dir());
            let replaced = || io::Error::other("another program replaced its copy");
            copy = Some(created.ok_or_else(replaced)?);
        }
        Ok(Ok(Directory {
            parent: Some(Arc::clone(parent)),
            path: parent.path.join(name),
            source,
            copy,
            outcome: Outcome {
                change,
                ..Outcome::default()
            },
            changed: Once::new(),
        }))
    }

    /// Removes what a killed run left in the copy and, if asked, what is not among `names`.
    fn prune(&self, directory: &Directory, names: &BTreeMap<OsString, bool>) -> io::Result<()> {
        let is_new = directory.outcome.change.is_some();
        let Some(copy) = directory.copy.as_ref().filter(|_| !is_new) else {
            return Ok(());
        };
        if !self.options.dry_run {
            copy.allow_owner(0o500);
        }
        for (name, is_directory) in copy.list().map_err(doing("read its copy"))? {
            if !is_directory && is_temporary(&name) {
                if !self.options.dry_run {
                    remove_leftover(directory, &name).map_err(doing("remove a temporary file"))?;
                }
            } else if self.options.rules.delete_dst
                && !names.contains_key(&name)
                && !is_of_the_volume(copy, &name)?
            {
                let prepare = || directory.begin_change();
                self.delete(copy, &directory.path.join(name), &prepare);
            }
        }
        Ok(())
    }

    /// Removes a directory of the destination whose name the source uses for something else.
    pub(super) fn remove_obstacle(&self, directory: &Directory, name: &OsStr) -> io::Result<()> {
        let obstacle = directory.existing(name)?;
        let (Some(copy), Some(obstacle)) = (&directory.copy, obstacle) else {
            return Ok(());
        };
        if !self.options.rules.delete_dst && !obstacle.list()?.is_empty() {
            return Err(io::Error::other(
                "DST has a directory with this name that is not empty; remove it or add --delete-dst",
            ));
        }
        let prepare = || directory.begin_change();
        match self.delete(copy, &directory.path.join(name), &prepare) {
            true => Ok(()),
            false => Err(io::Error::other("DST has a directory with this name")),
        }
    }

    /// Deletes the tree at `path`, whose last name is in `parent`, except for what is excluded.
    /// `prepare` makes `parent` writable. Returns whether the tree is gone.
    fn delete(&self, parent: &Node, path: &Path, prepare: &dyn Fn()) -> bool {
        let outcome = match self.try_delete(parent, path, prepare) {
            Ok(false) => return false,
            Ok(true) => Outcome::of(Change::Delete),
            Err(error) => Outcome::failed(doing("delete it at DST")(error)),
        };
        let is_gone = outcome.problems.is_empty();
        self.tally.one_more();
        self.record(path, outcome);
        is_gone
    }

    fn try_delete(&self, parent: &Node, path: &Path, prepare: &dyn Fn()) -> io::Result<bool> {
        let name = path.file_name().expect("the root is never deleted");
        let Some(node) = parent.child(name)? else {
            return Ok(true);
        };
        if self.stop.is_cancelled() || !self.keeps(path, node.stat.is_dir()) {
            return Ok(false);
        }
        self.cautions.check_mount(path, None)?;
        if let Some(above) = path
            .ancestors()
            .find(|it| self.cautions.unlisted.contains(*it))
        {
            let why = format!(
                "the checks before a deletion could not list {}",
                show(above)
            );
            return Err(io::Error::other(why));
        }
        let mut flags = AtFlags::empty();
        if node.stat.is_dir() {
            if node.stat.dev != parent.stat.dev {
                return Err(io::Error::other("it is a mount point"));
            }
            let mut is_empty = true;
            for below in node.list()?.into_keys() {
                is_empty &= self.delete(&node, &path.join(below), &|| node.allow_owner(0o700));
            }
            if !is_empty {
                if node.now()?.mode != node.stat.mode {
                    node.set_mode(node.stat.mode)?;
                }
                return Ok(false);
            }
            flags = AtFlags::REMOVEDIR;
        }
        // NFS would only rename a file that is still in use.
        drop(node);
        if !self.options.dry_run {
            prepare();
            parent.remove(name, flags)?;
        }
        Ok(true)
    }
}

fn is_temporary(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(TEMPORARY.as_bytes())
}

fn reject_reserved(directory: &Directory, name: &OsStr) -> io::Result<()> {
    match &directory.copy {
        Some(copy) if is_of_the_volume(copy, name)? => Err(reserved(name)),
        _ => Ok(()),
    }
}

fn is_of_the_volume(directory: &Node, name: &OsStr) -> io::Result<bool> {
    Ok(OF_THE_VOLUME.iter().any(|it| name == *it) && directory.is_volume_root()?)
}

/// Removes a temporary file unless a concurrent run is still writing it.
fn remove_leftover(directory: &Directory, name: &OsStr) -> io::Result<()> {
    let is_locked = |node: Node| node.stat.is_file() && node.open().is_ok_and(|it| it.is_claimed());
    if directory.existing(name)?.is_none_or(is_locked) {
        return Ok(());
    }
    directory.for_change().remove(name, AtFlags::empty())
}
