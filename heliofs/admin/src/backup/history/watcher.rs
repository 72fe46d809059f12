//! Follows one path through a replay.

use std::collections::HashMap;

use bytes::Bytes;
use heliofs_backup::Observer;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, FileKind, change, command::Op};
use heliofs_sdk::internal::VolumePath;
use meta_core::keys::{self, Tag};
use meta_core::records::{InodeRecord, NameRecord, Record};
use meta_core::{Applied, Corruption, View};

use super::runs::{Actor, Runs};
use super::{Change, Event};

pub(super) struct Watcher {
    volume: VolumeId,
    names: Vec<Bytes>,
    /// The records of the names that lead to the path, up to the first one that is missing.
    keys: Vec<Bytes>,
    /// What is at the path.
    found: Option<NameRecord>,
    /// Whether the command that is being applied changes one of `keys`.
    is_touched: bool,
    runs: Runs,
    clients: HashMap<u64, v1::SessionEnd>,
    events: Vec<Event>,
}

impl Watcher {
    pub(super) fn new(volume: VolumeId, path: &VolumePath) -> Self {
        Self {
            volume,
            names: path.names().map(Bytes::copy_from_slice).collect(),
            keys: Vec::new(),
            found: None,
            is_touched: false,
            runs: Runs::default(),
            clients: HashMap::new(),
            events: Vec::new(),
        }
    }

    pub(super) fn into_events(self) -> impl Iterator<Item = Event> {
        self.events.into_iter().map(move |event| {
            let client = self
                .clients
                .get(&event.session)
                .cloned()
                .unwrap_or_default();
            Event {
                host: Some(client.host).filter(|it| !it.is_empty()),
                mount_point: Some(client.mount_point).filter(|it| !it.is_empty()),
                ..event
            }
        })
    }

    fn resolve(&mut self, records: &dyn View) -> Result<(), Corruption> {
        self.keys.clear();
        let mut parent = Ino::ROOT;
        for name in &self.names {
            let key = keys::name(self.volume, parent, name);
            let value = records.get(&key)?;
            self.found = value.map(|it| NameRecord::decode(&key, &it)).transpose()?;
            self.keys.push(key);
            match &self.found {
                Some(found) => parent = found.ino,
                None => break,
            }
        }
        Ok(())
    }

    /// Whether `directory` is `top` or lies below it.
    fn is_within(
        &self,
        records: &dyn View,
        mut directory: Ino,
        top: Ino,
    ) -> Result<bool, Corruption> {
        while directory != top {
            let key = keys::inode(self.volume, directory);
            let inode = records.get(&key)?.map(|it| InodeRecord::decode(&key, &it));
            match inode.transpose()? {
                Some(inode) if directory != Ino::ROOT && inode.parent != directory => {
                    directory = inode.parent;
                }
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Who has changed a watched name, and whether that renamed it.
    fn cause(&self, command: &v1::Command) -> (Option<v1::Caller>, bool) {
        let is_watched = |parent: u64, name: &Bytes| {
            (self.keys).contains(&keys::name(self.volume, Ino(parent), name))
        };
        let changes = match &command.op {
            Some(Op::Batch(batch)) => &batch.changes,
            Some(Op::Rename(it)) => return (command.caller, is_watched(it.parent, &it.name)),
            _ => return (command.caller, false),
        };
        let cause = |change: &v1::Change| {
            let (is_cause, is_rename) = match change.op.as_ref()? {
                change::Op::Rename(it) if is_watched(it.parent, &it.name) => (true, true),
                change::Op::Rename(it) => (is_watched(it.new_parent, &it.new_name), false),
                change::Op::Unlink(it) => (is_watched(it.parent, &it.name), false),
                change::Op::Create(it) => (is_watched(it.parent, &it.name), false),
                change::Op::Link(it) => (is_watched(it.parent, &it.name), false),
                change::Op::SetAttr(_) | change::Op::Commit(_) => (false, false),
            };
            is_cause.then_some((change.caller, is_rename))
        };
        let cause = changes.iter().find_map(cause);
        cause.unwrap_or((command.caller, false))
    }
}

impl Observer for Watcher {
    fn begin(&mut self, records: &dyn View) -> Result<(), Corruption> {
        self.resolve(records)
    }

    fn applying(
        &mut self,
        before: &dyn View,
        entry: &v1::ChangelogEntry,
        applied: &Applied,
    ) -> Result<(), Corruption> {
        let Some(command) = &entry.command else {
            return Ok(());
        };
        if let Some(Op::SessionEnd(ended)) = &command.op {
            self.clients(std::slice::from_ref(ended));
        }
        let names = (applied.changes.iter()).filter(|it| Tag::of(&it.key) == Some(Tag::Name));
        self.is_touched = names.clone().any(|it| self.keys.contains(&it.key));
        let top = self
            .found
            .as_ref()
            .filter(|it| it.kind == FileKind::Directory);
        let Some(top) = top.map(|it| it.ino) else {
            return Ok(());
        };
        let (session, mut within) = (command.session, HashMap::new());
        let mut removed = 0;
        for name in names {
            let parent = keys::number(&name.key, 0).unwrap_or_default();
            let is_within = match within.get(&parent) {
                Some(is_within) => *is_within,
                None => self.is_within(before, Ino(parent), top)?,
            };
            within.insert(parent, is_within);
            if is_within {
                removed += i64::from(name.old.is_some()) - i64::from(name.new.is_some());
            }
        }
        self.runs
            .record(Actor::Session(session), entry.time, removed);
        let mut record = |caller: Option<v1::Caller>, removed| {
            let pid = caller.unwrap_or_default().pid;
            self.runs
                .record(Actor::Process { session, pid }, entry.time, removed);
        };
        let Some(Op::Batch(batch)) = &command.op else {
            record(command.caller, removed);
            return Ok(());
        };
        let count = |parent| i64::from(within.get(&parent) == Some(&true));
        for change in &batch.changes {
            let removed = match &change.op {
                Some(change::Op::Unlink(it)) => count(it.parent),
                Some(change::Op::Create(it)) => -count(it.parent),
                Some(change::Op::Link(it)) => -count(it.parent),
                Some(change::Op::Rename(it)) => count(it.parent) - count(it.new_parent),
                Some(change::Op::SetAttr(_) | change::Op::Commit(_)) | None => continue,
            };
            record(change.caller, removed);
        }
        Ok(())
    }

    fn applied(&mut self, after: &dyn View, entry: &v1::ChangelogEntry) -> Result<(), Corruption> {
        let Some(command) = entry.command.as_ref().filter(|_| self.is_touched) else {
            return Ok(());
        };
        let (caller, is_rename) = self.cause(command);
        let before = self.found.as_ref().map(|it| it.ino);
        self.resolve(after)?;
        let change = match (before, self.found.as_ref().map(|it| it.ino)) {
            (before, now) if before == now => return Ok(()),
            (None, _) => Change::Created,
            (_, Some(_)) => Change::Replaced,
            (_, None) if is_rename => Change::Renamed,
            (_, None) => Change::Removed,
        };
        let runs = std::mem::take(&mut self.runs);
        let began = if is_rename {
            entry.time
        } else {
            runs.began(command.session, caller.unwrap_or_default().pid, entry.time)
        };
        self.events.push(Event {
            time: entry.time,
            change,
            uid: caller.map(|it| it.uid),
            pid: caller.map(|it| it.pid).filter(|pid| *pid != 0),
            host: None,
            mount_point: None,
            restore_at: before.map(|_| began - 1),
            session: command.session,
            position: entry.position.map(Into::into).unwrap_or_default(),
        });
        Ok(())
    }

    fn clients(&mut self, sessions: &[v1::SessionEnd]) {
        let known = sessions.iter().filter(|it| !it.host.is_empty());
        (self.clients).extend(known.map(|it| (it.session, it.clone())));
    }
}
