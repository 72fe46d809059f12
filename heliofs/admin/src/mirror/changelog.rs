//! Entries of a volume's changelog, as readers see them.

use std::collections::BTreeSet;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::change::Op as Change;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, QuotaKind};
use heliofs_sdk::internal::units::show_time;
use serde_json::{Value, json};

/// An entry as a reader of JSON sees it.
pub fn as_json(entry: &v1::ChangelogEntry) -> Value {
    let position = Position::from(entry.position.unwrap_or_default());
    let command = entry.command.clone().unwrap_or_default();
    let (name, fields) = command.op.as_ref().map_or(("none", json!({})), describe);
    json!({
        "position": position.to_string(),
        "time": show_time(entry.time),
        "session": format!("{:016x}", command.session),
        "sequence": command.sequence,
        "user": user(&command),
        "op": name,
        "fields": fields,
    })
}

/// Whose change it is: that of a program, not of the mount or the cluster itself. `None` also if several users' changes came together.
pub fn user(command: &v1::Command) -> Option<u32> {
    let caller = || command.caller.as_ref().map(|caller| caller.uid);
    let uids: BTreeSet<Option<u32>> = match command.op.as_ref()? {
        Op::Batch(batch) => batch.changes.iter().map(user_of_change).collect(),
        Op::Commit(commit) => {
            let setters = commit.files.iter().filter_map(|file| file.attributes);
            let writers = commit.files.iter().map(|file| file.uid);
            writers.chain(setters.map(|it| Some(it.user))).collect()
        }
        // An access time that the mount notes.
        Op::SetAttr(op) if op.keep_ctime => return None,
        Op::Create(_)
        | Op::Put(_)
        | Op::Link(_)
        | Op::Unlink(_)
        | Op::Rename(_)
        | Op::SetAttr(_)
        | Op::SetXattr(_)
        | Op::RemoveXattr(_)
        | Op::Fallocate(_)
        | Op::CopyRange(_)
        | Op::CloneFiles(_)
        | Op::ShareExtents(_)
        | Op::RemoveTree(_) => return caller(),
        _ => return None,
    };
    match uids.len() {
        1 => uids.into_iter().next().flatten(),
        _ => None,
    }
}

fn user_of_change(change: &v1::Change) -> Option<u32> {
    match &change.op {
        Some(Change::SetAttr(op)) if op.keep_ctime => None,
        Some(Change::Commit(file)) => file.uid,
        _ => change.caller.as_ref().map(|caller| caller.uid),
    }
}

/// Names are bytes; most are text.
fn name(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "hex": hex::encode(bytes) }),
    }
}

/// The command's name and what a reader wants to know of it; file contents are counted, not shown.
pub fn describe(op: &Op) -> (&'static str, Value) {
    match op {
        Op::VolumeInit(_) => ("volume-init", json!({})),
        Op::SettingsUpdate(op) => {
            let settings = op.settings.unwrap_or_default();
            (
                "settings-update",
                json!({
                    "core_level": settings.core_level,
                    "capacity_bytes": settings.capacity_bytes_max,
                    "inodes": settings.inodes_max,
                    "trash_days": settings.trash_days,
                    "deletion_grace_seconds": settings.deletion_grace_seconds,
                }),
            )
        }
        Op::SessionBegin(_) => ("session-begin", json!({})),
        Op::SessionEnd(op) => (
            "session-end",
            json!({
                "ended": format!("{:016x}", op.session),
                "host": op.host,
                "mount_point": op.mount_point,
            }),
        ),
        Op::SegmentsAllocate(op) => ("segments-allocate", json!({ "count": op.count })),
        Op::Create(op) => (
            "create",
            json!({
                "parent": op.parent,
                "name": name(&op.name),
                "kind": op.kind().as_str_name().trim_start_matches("FILE_KIND_").to_lowercase(),
                "mode": format!("{:04o}", op.mode),
            }),
        ),
        // Earlier commits of that inode have the content.
        Op::Put(op) if op.unnamed != 0 => (
            "put",
            json!({"directory": op.directory, "path": name(&op.path.join(&b'/')), "inode": op.unnamed}),
        ),
        Op::Put(op) => (
            "put",
            json!({
                "directory": op.directory,
                "path": name(&op.path.join(&b'/')),
                "bytes": op.extents.iter().map(|extent| extent.length).sum::<u64>(),
                "segments": op.segments.iter().map(|each| format!("{:016x}", each.id)).collect::<Vec<_>>(),
            }),
        ),
        Op::Link(op) => (
            "link",
            json!({ "inode": op.ino, "parent": op.parent, "name": name(&op.name) }),
        ),
        Op::Unlink(op) => (
            "unlink",
            json!({ "parent": op.parent, "name": name(&op.name), "directory": op.directory }),
        ),
        Op::Rename(op) => (
            "rename",
            json!({
                "parent": op.parent,
                "name": name(&op.name),
                "new_parent": op.new_parent,
                "new_name": name(&op.new_name),
                "exchange": op.exchange,
                "no_replace": op.no_replace,
            }),
        ),
        Op::SetAttr(op) => (
            "set-attr",
            json!({
                "inode": op.ino,
                "mode": op.mode.map(|mode| format!("{mode:04o}")),
                "uid": op.uid,
                "gid": op.gid,
                "size": op.size,
                "atime": op.atime.is_some(),
                "mtime": op.mtime.is_some(),
            }),
        ),
        Op::SetXattr(op) => (
            "set-xattr",
            json!({ "inode": op.ino, "name": name(&op.name), "bytes": op.value.len() }),
        ),
        Op::RemoveXattr(op) => (
            "remove-xattr",
            json!({ "inode": op.ino, "name": name(&op.name) }),
        ),
        Op::Commit(op) => {
            let files: Vec<_> = op
                .files
                .iter()
                .map(|file| {
                    let mut fields = json!({
                        "inode": file.ino,
                        "extents": file.extents.len(),
                        "bytes": file.extents.iter().map(|extent| extent.length).sum::<u64>(),
                        "size_min": file.size_min,
                        "user": file.uid,
                    });
                    if let Some(set) = file.attributes {
                        fields["attributes"] = json!({
                            "mode": set.mode.map(|it| format!("{:04o}", it.value)),
                            "uid": set.uid.map(|it| it.value),
                            "gid": set.gid.map(|it| it.value),
                            "user": set.user,
                            "atime": set.atime.is_some(),
                            "mtime": set.mtime.is_some(),
                        });
                    }
                    fields
                })
                .collect();
            let segments: Vec<_> = op
                .segments
                .iter()
                .map(|segment| format!("{:016x}", segment.id))
                .collect();
            ("commit", json!({ "files": files, "segments": segments }))
        }
        Op::Fallocate(op) => (
            "fallocate",
            json!({
                "inode": op.ino,
                "offset": op.offset,
                "length": op.length,
                "keep_size": op.keep_size,
                "punch_hole": op.punch_hole,
                "zero_range": op.zero_range,
            }),
        ),
        Op::CopyRange(op) => (
            "copy-range",
            json!({
                "source": op.source,
                "source_offset": op.source_offset,
                "target": op.target,
                "target_offset": op.target_offset,
                "length": op.length,
            }),
        ),
        Op::Relocate(op) => (
            "relocate",
            json!({
                "moves": op.moves.len() + op.inline.len(),
                "bytes": op.moves.iter().map(|each| each.length).sum::<u64>()
                    + op.inline.iter().map(|each| each.length).sum::<u64>(),
                "segments": op.segments.iter().map(|each| format!("{:016x}", each.id)).collect::<Vec<_>>(),
            }),
        ),
        Op::Reserve(op) => ("reserve", json!({ "bytes": op.bytes, "inodes": op.inodes })),
        Op::InosReserve(op) => ("inos-reserve", json!({ "count": op.count })),
        Op::Batch(op) => (
            "batch",
            json!({
                "changes": op
                    .changes
                    .iter()
                    .filter_map(|change| Some((user_of_change(change), change.op.clone()?)))
                    .map(|(user, op)| {
                        let (name, mut fields) = describe(&match op {
                            Change::Create(op) => Op::Create(op),
                            Change::Link(op) => Op::Link(op),
                            Change::Unlink(op) => Op::Unlink(op),
                            Change::Rename(op) => Op::Rename(op),
                            Change::SetAttr(op) => Op::SetAttr(op),
                            Change::Commit(file) => Op::Commit(v1::Commit {
                                segments: Vec::new(),
                                files: vec![file],
                            }),
                        });
                        fields["user"] = json!(user);
                        json!({ name: fields })
                    })
                    .collect::<Vec<_>>(),
            }),
        ),
        Op::Hold(op) => (
            "hold",
            json!({ "session": format!("{:016x}", op.session), "inodes": op.inos }),
        ),
        Op::Yielded(op) => {
            let inodes: Vec<u64> = op.grants.iter().map(|grant| grant.ino).collect();
            ("yield", json!({ "inodes": inodes }))
        }
        Op::Reap(op) => ("reap", json!({ "inode": op.ino })),
        Op::ReapMany(op) => ("reap-many", json!({ "inodes": op.inos })),
        Op::CloneFiles(op) => {
            let file = |it: &v1::ClonedFile| json!({ "source": it.source, "name": name(&it.name) });
            let files: Vec<Value> = op.files.iter().map(file).collect();
            (
                "clone-files",
                json!({ "parent": op.parent, "files": files }),
            )
        }
        Op::ShareExtents(op) => (
            "share-extents",
            json!({ "inode": op.ino, "extents": op.extents.len() }),
        ),
        Op::RestoreInline(op) => ("restore-inline", json!({ "extents": op.extents.len() })),
        Op::EraseStep(op) => ("erase-step", json!({ "inode": op.ino })),
        Op::RemoveTree(op) => (
            "remove-tree",
            json!({ "parent": op.parent, "name": name(&op.name) }),
        ),
        Op::EpochBegin(op) => ("epoch-begin", json!({ "epoch": op.epoch })),
        Op::Retain(op) => {
            use v1::retain::Change as Asked;
            let (change, name) = match &op.change {
                Some(Asked::Backup(_)) => ("backup-settings", None),
                Some(Asked::RemoveBackup(_) | Asked::BackupRemoved(_)) => ("backup-remove", None),
                Some(Asked::Begin(_) | Asked::Advance(_)) => ("backup-horizon", None),
                Some(Asked::Mark(mark)) => ("mark", Some(&mark.name)),
                Some(Asked::Unmark(name)) => ("unmark", Some(name)),
                Some(Asked::Hold(hold)) => ("hold", Some(&hold.name)),
                Some(Asked::Release(name)) => ("release", Some(name)),
                Some(Asked::CorrectClock(_)) => ("correct-clock", None),
                None => ("unknown", None),
            };
            ("retain", json!({ "change": change, "name": name }))
        }
        Op::QuotaSet(op) => (
            "quota-set",
            json!({
                "kind": quota_kind(op.kind()),
                "id": op.id,
                "bytes_max": op.bytes_max,
                "inodes_max": op.inodes_max,
            }),
        ),
        Op::QuotaRemove(op) => (
            "quota-remove",
            json!({ "kind": quota_kind(op.kind()), "id": op.id }),
        ),
        Op::QuotaStep(op) => ("quota-step", json!({ "directory": op.directory })),
        Op::RemoveTreeStep(op) => ("remove-tree-step", json!({ "intent": op.intent })),
    }
}

fn quota_kind(kind: QuotaKind) -> &'static str {
    match kind {
        QuotaKind::Unspecified => "unknown",
        QuotaKind::Directory => "directory",
        QuotaKind::User => "user",
        QuotaKind::Group => "group",
    }
}
