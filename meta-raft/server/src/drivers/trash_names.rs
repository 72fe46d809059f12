//! Notes beside the trash's entries what these can't hold: names of files that live on under others, and long names, which are cut.
//!
//! The state machine keeps what loses its last name, under a name that has to fit. What it leaves out is seen before the command is
//! proposed, and noted after it took effect, in the hour of its removal: see [`meta_core::trash::NAMES`]. A leader that dies in
//! between leaves these names out; nothing else depends on them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::limits::{NAME_BYTES_MAX, SYMLINK_BYTES_MAX};
use heliofs_proto::v1::{self, FileKind, FsError, command::Op};
use meta_core::query;
use meta_core::{Corruption, View, limits, trash};
use meta_leader::Node;
use meta_leader::clock::clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Step, known, rest};
use crate::sessions::Context;

/// Names that wait to be noted, per volume; of more, the later ones are left out.
const WAITING_MAX: usize = 100_000;

/// How long names are gathered: `rm -r` removes one after the other, and one symlink has room for a hundred.
const GATHER: Duration = Duration::from_millis(50);

/// Root's alone, as the state machine makes them.
const HOUR_MODE: u32 = 0o700;

/// A name that the trash's entry does not hold.
#[derive(Debug, PartialEq, Eq)]
pub struct LeftOut {
    /// The hour's directory.
    hour: String,
    /// `<parent>-<inode>-<name>`
    name: Vec<u8>,
}

/// What waits to be noted.
#[derive(Debug, Default)]
pub struct TrashNames {
    waiting: Mutex<HashMap<VolumeId, Vec<LeftOut>>>,
    wanted: Notify,
}

impl TrashNames {
    /// A command took effect that removed `name`, if anything.
    pub(crate) fn removed(&self, volume: VolumeId, name: Option<LeftOut>, reply: &v1::Reply) {
        if reply.error() != FsError::None {
            return;
        }
        let mut waiting = self.waiting.lock();
        if let Some(name) = name {
            let names = waiting.entry(volume).or_default();
            if names.len() < WAITING_MAX {
                names.push(name);
            }
        }
        // Without a trash the names wait for the first thing that makes one.
        if !waiting.is_empty() {
            self.wanted.notify_one();
        }
    }
}

/// The name that `command` is about to remove, if the trash will not hold it.
pub(crate) fn left_out(ctx: &Context, volume: VolumeId, command: &v1::Command) -> Option<LeftOut> {
    let (parent, name) = match &command.op {
        Some(Op::Unlink(op)) => (op.parent, &op.name),
        Some(Op::RemoveTree(op)) => (op.parent, &op.name),
        Some(Op::Rename(op)) if !op.exchange && !op.no_replace => (op.new_parent, &op.new_name),
        _ => return None,
    };
    let looked = ctx
        .state
        .snapshot_view(|view| find(view, volume, Ino(parent), name));
    let name = looked.unwrap_or_else(|corruption| {
        ctx.damage.report("records for the trash", &corruption);
        None
    })?;
    let hour = trash::hour_name(ctx.state.clock().stamp());
    Some(LeftOut { hour, name })
}

/// `<parent>-<inode>-<name>`, if the name is too long for the trash or its file has others.
fn find(
    view: &impl View,
    volume: VolumeId,
    parent: Ino,
    name: &[u8],
) -> Result<Option<Vec<u8>>, Corruption> {
    let days = query::settings(view, volume)?.map_or(0, |settings| settings.trash_days);
    if days == 0 {
        return Ok(None);
    }
    let Some(found) = known(query::lookup(view, volume, parent, name))? else {
        return Ok(None);
    };
    let whole = [format!("{}-{}-", parent.0, found.ino).as_bytes(), name].concat();
    let lives_on = found.kind() != FileKind::Directory && found.nlink > 1;
    if !lives_on && whole.len() <= NAME_BYTES_MAX || is_in_trash(view, volume, parent)? {
        return Ok(None);
    }
    // What is removed in an enclosure is gone for good, too.
    let enclosure = known(query::enclosure(view, volume, parent))?;
    Ok((enclosure == Some(Ino(0))).then_some(whole))
}

/// What is removed there is gone for good.
fn is_in_trash(view: &impl View, volume: VolumeId, directory: Ino) -> Result<bool, Corruption> {
    let Some(trash) = known(query::lookup(view, volume, Ino::ROOT, trash::NAME))? else {
        return Ok(false);
    };
    let mut at = directory;
    for _ in 0..limits::TRASH_DEPTH_MAX {
        if at.0 == trash.ino {
            return Ok(true);
        }
        match known(query::get_attr(view, volume, at))? {
            Some(attr) if at != Ino::ROOT => at = Ino(attr.parent),
            _ => break,
        }
    }
    Ok(false)
}

/// Runs until dropped.
pub(super) async fn run(ctx: Context) {
    // Of an earlier term: the leaders since know nothing of them.
    ctx.trash_names.waiting.lock().clear();
    loop {
        ctx.trash_names.wanted.notified().await;
        tokio::time::sleep(GATHER).await;
        let began = Instant::now();
        let waiting = std::mem::take(&mut *ctx.trash_names.waiting.lock());
        let mut step = Step::More;
        for (id, names) in waiting {
            let Ok(Some(volume)) = ctx.hub.volume(id) else {
                continue;
            };
            match note(&ctx, volume.id, &names).await {
                Ok(true) => {}
                Ok(false) => {
                    let mut waiting = ctx.trash_names.waiting.lock();
                    let later = waiting.insert(id, names);
                    waiting
                        .entry(id)
                        .or_default()
                        .extend(later.into_iter().flatten());
                }
                Err(why) => {
                    tracing::warn!(
                        volume = ctx.state.name(id),
                        names = names.len(),
                        why,
                        "cannot record original names in the trash"
                    );
                    step = Step::Failed;
                }
            }
        }
        rest(step, began).await;
    }
}

/// Notes names. False: there is no trash yet.
async fn note(ctx: &Context, volume: VolumeId, names: &[LeftOut]) -> Result<bool, String> {
    for hour in names.chunk_by(|a, b| a.hour == b.hour) {
        let Some(directory) = directory(ctx, volume, &hour[0].hour).await? else {
            return Ok(false);
        };
        for target in targets(hour) {
            let symlink = v1::Create {
                name: Bytes::from(
                    [trash::NAMES, clock().as_nanos().to_string().as_bytes()].concat(),
                ),
                symlink_target: target,
                ..create(directory, FileKind::Symlink)
            };
            propose(ctx, volume, symlink).await?;
        }
    }
    Ok(true)
}

/// Names with slashes between them, as many as one symlink has room for.
fn targets(names: &[LeftOut]) -> Vec<Bytes> {
    let mut targets: Vec<Vec<u8>> = Vec::new();
    for name in names.iter().map(|name| &name.name) {
        match targets.last_mut() {
            Some(target) if target.len() + 1 + name.len() <= SYMLINK_BYTES_MAX => {
                target.push(b'/');
                target.extend(name);
            }
            _ => targets.push(name.clone()),
        }
    }
    targets.into_iter().map(Bytes::from).collect()
}

/// The hour's directory, made if nothing else was removed then. `None`: there is no trash yet.
async fn directory(ctx: &Context, volume: VolumeId, hour: &str) -> Result<Option<u64>, String> {
    let find = |parent: Ino, name: &[u8]| {
        let state = &ctx.state;
        let found = state.snapshot_view(|view| query::lookup(view, volume, parent, name));
        let found =
            known(found).inspect_err(|corruption| ctx.damage.report("the trash", corruption));
        found
            .map(|found| found.map(|attr| attr.ino))
            .map_err(|error| error.to_string())
    };
    let Some(trash) = find(Ino::ROOT, trash::NAME)? else {
        return Ok(None);
    };
    if let Some(found) = find(Ino(trash), hour.as_bytes())? {
        return Ok(Some(found));
    }
    let made = v1::Create {
        name: Bytes::copy_from_slice(hour.as_bytes()),
        mode: HOUR_MODE,
        ..create(trash, FileKind::Directory)
    };
    // Or somebody else just did.
    propose(ctx, volume, made).await?;
    find(Ino(trash), hour.as_bytes())
}

fn create(parent: u64, kind: FileKind) -> v1::Create {
    v1::Create {
        parent,
        kind: kind as i32,
        exclusive: true,
        ..v1::Create::default()
    }
}

async fn propose(ctx: &Context, volume: VolumeId, op: v1::Create) -> Result<(), String> {
    let reply = ctx.propose(volume, Op::Create(op)).await;
    match reply.map_err(|error| error.to_string())?.error() {
        FsError::None | FsError::Exists => Ok(()),
        error => Err(format!("{error:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_share_symlinks_as_far_as_they_have_room() {
        let name = |length: usize| LeftOut {
            hour: String::new(),
            name: vec![b'n'; length],
        };
        let names = [name(2000), name(2000), name(200), name(10)];
        let lengths: Vec<usize> = targets(&names).iter().map(Bytes::len).collect();
        assert_eq!(lengths, [4001, 211]);
    }
}
