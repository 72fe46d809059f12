//! The changes that are answered ahead, and what they do: as `meta-core` does it, where nobody else can interfere. Whatever is
//! rare goes the usual way.

use super::terms::inherit_permissions;
use super::{
    Bytes, Caller, Directory, Entries, Entry, Errno, FileKind, Instant, NewNode, Node, Op, Plan,
    QUEUE_MAX, State, v1,
};
use crate::recovery::log::operations::Operation;
use crate::types::{AttrChange, SetTime};
use heliofs_proto::error::FsError;
use heliofs_proto::limits::SYMLINK_BYTES_MAX;

const SETGID: u32 = 0o2000;

impl State {
    /// Whether a change of names in this directory may be answered; `Err`: what to do instead.
    fn may_change<T>(&mut self, directory: u64) -> Result<(), Plan<T>> {
        if !self.is_leased(directory) || self.is_fenced {
            return Err(Plan::Usual);
        }
        if self.is_frozen() || self.queued() >= QUEUE_MAX {
            return Err(Plan::Wait);
        }
        Ok(())
    }

    /// The time of a change that is answered now: not before any time that a program here has seen.
    fn stamp(&mut self, now: i64, others: &[u64]) -> i64 {
        let seen = others.iter().filter_map(|ino| self.known(*ino));
        // A much later time is from a clock that has been corrected since.
        let latest = now.saturating_add(heliofs_proto::limits::TIME_AHEAD_MAX);
        let times = seen.map(|attr| attr.ctime).chain([self.time]);
        self.time = times.filter(|time| *time <= latest).fold(now, i64::max);
        self.time
    }

    /// `inos`: what it is about beside the directories that it names; first what the name stands for, of a rename then what is
    /// replaced.
    fn push(&mut self, caller: Caller, time: i64, op: Op, inos: Vec<u64>) {
        // If it comes late, it must not hit what others have put there.
        let (ino, replaces) = match &op {
            Op::Unlink(_) => (inos[0], None),
            Op::Rename(_) => (inos[0], Some(inos.get(1).copied().unwrap_or(0))),
            Op::Create(_) | Op::Link(_) | Op::SetAttr(_) | Op::Commit(_) => (0, None),
        };
        // Nor what they have done to the inode that it removes, replaces or changes.
        let covered = self.nodes.get(&replaces.unwrap_or(inos[0]));
        // The rename of a directory is deferred only if that is delegated.
        let moves_directory = matches!(op, Op::Rename(_)) && self.is_leased(ino);
        let change = v1::Change {
            caller: Some(caller.into()),
            time,
            op: Some(op),
            ino,
            replaces,
            known_seq: covered.map(|node| node.known_seq),
            accepts_terms: true,
            undeferred: false,
        };
        let operation = Operation {
            change,
            inos,
            moves_directory,
        };
        self.queue.defer(operation, Instant::now());
        if replaces.unwrap_or(ino) != 0 {
            self.last_removal = self.mark();
        }
    }

    /// Names in `directory` change at `time`: their lengths by `length`, its subdirectories by `subdirectories`.
    fn change_directory(&mut self, directory: u64, time: i64, length: i64, subdirectories: i32) {
        if let Some(attr) = self.attr_mut(directory) {
            attr.size = attr.size.saturating_add_signed(length);
            attr.nlink = attr.nlink.saturating_add_signed(subdirectories);
            (attr.mtime, attr.ctime) = (time, time);
        }
        self.use_directory(directory);
    }

    /// Whether the lease of its directory reaches to the inode: not if others had it open, or it has more names.
    fn covers(&self, entry: Entry) -> bool {
        self.nodes.contains_key(&entry.ino) && !self.has_two_names(entry.ino)
    }

    /// Whether this mount's delegations cover a directory and everything below it.
    fn holds_tree(&self, top: u64) -> bool {
        let mut left = vec![top];
        while let Some(ino) = left.pop() {
            let is_covered = self.pins.read(ino, |entries| {
                let directories = entries.values().filter(|it| it.kind == FileKind::Directory);
                left.extend(directories.map(|it| it.ino));
                entries.values().all(|entry| self.covers(*entry))
            });
            if is_covered != Some(true) {
                return false;
            }
        }
        true
    }

    /// Makes an inode of a new name.
    pub fn create(
        &mut self,
        (parent, name): (u64, &Bytes),
        node: &NewNode,
        exclusive: bool,
        (caller, now): (Caller, i64),
    ) -> Plan<Result<v1::Attr, Errno>> {
        if let Err(plan) = self.may_change(parent) {
            return plan;
        }
        let kind = node.kind;
        if self.pins.get(parent, name).is_some() {
            return match exclusive || kind != FileKind::File {
                true => Plan::Answered(Err(Errno::EXIST)),
                false => Plan::Usual,
            };
        }
        let target = node.target.len();
        if kind == FileKind::Symlink && !(1..=SYMLINK_BYTES_MAX).contains(&target) {
            return Plan::Usual;
        }
        let Some(dir) = self.known(parent) else {
            return Plan::Usual;
        };
        if self.needs_inos(1) {
            return Plan::Wait;
        }
        let gid = match dir.mode & SETGID {
            0 => caller.gid,
            _ => dir.gid,
        };
        let reservation = match self.claim_inode(parent, (caller.uid, gid), Instant::now()) {
            Ok(scope) => Some(scope),
            Err(plan) => return plan,
        };
        let ino = self.next_ino().expect("a number is left");
        let terms = self.terms_of(parent);
        let time = self.stamp(now, &[parent]);
        let is_directory = kind == FileKind::Directory;
        let mut attr = v1::Attr {
            ino,
            kind: kind as i32,
            mode: node.mode & 0o7777,
            nlink: if is_directory { 2 } else { 1 },
            uid: caller.uid,
            gid,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            parent,
            ..v1::Attr::default()
        };
        match kind {
            FileKind::Directory => attr.mode |= dir.mode & SETGID,
            FileKind::CharDevice | FileKind::BlockDevice => attr.rdev = node.rdev,
            _ => {}
        }
        match kind {
            FileKind::Symlink => (attr.mode, attr.size) = (0o777, target as u64),
            _ => inherit_permissions(&mut attr, &terms, node.umask),
        }
        let op = Op::Create(v1::Create {
            exclusive: true,
            ino,
            reservation,
            ..node.to_wire(parent, name)
        });
        self.push(caller, time, op, vec![ino]);
        self.pins.insert(parent, name, Entry { ino, kind });
        let subdirectories = i32::from(is_directory);
        self.change_directory(parent, time, name.len() as i64, subdirectories);
        let made = Node {
            attr: Some(attr),
            parent,
            known_seq: 0,
        };
        self.nodes.insert(ino, made);
        if is_directory {
            let directory = Directory {
                terms,
                ..Directory::default()
            };
            self.directories.insert(ino, directory);
            self.pins.pin(ino, Entries::new(), self.at);
            self.use_directory(ino);
        }
        Plan::Answered(Ok(attr))
    }

    pub(super) fn next_ino(&mut self) -> Option<u64> {
        loop {
            match self.inos.front_mut()?.next() {
                Some(ino) => return Some(ino),
                None => drop(self.inos.pop_front()),
            }
        }
    }

    /// unlink and rmdir. Answers with what the directory was before.
    pub fn unlink(
        &mut self,
        (parent, name): (u64, &Bytes),
        directory: bool,
        (caller, now): (Caller, i64),
    ) -> Plan<Result<v1::Attr, Errno>> {
        if let Err(plan) = self.may_change(parent) {
            return plan;
        }
        let Some(dir) = self.known(parent) else {
            return Plan::Usual;
        };
        let Some(entry) = self.pins.get(parent, name) else {
            return Plan::Answered(Err(Errno::NOENT));
        };
        let keeps_a_name = self.has_two_names(entry.ino);
        let is_covered =
            self.covers(entry) || keeps_a_name && self.may_remove_link(entry.ino, parent, name);
        if self.ledger.is_source(entry.ino) || !is_covered || !self.may_remove(name) {
            return Plan::Usual;
        }
        match (directory, entry.kind == FileKind::Directory) {
            // Whether it is empty is not known.
            (true, true) if !self.is_leased(entry.ino) => return Plan::Usual,
            (true, true) if self.pins.read(entry.ino, Entries::is_empty) == Some(false) => {
                return Plan::Answered(Err(FsError::NotEmpty.into()));
            }
            (true, true) | (false, false) => {}
            (true, false) => return Plan::Answered(Err(FsError::NotDirectory.into())),
            (false, true) => return Plan::Answered(Err(FsError::IsDirectory.into())),
        }
        let time = self.stamp(now, &[parent, entry.ino]);
        let op = Op::Unlink(v1::Unlink {
            parent,
            name: name.clone(),
            directory,
        });
        self.push(caller, time, op, vec![entry.ino]);
        self.pins.remove(parent, name);
        self.change_directory(parent, time, -(name.len() as i64), -i32::from(directory));
        if self.directories.remove(&entry.ino).is_some() {
            self.pins.unpin(entry.ino);
        }
        if keeps_a_name
            && let Some(node) = self.nodes.get_mut(&entry.ino)
            && let Some(attr) = &mut node.attr
        {
            (attr.nlink, attr.ctime) = (1, time);
            node.parent = attr.parent;
        } else {
            self.nodes.remove(&entry.ino);
        }
        Plan::Answered(Ok(dir))
    }

    /// Whether a batch may carry the file's data. It must be new and empty, so that its attributes
    /// after the commit are known.
    pub(crate) fn accepts_commit(&self, ino: u64) -> bool {
        self.is_made_here(ino)
            && self
                .known(ino)
                .is_some_and(|attr| attr.size == 0 && attr.nlink == 1)
            && self.ledger.get(ino).is_none()
    }

    /// Commits the first data of a file, which is inline and fits into a batch.
    pub(crate) fn commit(&mut self, commit: &v1::FileCommit, now: i64) -> Plan<()> {
        let ino = commit.ino;
        let Some(parent) = self.parent_of(ino).filter(|_| self.accepts_commit(ino)) else {
            return Plan::Usual;
        };
        if let Err(plan) = self.may_change(parent) {
            return plan;
        }
        if !self.queue.has_room_for(commit) {
            return Plan::Wait;
        }
        let time = self.stamp(now, &[ino]);
        self.push(
            Caller::default(),
            time,
            Op::Commit(commit.clone()),
            vec![ino],
        );
        let written = match commit.mtime {
            0 => time,
            written => written.min(time),
        };
        if let Some(attr) = self.attr_mut(ino) {
            attr.size = commit.size_min;
            attr.allocated = commit.extents.iter().map(|extent| extent.length).sum();
            // A write replaces a time in the future, and otherwise never turns the time back.
            if !(written..=time).contains(&attr.mtime) {
                attr.mtime = written;
            }
            attr.ctime = attr.ctime.max(written);
        }
        Plan::Answered(())
    }

    /// Whether a batch may carry a link of this file into `parent`. No directory's delegation covers
    /// a file with two names. But if it was made here and both are in delegated directories, other
    /// clients cannot learn of it without a recall, and the return of either one forgets the file.
    pub(crate) fn accepts_link(&self, ino: u64, parent: u64) -> bool {
        self.is_made_here(ino)
            && self.is_leased(parent)
            && self
                .parent_of(ino)
                .is_some_and(|first| self.may_move(first, parent))
            && self
                .known(ino)
                .is_some_and(|attr| attr.kind() == FileKind::File && attr.nlink == 1)
            && self.ledger.get(ino).is_none()
    }

    /// Gives a file a second name. Answers with its attributes.
    pub(crate) fn link(
        &mut self,
        link: &v1::Link,
        (caller, now): (Caller, i64),
    ) -> Plan<Result<v1::Attr, Errno>> {
        let (ino, parent, name) = (link.ino, link.parent, &link.name);
        if !self.accepts_link(ino, parent) {
            return Plan::Usual;
        }
        if let Err(plan) = self.may_change(parent) {
            return plan;
        }
        if self.pins.get(parent, name).is_some() {
            return Plan::Answered(Err(Errno::EXIST));
        }
        let time = self.stamp(now, &[parent, ino]);
        self.push(caller, time, Op::Link(link.clone()), vec![ino]);
        self.last_link = Some((self.mark(), link.clone()));
        let kind = FileKind::File;
        self.pins.insert(parent, name, Entry { ino, kind });
        self.change_directory(parent, time, name.len() as i64, 0);
        let attr = self
            .attr_mut(ino)
            .expect("an accepted link's file is known");
        (attr.nlink, attr.ctime, attr.parent) = (2, time, parent);
        Plan::Answered(Ok(*attr))
    }

    /// rename, without exchange, of one leased directory's name into another's. Answers with the attributes of what was moved,
    /// or, when they are not known here, of the directory that it was moved from.
    pub fn rename(
        &mut self,
        (parent, name): (u64, &Bytes),
        (new_parent, new_name): (u64, &Bytes),
        no_replace: bool,
        (caller, now): (Caller, i64),
    ) -> Plan<Result<v1::Attr, Errno>> {
        for directory in [parent, new_parent] {
            if let Err(plan) = self.may_change(directory) {
                return plan;
            }
        }
        let Some(dir) = self.known(parent) else {
            return Plan::Usual;
        };
        let Some(moved) = self.pins.get(parent, name) else {
            return Plan::Answered(Err(Errno::NOENT));
        };
        let target = self.pins.get(new_parent, new_name);
        let is_directory = moved.kind == FileKind::Directory;
        match target {
            Some(_) if no_replace => return Plan::Answered(Err(Errno::EXIST)),
            _ if !self.covers(moved) => return Plan::Usual,
            _ if !self.may_move(parent, new_parent) => return Plan::Usual,
            Some(target) if !self.covers(target) => return Plan::Usual,
            Some(_) if !self.may_remove(new_name) => return Plan::Usual,
            Some(target) if target.ino == moved.ino => return Plan::Usual,
            Some(target) if is_directory || target.kind == FileKind::Directory => {
                return Plan::Usual;
            }
            // Whether it would lie below itself is not known here.
            _ if is_directory && parent != new_parent => return Plan::Usual,
            // Another mount may hold it, or have unflushed files below it.
            _ if is_directory && !self.holds_tree(moved.ino) => return Plan::Usual,
            _ => {}
        }
        let mut inos = vec![moved.ino];
        inos.extend(target.map(|target| target.ino));
        let time = self.stamp(now, &[&inos[..], &[parent, new_parent]].concat());
        let op = Op::Rename(v1::Rename {
            parent,
            name: name.clone(),
            new_parent,
            new_name: new_name.clone(),
            no_replace,
            exchange: false,
        });
        self.push(caller, time, op, inos);
        self.pins.remove(parent, name);
        self.pins.insert(new_parent, new_name, moved);
        let added = target.map_or(new_name.len() as i64, |_| 0);
        self.change_directory(parent, time, -(name.len() as i64), 0);
        self.change_directory(new_parent, time, added, 0);
        if let Some(target) = target {
            self.nodes.remove(&target.ino);
        }
        let node = self.nodes.get_mut(&moved.ino);
        let shown = node.and_then(|node| {
            node.parent = new_parent;
            let attr = node.attr.as_mut()?;
            attr.ctime = time;
            attr.parent = new_parent;
            Some(*attr)
        });
        Plan::Answered(Ok(shown.unwrap_or(dir)))
    }

    /// Changes of mode, owner and times of what is known here.
    pub fn set_attr(
        &mut self,
        ino: u64,
        change: &AttrChange,
        (caller, now): (Caller, i64),
    ) -> Plan<Result<v1::Attr, Errno>> {
        let Some(mut attr) = self.known(ino) else {
            return Plan::Usual;
        };
        let symlink = attr.kind() == FileKind::Symlink;
        if change.size.is_some() || change.mode.is_some() && symlink {
            return Plan::Usual;
        }
        if self.is_fenced || !self.may_set(&attr, change) {
            return Plan::Usual;
        }
        if self.is_frozen() || self.queued() >= QUEUE_MAX {
            return Plan::Wait;
        }
        let time = self.stamp(now, &[ino]);
        attr.mode = change.mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = change.uid.unwrap_or(attr.uid);
        attr.gid = change.gid.unwrap_or(attr.gid);
        let loses_privileges = change.uid.or(change.gid).is_some() || change.kill_suidgid;
        if loses_privileges && attr.kind() != FileKind::Directory {
            // Setgid without group execution is no privilege.
            let is_run_by_group = attr.mode & 0o010 != 0;
            attr.mode &= if is_run_by_group { !0o6000 } else { !0o4000 };
        }
        let at = |to: SetTime| match to {
            SetTime::Now => time,
            SetTime::At(nanos) => nanos,
        };
        attr.atime = change.atime.map_or(attr.atime, at);
        attr.mtime = change.mtime.map_or(attr.mtime, at);
        if !change.keep_ctime {
            attr.ctime = time;
        }
        let op = Op::SetAttr(change.to_wire(ino));
        self.push(caller, time, op, vec![ino]);
        if let Some(known) = self.attr_mut(ino) {
            *known = attr;
        }
        Plan::Answered(Ok(attr))
    }
}
