//! What a token shows that opens one directory: that is inode 1, and there is nothing outside.
//!
//! The directory is an enclosure: nothing in it ever leaves it, so that an inode's own record says for good whether it lies inside.
//! Everything that comes in passes [`Confined::enter`] or [`Confined::greet`], everything that leaves [`Confined::show`]; what is
//! between them knows real numbers only. An inode outside is asked for as one that was never there, which is answered as such.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::ids::{Ino, MountId, VolumeId};
use heliofs_proto::v1::{
    self, FsError, change::Op as Change, command::Op, request::Body, response,
};
use meta_core::limits::CHANGES_PER_BATCH_MAX;
use meta_core::query::{self, QueryError};
use meta_core::records::{MountRecord, Record};
use meta_core::{View, keys};

use crate::Records;
use crate::damage::Damage;
use crate::hub::VolumeSessions;

/// No inode has this number or one of the next thousands below it: each number that a request names gets another one of them, since a
/// commit may not name a file twice. (That above them marks snapshots.)
const NOWHERE: u64 = u64::MAX - 1;

/// The inode numbers that a request names.
enum Numbers<'a> {
    /// What it looks at or changes.
    Of(Vec<&'a mut u64>),
    /// What its own session has, which it gives back. The inode may be gone.
    Held(Option<&'a mut u64>),
}

/// One directory of a volume, for those who may see no more. Cheap to clone.
#[derive(Clone)]
pub struct Confined {
    records: Arc<dyn Records>,
    damage: Damage,
    volume: VolumeId,
    directory: Ino,
    /// Of a client that is shown a pinned position.
    pins: Option<Arc<VolumeSessions>>,
    /// The client takes directory delegations.
    defers: bool,
}

impl fmt::Debug for Confined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "directory {} of volume {}", self.directory, self.volume)
    }
}

impl Confined {
    /// `directory`: an enclosure.
    pub fn new(
        records: Arc<dyn Records>,
        damage: Damage,
        volume: VolumeId,
        directory: Ino,
    ) -> Self {
        Self {
            records,
            damage,
            volume,
            directory,
            pins: None,
            defers: false,
        }
    }

    /// The same, for a client that is shown what is pinned of the volume, if it is.
    #[must_use]
    pub fn pinned(self, pins: Option<Arc<VolumeSessions>>) -> Self {
        Self { pins, ..self }
    }

    /// The same, for a client that sends deferred operations if it `defers`.
    pub(crate) fn deferring(self, defers: bool) -> Self {
        Self { defers, ..self }
    }

    /// Whether an inode exists and lies inside.
    fn holds(&self, ino: u64) -> bool {
        let mut found = self
            .records
            .snapshot_view(|view| query::enclosure(view, self.volume, Ino(ino)));
        if let (Err(QueryError::Refused(_)), Some(pins)) = (&found, &self.pins)
            && let Some(pin) = pins.soft().pin()
        {
            // It was removed since.
            found = query::enclosure(&pin.view(), self.volume, Ino(ino));
        }
        match found {
            Ok(enclosure) => enclosure == self.directory,
            Err(QueryError::Refused(_)) => false,
            Err(QueryError::Corrupt(corruption)) => {
                self.damage.report("records for a session", &corruption);
                false
            }
        }
    }

    /// The real number of an inode; `None`: it does not lie inside.
    fn real(&self, ino: u64) -> Option<u64> {
        match Ino(ino) {
            Ino::ROOT => Some(self.directory.0),
            _ => self.holds(ino).then_some(ino),
        }
    }

    /// A request as it is served. Errors: it can't be limited to a directory.
    pub fn enter(&self, body: &mut Body) -> Result<(), FsError> {
        if let Body::Command(command) = body {
            let mount = MountId(command.mount);
            match &mut command.op {
                Some(Op::Batch(batch)) if self.defers && self.has_terms() => {
                    return self.enter_batch(batch, mount);
                }
                Some(Op::InosReserve(_)) if self.defers && self.has_terms() => return Ok(()),
                _ => {}
            }
        }
        match numbers(body)? {
            Numbers::Of(named) => {
                for (number, nowhere) in named.into_iter().zip((0..=NOWHERE).rev()) {
                    *number = self.real(*number).unwrap_or(nowhere);
                }
            }
            Numbers::Held(Some(number)) if Ino(*number) == Ino::ROOT => *number = self.directory.0,
            Numbers::Held(_) => {}
        }
        match body {
            // Nothing is above.
            Body::Lookup(ask) if ask.parent == self.directory.0 && &ask.name[..] == b".." => {
                ask.name = Bytes::from_static(b".");
            }
            Body::StatFs(ask) if ask.ino == 0 => ask.ino = self.directory.0,
            _ => {}
        }
        Ok(())
    }

    /// Without terms, no directory in an enclosure is delegated.
    fn has_terms(&self) -> bool {
        let has_terms = |view: &&dyn View| query::deferring::has_terms(view, self.volume);
        self.records
            .snapshot_view(has_terms)
            .unwrap_or_else(|corruption| {
                self.damage.report("records for a session", &corruption);
                false
            })
    }

    /// A change may name an inode that an earlier one creates. That lies inside, because the batch
    /// stops at a create that is rejected.
    fn enter_batch(&self, batch: &mut v1::Batch, mount: MountId) -> Result<(), FsError> {
        // Clients that do not heed terms are granted no directories in an enclosure.
        let is_allowed = |change: &v1::Change| {
            change.accepts_terms
                && !change.caller.is_some_and(|caller| caller.snapshot)
                && !matches!(&change.op, Some(Change::Create(op)) if op.enclosure)
        };
        if batch.changes.is_empty() || !batch.changes.iter().all(is_allowed) {
            return Err(FsError::NotPermitted);
        }
        if batch.changes.len() > CHANGES_PER_BATCH_MAX {
            return Err(FsError::Invalid);
        }
        // Before the inodes are read: an earlier copy of the batch may be using up these numbers.
        let reserved = self.reserved_inos(mount);
        let mut inside = BTreeMap::new();
        for change in &mut batch.changes {
            for number in numbers_of_change(change) {
                let real = || self.real(*number).unwrap_or(NOWHERE);
                *number = *inside.entry(*number).or_insert_with(real);
            }
            // The leader follows these for the session, also when it repeats an earlier reply.
            if self.lies_outside(change.ino) {
                change.ino = NOWHERE;
            }
            if let Some(Change::Create(op)) = &mut change.op {
                if !reserved.iter().any(|it| it.contains(&op.ino)) && !self.holds(op.ino) {
                    op.ino = NOWHERE;
                }
                inside.insert(op.ino, op.ino);
            }
        }
        Ok(())
    }

    /// The inode numbers that a mount has reserved and not used.
    fn reserved_inos(&self, mount: MountId) -> Vec<Range<u64>> {
        let key = keys::mount(self.volume, mount);
        let read = |view: &&dyn View| {
            let value = view.get(&key)?;
            value.map(|it| MountRecord::decode(&key, &it)).transpose()
        };
        match self.records.snapshot_view(read) {
            Ok(record) => record.unwrap_or_default().inos,
            Err(corruption) => {
                self.damage.report("records for a session", &corruption);
                Vec::new()
            }
        }
    }

    /// Whether an inode exists and lies outside.
    fn lies_outside(&self, ino: u64) -> bool {
        let enclosure = |view: &&dyn View| query::enclosure(view, self.volume, Ino(ino));
        match self.records.snapshot_view(enclosure) {
            Ok(enclosure) => enclosure != self.directory,
            Err(QueryError::Refused(_)) => false,
            Err(QueryError::Corrupt(corruption)) => {
                self.damage.report("records for a session", &corruption);
                true
            }
        }
    }

    /// What a session says that it has: as far as it lies inside.
    pub fn greet(&self, hello: &mut v1::Hello) {
        hello.takes_directories = false;
        hello.directories.clear();
        let keep = |ino: &mut u64| match self.real(*ino) {
            Some(real) => {
                *ino = real;
                true
            }
            None => false,
        };
        hello.opens.retain_mut(keep);
        hello.leases.retain_mut(|lease| keep(&mut lease.ino));
        hello
            .locks
            .retain_mut(|held| held.lock.as_mut().is_some_and(|lock| keep(&mut lock.ino)));
    }

    /// Who changed something in the volume's history, and what, if that lies inside.
    pub fn recount(&self, entry: &mut v1::ChangelogEntry) {
        let Some(command) = &mut entry.command else {
            return;
        };
        *command = v1::Command {
            volume: command.volume,
            session: command.session,
            op: command.op.take(),
            ..v1::Command::default()
        };
        if let Some(Op::Batch(batch)) = &mut command.op {
            batch.id = 0;
            batch.changes.retain_mut(|change| {
                change.caller = None;
                let named = numbers_of_change(change);
                !named.is_empty() && named.into_iter().all(|number| self.holds(*number))
            });
            if batch.changes.is_empty() {
                command.op = None;
            }
            return;
        }
        let named = numbers_of_command(command).unwrap_or_default();
        if named.is_empty() || !named.into_iter().all(|number| self.holds(*number)) {
            command.op = None;
        }
    }

    /// A frame as the client gets it.
    pub fn show(&self, frame: &mut v1::ServerFrame) {
        // Written out, so that a new field needs a decision here.
        let v1::ServerFrame {
            welcome: _,
            responses,
            invalidations,
            pong: _,
            defer_ms: _,
            inline_limit: _,
            moved: _,
            session_ended: _,
            recalls,
            // They name files, whose numbers are not translated.
            attr_queries: _,
            flush_requests: _,
            store: _,
            peers: _,
            time: _,
        } = frame;
        for response in responses {
            self.show_response(response);
        }
        // For a while after it came back, a session is told of everything that changes. Of what is gone it has nothing that matters.
        invalidations.retain_mut(|message| {
            // A lease was granted inside, and somebody may wait for it although the inode is gone.
            let lies_inside = message.recalls_read_lease || self.holds(message.ino);
            if !lies_inside && message.confirm != 0 {
                // Somebody waits for the confirmation.
                message.ino = NOWHERE;
                return true;
            }
            self.show_ino(&mut message.ino);
            self.show_attrs(&mut message.current);
            lies_inside
        });
        for lease in recalls {
            self.show_ino(&mut lease.ino);
        }
    }

    fn show_ino(&self, ino: &mut u64) {
        if *ino == self.directory.0 {
            *ino = Ino::ROOT.0;
        }
    }

    fn show_attr(&self, attr: &mut v1::Attr) {
        if attr.ino == self.directory.0 {
            attr.parent = Ino::ROOT.0;
        }
        self.show_ino(&mut attr.ino);
        self.show_ino(&mut attr.parent);
    }

    fn show_attrs<'a>(&self, attrs: impl IntoIterator<Item = &'a mut v1::Attr>) {
        attrs.into_iter().for_each(|attr| self.show_attr(attr));
    }

    fn show_response(&self, response: &mut v1::Response) {
        let v1::Response {
            id: _,
            error: _,
            position: _,
            write_lease: _,
            write_leases,
            registration: _,
            read_lease: _,
            leased,
            body,
        } = response;
        for lease in write_leases {
            self.show_ino(&mut lease.ino);
        }
        for ino in leased {
            self.show_ino(ino);
        }
        match body {
            Some(response::Body::Reply(reply)) => self.show_reply(reply),
            Some(response::Body::Attr(attr)) => self.show_attr(attr),
            Some(response::Body::Opened(opened)) => {
                let extents = opened.extents.as_mut().and_then(|page| page.attr.as_mut());
                self.show_attrs(opened.attr.iter_mut().chain(extents));
            }
            Some(response::Body::DirPage(page)) => {
                for entry in &mut page.entries {
                    self.show_attrs(&mut entry.attr);
                }
                self.show_attrs(&mut page.dir);
                hide_trash(&mut page.terms);
            }
            Some(response::Body::Extents(page)) => self.show_attrs(&mut page.attr),
            Some(response::Body::Walk(walk)) => self.show_attrs(&mut walk.attrs),
            Some(response::Body::Found(found)) => {
                let extents = found.extents.as_mut().and_then(|page| page.attr.as_mut());
                self.show_attrs(found.attrs.iter_mut().chain(extents));
            }
            Some(response::Body::Keys(page)) => {
                self.show_attrs(page.keys.iter_mut().filter_map(|key| key.attr.as_mut()));
            }
            Some(response::Body::Lock(found)) => {
                if let Some(lock) = &mut found.conflict {
                    self.show_ino(&mut lock.ino);
                }
            }
            Some(
                response::Body::Bytes(_)
                | response::Body::Names(_)
                | response::Body::StatFs(_)
                | response::Body::Summary(_),
            )
            | None => {}
            Some(response::Body::Maintained(v1::Maintained {
                answer: Some(v1::maintained::Answer::InlineFiles(page)),
            })) => {
                for file in &mut page.files {
                    self.show_ino(&mut file.parent);
                }
            }
            // These are the extents of files inside.
            Some(response::Body::Maintained(v1::Maintained {
                answer: Some(v1::maintained::Answer::Inline(_)),
            })) => {}
            // It has only segments that the client has named.
            Some(response::Body::Copies(copies)) if copies.demanded.is_some() => {}
            // Of the whole volume. Whoever asks is refused before.
            Some(
                response::Body::Deletions(_)
                | response::Body::Maintained(_)
                | response::Body::Copies(_),
            ) => *body = None,
        }
    }

    fn show_reply(&self, reply: &mut v1::Reply) {
        let v1::Reply {
            position: _,
            error: _,
            attr,
            parent,
            new_parent,
            replaced,
            value: _,
            done: _,
            created: _,
            orphaned: _,
            files,
            forget,
            quota_room: _,
            scope: _,
            granted: _,
            deferrable: _,
            terms,
            applied: _,
            refused: _,
            orphans: _,
            holds: _,
            held: _,
        } = reply;
        let attrs = [attr, parent, new_parent, replaced];
        self.show_attrs(attrs.into_iter().flatten());
        self.show_attrs(files.iter_mut().filter_map(|file| file.attr.as_mut()));
        // Directories of the trash, which lies outside.
        forget.clear();
        hide_trash(terms);
    }
}

/// The trash lies outside, and takes nothing from an enclosure.
fn hide_trash(terms: &mut Option<v1::Terms>) {
    if let Some(terms) = terms {
        terms.trash = 0;
    }
}

/// The existing inodes that a deferred operation names.
fn numbers_of_change(change: &mut v1::Change) -> Vec<&mut u64> {
    match &mut change.op {
        Some(Change::Create(op)) => vec![&mut op.parent],
        Some(Change::Link(op)) => vec![&mut op.ino, &mut op.parent],
        Some(Change::Unlink(op)) => vec![&mut op.parent],
        Some(Change::Rename(op)) => vec![&mut op.parent, &mut op.new_parent],
        Some(Change::SetAttr(op)) => vec![&mut op.ino],
        Some(Change::Commit(file)) => vec![&mut file.ino],
        None => Vec::new(),
    }
}

/// The inodes that a request names. Errors: it concerns the whole volume.
fn numbers(body: &mut Body) -> Result<Numbers<'_>, FsError> {
    let one = match body {
        Body::Command(command) => return numbers_of_command(command).map(Numbers::Of),
        Body::Lookup(ask) => &mut ask.parent,
        Body::GetAttr(ask) => &mut ask.ino,
        Body::Open(ask) => &mut ask.ino,
        Body::Reclaim(ask) => &mut ask.ino,
        // They count only as the response to a request that this session was sent.
        Body::Unflushed(_) | Body::Flushed(_) => return Ok(Numbers::Held(None)),
        Body::ReadDir(ask) => &mut ask.ino,
        Body::ReadLink(ask) => &mut ask.ino,
        Body::GetXattr(ask) => &mut ask.ino,
        Body::ListXattr(ask) => &mut ask.ino,
        Body::GetExtents(ask) => &mut ask.ino,
        Body::Find(ask) => &mut ask.directory,
        Body::ListKeys(ask) => &mut ask.directory,
        Body::Lock(lock) => &mut lock.ino,
        Body::Summary(ask) => &mut ask.ino,
        // 0 is the whole file system.
        Body::StatFs(ask) if ask.ino == 0 => return Ok(Numbers::Held(None)),
        Body::StatFs(ask) => &mut ask.ino,
        Body::TestLock(test) => {
            let lock = test.lock.as_mut().map(|lock| &mut lock.ino);
            return Ok(Numbers::Of(lock.into_iter().collect()));
        }
        Body::Release(release) => return Ok(Numbers::Held(Some(&mut release.ino))),
        Body::ReturnReadLease(returned) => return Ok(Numbers::Held(Some(&mut returned.ino))),
        Body::ReleaseLocks(release) => return Ok(Numbers::Held(Some(&mut release.ino))),
        Body::ReturnLease(returned) => {
            let lease = returned.lease.as_mut();
            return Ok(Numbers::Held(lease.map(|lease| &mut lease.ino)));
        }
        // The path begins at the directory: see `reads::answer`.
        Body::Walk(_) | Body::Stored(_) => return Ok(Numbers::Held(None)),
        Body::Maintain(v1::Maintain {
            ask:
                Some(v1::maintain::Ask::FindInline(v1::FindInline {
                    ino,
                    all_files: false,
                    ..
                })),
        }) => ino,
        Body::Maintain(v1::Maintain {
            ask:
                Some(
                    v1::maintain::Ask::ListInline(v1::ListInline { inos, .. })
                    | v1::maintain::Ask::ReadInline(v1::ReadInline { inos, .. }),
                ),
        }) => {
            // A listing without files is one of the whole volume.
            if !(1..=heliofs_proto::inline::FILES_PER_QUERY).contains(&inos.len()) {
                return Err(FsError::NotPermitted);
            }
            return Ok(Numbers::Of(inos.iter_mut().collect()));
        }
        // A mount can read every object of the bucket anyway.
        Body::TakeCopies(ask) if ask.demand.is_some() => return Ok(Numbers::Held(None)),
        Body::TakeDeletions(_) | Body::TakeCopies(_) | Body::Maintain(_) => {
            return Err(FsError::NotPermitted);
        }
    };
    Ok(Numbers::Of(vec![one]))
}

/// The same of a command.
pub(crate) fn numbers_of_command(command: &mut v1::Command) -> Result<Vec<&mut u64>, FsError> {
    if command.caller.is_some_and(|caller| caller.snapshot) {
        // They lie outside.
        return Err(FsError::NotPermitted);
    }
    let Some(op) = &mut command.op else {
        return Err(FsError::NotSupported);
    };
    Ok(match op {
        // Numbers are reserved for changes that are answered ahead.
        Op::Create(op) if op.enclosure || op.ino != 0 => return Err(FsError::NotPermitted),
        Op::Create(op) => vec![&mut op.parent],
        Op::Link(op) => vec![&mut op.ino, &mut op.parent],
        Op::Unlink(op) => vec![&mut op.parent],
        Op::Rename(op) => vec![&mut op.parent, &mut op.new_parent],
        Op::Put(op) => {
            let from = (op.from_parent != 0).then_some(&mut op.from_parent);
            let source = op.source.as_mut().map(|source| &mut source.ino);
            let named = std::iter::once(&mut op.directory).chain(from).chain(source);
            let unnamed = (op.unnamed != 0).then_some(&mut op.unnamed);
            named.chain(unnamed).collect()
        }
        Op::SetAttr(op) => vec![&mut op.ino],
        Op::SetXattr(op) => vec![&mut op.ino],
        Op::RemoveXattr(op) => vec![&mut op.ino],
        Op::Commit(op) => op.files.iter_mut().map(|file| &mut file.ino).collect(),
        Op::Fallocate(op) => vec![&mut op.ino],
        Op::CopyRange(op) => vec![&mut op.source, &mut op.target],
        Op::CloneFiles(op) => {
            let sources = op.files.iter_mut().map(|file| &mut file.source);
            sources.chain([&mut op.parent]).collect()
        }
        Op::RemoveTree(op) => vec![&mut op.parent],
        Op::Relocate(op) if op.moves.is_empty() && !op.inline.is_empty() => {
            op.inline.iter_mut().map(|each| &mut each.ino).collect()
        }
        Op::Reserve(op) if op.ino == 0 => Vec::new(),
        Op::Reserve(op) => vec![&mut op.ino],
        // Ids for its own segments.
        Op::SegmentsAllocate(_) => Vec::new(),
        Op::Batch(_)
        | Op::InosReserve(_)
        | Op::ShareExtents(_)
        | Op::Relocate(_)
        | Op::QuotaSet(_)
        | Op::QuotaRemove(_)
        | Op::QuotaStep(_)
        | Op::VolumeInit(_)
        | Op::SettingsUpdate(_)
        | Op::SessionBegin(_)
        | Op::SessionEnd(_)
        | Op::Reap(_)
        | Op::ReapMany(_)
        | Op::EraseStep(_)
        | Op::RestoreInline(_)
        | Op::RemoveTreeStep(_)
        | Op::Hold(_)
        | Op::Yielded(_)
        | Op::Retain(_)
        | Op::EpochBegin(_) => return Err(FsError::NotPermitted),
    })
}
