//! The effects of the last commands, for responses that were read before them.

use std::collections::VecDeque;

use heliofs_proto::ids::Position;

use crate::interest::{Effects, StreamId};

/// Commands whose effects are remembered for answers that were read before them and are told after.
const RECENT_MAX: usize = 4096;

/// One of the last commands.
pub(crate) struct Recent {
    pub seq: u64,
    pub effects: Effects,
    /// The stream that it has granted delegations to, or whose deferred operations it has applied.
    pub holder: Option<StreamId>,
}

pub(crate) struct History {
    recent: VecDeque<Recent>,
    /// The last command that moved extents without changing their files.
    pub relocated: Position,
}

impl History {
    pub(crate) fn new() -> Self {
        let (recent, relocated) = (VecDeque::new(), Position::START);
        Self { recent, relocated }
    }

    pub(crate) fn push(&mut self, command: Recent) {
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(command);
    }

    /// The commands after `position`, newest first.
    pub(crate) fn since(&self, position: Position) -> impl Iterator<Item = &Recent> {
        let later = self.recent.iter().rev();
        later.take_while(move |it| it.seq > position.seq)
    }

    /// Whether some effects after `position` and up to `seen` are no longer known.
    pub(crate) fn has_forgotten(&self, position: Position, seen: Position) -> bool {
        let oldest = self.recent.front();
        seen > position && oldest.is_none_or(|it| it.seq > position.seq + 1)
    }

    pub(crate) fn may_have_changed(
        &self,
        since: Position,
        seen: Position,
        is_concerned: impl Fn(u64) -> bool,
    ) -> bool {
        let mut inos = self.since(since).flat_map(|it| it.effects.inos());
        self.has_forgotten(since, seen) || inos.any(is_concerned)
    }
}
