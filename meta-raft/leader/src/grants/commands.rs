//! Finds the read leases that an applied command recalls, and what its reply waits for.

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FsError, command::Op};

use super::{Barrier, Grants, NOBODY, Post};
use crate::interest::Effects;
use crate::observer::AppliedItem;
use crate::stream::mutation::named;

impl Grants {
    /// If the command continues a run of removals that wait for distant readers, recalls the leases
    /// of the next files too. Returns those readers. They must also drop all names of the
    /// directory, or each further removal would still wait for them to confirm its name.
    pub(crate) fn recall_ahead(&mut self, applied: &AppliedItem<'_>, post: Post<'_>) -> Vec<u64> {
        let (Some(Op::Unlink(_)), Some(file)) = (&applied.command.op, &applied.reply.attr) else {
            return Vec::new();
        };
        let by = applied.command.session;
        let readers = self.readers(file.ino, by);
        if readers.is_empty() {
            return readers;
        }
        let siblings = self.removals.removed(by, file.ino, post.now);
        if siblings.is_empty() {
            return Vec::new();
        }
        for ino in siblings {
            self.recall(ino, post);
        }
        readers
    }

    /// Recalls the leases that a command has outdated. Returns what its reply has to wait for.
    pub(crate) fn outdate_read_leases(
        &mut self,
        applied: &AppliedItem<'_>,
        effects: &Effects,
        keeps_leases: bool,
        post: Post<'_>,
    ) -> Barrier {
        let command: &v1::Command = &applied.command;
        let mut by = command.session;
        match &command.op {
            Some(Op::Hold(hold)) => by = hold.session,
            Some(Op::Relocate(relocate)) => {
                // The old extents stay readable for a while, but a lease can last for ever.
                for moved in &relocate.moves {
                    self.recall(moved.ino, post);
                }
            }
            _ => {}
        }
        // Even a rejection shows what the command has found.
        let earlier = match (&command.op, applied.reply.error()) {
            _ if !self.is_blocking() => Barrier::default(),
            // These have looked at inodes that they neither name nor touch.
            (Some(Op::Put(_)), _) if applied.touched.is_empty() => self.before_all(post.now),
            (_, FsError::NotEmpty) => self.before_all(post.now),
            _ => {
                let found = applied.reply.attr.map(|attr| attr.ino);
                let inos = named(command).into_iter().chain(found);
                self.before_showing(NOBODY, inos, post.now)
            }
        };
        let kept = keeps_leases.then(|| kept_directories(applied, effects));
        let kept = kept.unwrap_or_default();
        // Many programs set the times of a file that they have just written, or rename it. Nobody
        // waits for that recall, so the file does not count as contended.
        for ino in effects.with_same_content().filter(|it| !kept.contains(it)) {
            if self.readers(ino, NOBODY) == [by] {
                self.recall_from_others(ino, by, NOBODY, post);
            }
        }
        self.change(effects.inos(), (by, &kept), earlier, post)
    }

    /// The directories of a namespace operation, if a read of them would not have to wait now.
    pub(crate) fn parents_to_show(
        &self,
        applied: &AppliedItem<'_>,
        effects: &Effects,
    ) -> [Option<v1::Attr>; 2] {
        let is_plain = matches!(
            applied.command.op,
            Some(Op::Create(_) | Op::Link(_) | Op::Unlink(_) | Op::Rename(_) | Op::Batch(_))
        );
        let is_repeated = applied.reply.position.map(Position::from) != Some(applied.position);
        let may_show = is_plain && !is_repeated && !self.may_block(effects.inos());
        let parents = [applied.reply.parent, applied.reply.new_parent];
        parents.map(|parent| parent.filter(|it| may_show && !it.held))
    }
}

/// The directories in which a command has changed only the names that its client expects. A removal
/// may also create the trash, for example.
fn kept_directories(applied: &AppliedItem<'_>, effects: &Effects) -> Vec<u64> {
    let Some(op) = &applied.command.op else {
        return Vec::new();
    };
    let entries = op.entries();
    let subject = applied.reply.attr.filter(|_| op.keeps_names_of_subject());
    let directory = subject.filter(|it| it.kind() == v1::FileKind::Directory);
    let named = (entries.iter().map(|it| it.0)).chain(directory.map(|it| it.ino));
    named
        .filter(|&ino| {
            effects
                .names(ino)
                .all(|name| entries.contains(&(ino, name)))
        })
        .collect()
}
