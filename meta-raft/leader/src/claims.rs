//! What a command has to wait for: what others have written, or answered, under the write leases of the inodes that it names comes
//! before it. Until it is applied it claims these inodes: nobody else is granted their leases.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, change::Op as Change, command::Op};
use meta_core::query::{self, QueryError};
use meta_core::{Corruption, View};
use tokio::time::{Instant, sleep, timeout_at};

use crate::Leader;
use crate::hub::VolumeSessions;
use crate::outbox::Outbox;
use crate::write_leases::Returned;

/// A command waits this long for leases, if its session asks again: those behind it wait for its number. Most leases are returned
/// sooner.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// What was returned stays claimed for so long, for a session that is about to ask again: others could take it again and again.
const ASKS_AGAIN_WITHIN: Duration = Duration::from_secs(1);

/// Stands for all directories in a claim; no inode has this number.
pub(crate) const ALL_DIRECTORIES: u64 = 0;

/// Which sessions' commands name an inode, and wait or are under way. Pure.
#[derive(Default)]
pub(crate) struct Claims(HashMap<u64, Vec<u64>>);

impl Claims {
    /// See [`crate::soft::Soft::claim`].
    pub(crate) fn add(&mut self, session: u64, inos: &[u64]) {
        for ino in inos {
            self.0.entry(*ino).or_default().push(session);
        }
    }

    /// Takes back what was added.
    pub(crate) fn remove(&mut self, session: u64, inos: &[u64]) {
        for ino in inos {
            let Some(sessions) = self.0.get_mut(ino) else {
                continue;
            };
            if let Some(at) = sessions.iter().position(|one| *one == session) {
                sessions.swap_remove(at);
            }
            if sessions.is_empty() {
                self.0.remove(ino);
            }
        }
    }

    /// Whether a command of another session than `session` names the inode.
    pub(crate) fn are_against(&self, session: u64, ino: u64) -> bool {
        let sessions = self.0.get(&ino);
        sessions.is_some_and(|sessions| sessions.iter().any(|one| *one != session))
    }
}

/// The files whose content, length or time of change this command reads or sets.
fn files(command: &v1::Command) -> Vec<u64> {
    match &command.op {
        Some(Op::SetAttr(op)) if op.size.is_some() || op.mtime.is_some() => vec![op.ino],
        Some(Op::Fallocate(op)) => vec![op.ino],
        Some(Op::CopyRange(op)) => vec![op.source, op.target],
        // A condition is weighed against all that was written and closed.
        Some(Op::Put(op)) => {
            let named = op.expected.iter().chain(&op.source);
            named.map(|file| file.ino).filter(|ino| *ino != 0).collect()
        }
        // Others hold a lease only if they were let in while this session was away. What they have written since is to be known by the
        // time when this commit is weighed against it.
        Some(Op::Commit(op)) => op.files.iter().map(|file| file.ino).collect(),
        // The same for what it takes away.
        Some(Op::Batch(op)) => op.changes.iter().filter_map(covered).collect(),
        _ => Vec::new(),
    }
}

/// The inode whose content a change that was answered ahead takes away, or gives another time.
fn covered(change: &v1::Change) -> Option<u64> {
    let ino = match change.op.as_ref()? {
        Change::Unlink(_) => Some(change.ino),
        Change::Rename(_) => change.replaces,
        Change::SetAttr(op) => op.mtime.map(|_| op.ino),
        Change::Create(_) | Change::Link(_) => None,
    };
    ino.filter(|ino| *ino != 0)
}

/// Inodes that the command names and that may be directories, or covered by the lease of one.
fn directories(command: &v1::Command) -> Vec<u64> {
    match &command.op {
        Some(Op::Create(op)) => vec![op.parent],
        Some(Op::Link(op)) => vec![op.parent, op.ino],
        Some(Op::Unlink(op)) => vec![op.parent],
        Some(Op::Rename(op)) => vec![op.parent, op.new_parent],
        Some(Op::Put(op)) => vec![op.directory],
        Some(Op::SetAttr(op)) => vec![op.ino],
        Some(Op::SetXattr(op)) => vec![op.ino],
        Some(Op::RemoveXattr(op)) => vec![op.ino],
        Some(Op::Batch(op)) => {
            let changes = op.changes.iter().filter_map(|change| change.op.as_ref());
            let mut inos: Vec<u64> = changes
                .flat_map(|op| match op {
                    Change::Create(op) => [op.parent; 2],
                    Change::Link(op) => [op.parent, op.ino],
                    Change::Unlink(op) => [op.parent; 2],
                    Change::Rename(op) => [op.parent, op.new_parent],
                    Change::SetAttr(op) => [op.ino; 2],
                })
                .collect();
            inos.sort_unstable();
            inos.dedup();
            inos
        }
        _ => Vec::new(),
    }
}

/// The directories whose names a command changes in such a way that a directory may go or move. What others make there meanwhile
/// comes without a lease: what is removed would be looked for too early.
fn removes(command: &v1::Command) -> Vec<u64> {
    match &command.op {
        Some(Op::Unlink(op)) if op.directory => vec![op.parent],
        Some(Op::Rename(op)) => vec![op.parent, op.new_parent],
        _ => Vec::new(),
    }
}

/// Whether the command concerns directories that it does not name.
fn concerns_all(command: &v1::Command) -> bool {
    matches!(command.op, Some(Op::RemoveTree(_) | Op::QuotaSet(_)))
}

/// Whether a command can be proposed.
pub(crate) enum Way {
    /// Nobody holds anything of what it names.
    Free(Claim),
    /// Others hold write leases of these inodes.
    Leased(Vec<u64>),
}

/// As long as it lives nobody else is granted a write lease of these inodes, nor of directories that are made in them.
pub(crate) struct Claim {
    volume: Arc<VolumeSessions>,
    session: u64,
    inos: Vec<u64>,
    /// See [`crate::soft::Soft::name`].
    named: Vec<u64>,
}

impl Claim {
    fn new(volume: &Arc<VolumeSessions>, session: u64, inos: Vec<u64>, named: Vec<u64>) -> Self {
        {
            let mut soft = volume.soft();
            soft.claim(session, &inos);
            soft.name(session, &named);
        }
        Self {
            volume: Arc::clone(volume),
            session,
            inos,
            named,
        }
    }

    /// Nobody at all is granted leases of directories.
    pub(crate) fn of_all_directories(volume: &Arc<VolumeSessions>) -> Self {
        Self::new(volume, 0, vec![ALL_DIRECTORIES], Vec::new())
    }

    /// Claims what `command` names, recalls what others hold of it, and waits until that is returned. If that takes long, a session that
    /// `asks_again`, on this stream, gets what others hold; it stays claimed until a while after its return.
    pub(crate) async fn make_way(
        leader: &Leader,
        volume: &Arc<VolumeSessions>,
        (session, asks_again): (u64, Option<Outbox>),
        command: &v1::Command,
    ) -> Result<Way, Corruption> {
        let mut claim = match concerns_all(command) {
            true => Self::of_all_directories(volume),
            false => {
                let inos = [files(command), removes(command)].concat();
                let mut named = directories(command);
                // It goes through directories that it does not name.
                named.extend(matches!(command.op, Some(Op::Put(_))).then_some(ALL_DIRECTORIES));
                Self::new(volume, session, inos, named)
            }
        };
        cover_anew(
            leader,
            volume,
            claim.inos.iter().chain(&claim.named).copied(),
        )?;
        // Who removes trees and sets quotas has nothing behind that.
        let asks_again = asks_again.filter(|_| !concerns_all(command));
        let until = Instant::now() + WAIT_MAX;
        loop {
            let recalled = claim.recall(leader, session, command)?;
            if recalled.is_empty() {
                return Ok(Way::Free(claim));
            }
            let mut returned = Box::pin(async move {
                for returned in recalled {
                    // An error is how the wait ends.
                    returned.await.ok();
                }
            });
            let Some(stream) = &asks_again else {
                returned.await;
                continue;
            };
            if timeout_at(until, &mut returned).await.is_ok() {
                continue;
            }
            let leased = claim.leased();
            if leased.is_empty() {
                continue;
            }
            let stream = stream.clone();
            tokio::spawn(async move {
                let asked_again = async {
                    returned.await;
                    sleep(ASKS_AGAIN_WITHIN).await;
                };
                tokio::select! {
                    () = asked_again => {}
                    () = stream.closed() => {}
                }
                drop(claim);
            });
            return Ok(Way::Leased(leased));
        }
    }

    /// What others hold of what the command names, as far as that was looked up.
    fn leased(&self) -> Vec<u64> {
        let soft = self.volume.soft();
        let mut inos = [&self.inos[..], &self.named].concat();
        inos.retain(|ino| soft.is_leased_against(self.session, *ino));
        inos.sort_unstable();
        inos.dedup();
        inos
    }

    /// What is in the way of `command`. What it names by a name is looked up, and claimed, once the directory of that name is
    /// nobody's.
    fn recall(
        &mut self,
        leader: &Leader,
        session: u64,
        command: &v1::Command,
    ) -> Result<Vec<Returned>, Corruption> {
        let volume = Arc::clone(&self.volume);
        {
            let mut soft = volume.soft();
            if soft.no_leases() {
                return Ok(Vec::new());
            }
            if concerns_all(command) {
                return Ok(soft.recall_directories(session));
            }
            let named = self.named.iter();
            let mut recalled: Vec<_> = named
                .filter_map(|ino| soft.recall_for_read(session, *ino, false))
                .collect();
            let files = files(command).into_iter();
            recalled.extend(files.filter_map(|ino| soft.recall(session, ino)));
            if !recalled.is_empty() {
                return Ok(recalled);
            }
        }
        if !names_by_name(command) {
            return Ok(Vec::new());
        }
        let found = leader
            .records()
            .snapshot_view(|view| named(view, &volume, command))?;
        if found.is_empty() {
            return Ok(Vec::new());
        }
        let mut soft = volume.soft();
        soft.claim(self.session, &found);
        self.inos.extend(&found);
        let recalled = found.into_iter();
        Ok(recalled
            .filter_map(|ino| soft.recall(session, ino))
            .collect())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut soft = self.volume.soft();
        soft.unclaim(self.session, &self.inos);
        soft.unname(self.session, &self.named);
    }
}

/// What a directory's lease covered is lost with the leader that granted it. While such leases are on their way back, those of `inos`
/// that lie in them are covered anew.
pub(crate) fn cover_anew(
    leader: &Leader,
    volume: &VolumeSessions,
    inos: impl Iterator<Item = u64>,
) -> Result<(), Corruption> {
    if !volume.soft().has_inherited_directories() {
        return Ok(());
    }
    let inos: Vec<u64> = inos.collect();
    leader.records().snapshot_view(|view| {
        for ino in inos {
            match query::get_attr(view, volume.id, Ino(ino)) {
                Ok(attr) => volume.soft().cover_anew(&attr),
                Err(QueryError::Refused(_)) => {}
                Err(QueryError::Corrupt(corruption)) => return Err(corruption),
            }
        }
        Ok(())
    })
}

/// Whether the command names what it removes, moves or goes through by its name.
fn names_by_name(command: &v1::Command) -> bool {
    match &command.op {
        Some(Op::Unlink(op)) => op.directory,
        Some(Op::Rename(_) | Op::Put(_)) => true,
        _ => false,
    }
}

/// The directories that a command removes, moves or puts something into; and the file that takes another one's place, which is stored
/// before that: after a crash of who wrote it neither would be there.
fn named(
    view: &impl View,
    volume: &VolumeSessions,
    command: &v1::Command,
) -> Result<Vec<u64>, Corruption> {
    let look_up = |parent, name: &[u8]| match query::lookup(view, volume.id, Ino(parent), name) {
        Ok(attr) => Ok(Some(attr)),
        Err(QueryError::Refused(_)) => Ok(None),
        Err(QueryError::Corrupt(corruption)) => Err(corruption),
    };
    if let Some(Op::Put(op)) = &command.op {
        let walked = query::walk_below(view, volume.id, Ino(op.directory), &op.path.join(&b'/'));
        return match walked {
            Ok(walked) => {
                let directories = walked.attrs.iter();
                let directories = directories.filter(|it| it.kind() == v1::FileKind::Directory);
                Ok(directories.map(|attr| attr.ino).collect())
            }
            Err(QueryError::Refused(_)) => Ok(Vec::new()),
            Err(QueryError::Corrupt(corruption)) => Err(corruption),
        };
    }
    let (from, to, exchange) = match &command.op {
        Some(Op::Unlink(op)) => (look_up(op.parent, &op.name)?, None, false),
        Some(Op::Rename(op)) => {
            let from = look_up(op.parent, &op.name)?;
            let to = look_up(op.new_parent, &op.new_name)?;
            (from, to, op.exchange)
        }
        _ => (None, None, false),
    };
    let is_directory = |attr: &v1::Attr| attr.kind() == v1::FileKind::Directory;
    let replaces = to.is_some();
    let from = from.filter(|attr| replaces || is_directory(attr));
    let to = to.filter(|attr| exchange || is_directory(attr));
    Ok(from.into_iter().chain(to).map(|attr| attr.ino).collect())
}
