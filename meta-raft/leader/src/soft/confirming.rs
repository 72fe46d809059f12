//! Read leases on names: a removal is acknowledged only when other mounts no longer use the name.
//!
//! A mount and its kernel cache names for no longer than the session's lease. The leader therefore
//! waits for a confirmation or for the end of that lease, whichever comes first. A lease that is
//! renewed meanwhile does not extend the wait, because the pong follows the invalidation.

use std::time::Instant;

use heliofs_proto::v1::{self, FsError, command::Op};

use super::Soft;

/// The directories from which a command may remove a name.
#[derive(Debug)]
pub(crate) enum Removes {
    Nothing,
    From(Vec<u64>),
    /// The command names a path, so its directories are not known here.
    ByPath,
    /// Like `ByPath`, if the command replaces a file.
    IfReplacing,
}

impl Removes {
    pub(crate) fn of(command: &v1::Command) -> Self {
        match &command.op {
            Some(Op::Unlink(op)) => Self::From(vec![op.parent]),
            Some(Op::RemoveTree(op)) => Self::From(vec![op.parent]),
            Some(Op::Rename(op)) if op.parent == op.new_parent => Self::From(vec![op.parent]),
            Some(Op::Rename(op)) => Self::From(vec![op.parent, op.new_parent]),
            Some(Op::Put(op)) if op.remove || op.from_parent != 0 => Self::ByPath,
            Some(Op::Put(_)) => Self::IfReplacing,
            // A batch changes delegated directories, whose leases ended before the grant.
            _ => Self::Nothing,
        }
    }

    /// Narrows it to what the command has done.
    pub(crate) fn given(self, reply: &v1::Reply) -> Self {
        match self {
            _ if reply.error() != FsError::None || !reply.held.is_empty() => Self::Nothing,
            Self::IfReplacing if reply.replaced.is_none() => Self::Nothing,
            removes => removes,
        }
    }
}

impl Soft {
    /// Asks all sessions except `by` to confirm the invalidations that they were sent for
    /// `directories` (`None`: for any). The future ends when they have, or their leases are over.
    pub(crate) fn ask_to_confirm(
        &self,
        by: u64,
        directories: Option<&[u64]>,
        now: Instant,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut waits = Vec::new();
        for (id, session) in &self.sessions {
            let Some(lifetime) = session.name_lifetime else {
                continue;
            };
            let expires = session.heard + lifetime;
            if *id == by || session.ending || expires <= now {
                continue;
            }
            match session.stream.and_then(|it| self.streams.get(&it)) {
                Some((_, outbox)) => {
                    let asked = outbox.ask_to_confirm(directories, now);
                    waits.extend(asked.into_iter().map(|it| (expires, Some(it))));
                }
                // The client may not have noticed that its stream has ended.
                None => waits.push((expires, None)),
            }
        }
        async move {
            for (expires, confirmed) in waits {
                let expires = tokio::time::Instant::from(expires);
                if let Some(confirmed) = confirmed
                    && let Ok(Ok(())) = tokio::time::timeout_at(expires, confirmed).await
                {
                    continue;
                }
                tokio::time::sleep_until(expires).await;
            }
        }
    }
}
