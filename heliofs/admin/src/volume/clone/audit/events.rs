//! Picks the commands from the changelog that can give an existing inode a name, or take one away.

use heliofs_proto::v1::change::Op as Change;
use heliofs_proto::v1::{self, command::Op};

use super::moves::{Event, Place};

/// The events of one command, in order.
pub(super) fn of_command(op: &Op, is_copied_file: impl Fn(u64) -> bool) -> Vec<Event> {
    let of_change = |change: &v1::Change| match change.op.as_ref()? {
        // It is rejected unless it moves that very file, so only what it replaces can get lost.
        Change::Rename(op) if !op.exchange && is_copied_file(change.ino) => {
            Some(vec![Event::Unlink(place(op.new_parent, &op.new_name)?)])
        }
        Change::Rename(op) => rename(op),
        Change::Link(op) => link(op),
        Change::Unlink(op) => unlink(op),
        Change::Create(_) | Change::SetAttr(_) | Change::Commit(_) => None,
    };
    let events = match op {
        Op::Batch(op) => Some(op.changes.iter().filter_map(of_change).flatten().collect()),
        Op::Rename(op) => rename(op),
        Op::Link(op) => link(op),
        Op::Unlink(op) => unlink(op),
        Op::RemoveTree(op) => place(op.parent, &op.name).map(|it| vec![Event::RemoveTree(it)]),
        // It moves only the staging file of an upload, which counts as creating the object.
        Op::Put(op) => Some(vec![Event::Put {
            path: op.path.iter().map(|name| name.to_vec()).collect(),
            removes: op.remove,
        }]),
        _ => None,
    };
    events.unwrap_or_default()
}

/// A command on `.` or `..` was rejected, but a lookup would succeed and could leave the tree.
fn place(directory: u64, name: &[u8]) -> Option<Place> {
    (!matches!(name, b"." | b"..")).then(|| Place {
        name: name.to_vec(),
        directory,
    })
}

fn rename(op: &v1::Rename) -> Option<Vec<Event>> {
    let old = place(op.parent, &op.name)?;
    let new = place(op.new_parent, &op.new_name)?;
    let event = |from: &Place, to: &Place| Event::Rename {
        from: from.clone(),
        to: to.clone(),
        may_replace: !op.no_replace && !op.exchange,
    };
    let mut events = vec![event(&old, &new)];
    if op.exchange {
        events.push(event(&new, &old));
    }
    Some(events)
}

fn link(op: &v1::Link) -> Option<Vec<Event>> {
    let to = place(op.parent, &op.name)?;
    Some(vec![Event::Link { ino: op.ino, to }])
}

fn unlink(op: &v1::Unlink) -> Option<Vec<Event>> {
    let place = place(op.parent, &op.name)?;
    let event = if op.directory {
        Event::Rmdir(place)
    } else {
        Event::Unlink(place)
    };
    Some(vec![event])
}
