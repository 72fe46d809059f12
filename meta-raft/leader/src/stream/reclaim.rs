//! Grants a delegation to a mount that has acknowledged data of a file without one.
//!
//! Unlike an open, this does not give way to sessions that have the file open or wait for it: they
//! are the ones who would read old content. They do not starve, because the mount returns a
//! reclaimed delegation as soon as it has flushed.

use std::sync::Arc;

use heliofs_proto::ids::{Ino, MountId, Position};
use heliofs_proto::v1::{self, FileKind, FsError, Grant, command::Op};
use meta_core::View;
use meta_core::query::{self, QueryError};

use super::{Done, SessionStream};
use crate::{Failed, ProposeError, reads};

impl SessionStream {
    pub(super) async fn reclaim(
        self: Arc<Self>,
        id: u64,
        ask: v1::Reclaim,
    ) -> Result<Done, Failed> {
        self.volume.caches_known().await;
        self.leader.node.linearizable().await?;
        let records = self.leader.records();
        let response = match records.snapshot_view(|view| self.check_reclaim(view, ask)) {
            Ok((holds, at)) => v1::Response {
                write_lease: self.grant_again(ask.ino, holds, at).await?,
                ..Default::default()
            },
            Err(error) => reads::response(Err(error))?,
        };
        self.respond(id, response);
        Ok(Done::Answered(1))
    }

    /// Returns the delegations of the file and its directory, if the data can still be committed.
    fn check_reclaim(
        &self,
        view: &impl View,
        ask: v1::Reclaim,
    ) -> Result<([Option<Grant>; 2], Position), QueryError> {
        if self.read_only || !self.volume.soft().granting().may_reclaim(self.session) {
            return Err(FsError::NotPermitted.into());
        }
        let (volume, ino) = (self.volume.id, Ino(ask.ino));
        let (attr, version) = query::get_version(view, volume, ino)?;
        if attr.kind() != FileKind::File {
            return Err(FsError::Invalid.into());
        }
        let changed_by_others = version.last_by_others(MountId(ask.mount));
        if attr.data_seq.min(changed_by_others) > ask.known_seq {
            return Err(FsError::Changed.into());
        }
        let at = reads::position(view, volume)?.unwrap_or_default();
        Ok((query::holds(view, volume, ino)?, at))
    }

    /// Returns the grant, or 0 if another session has to return a delegation first.
    async fn grant_again(
        &self,
        ino: u64,
        holds: [Option<Grant>; 2],
        at: Position,
    ) -> Result<u64, Failed> {
        let (leader, volume, session) = (&self.leader, &self.volume, self.session);
        for hold in holds.into_iter().flatten() {
            let mut soft = volume.soft();
            if hold.session != session && soft.recall(hold, at).is_some() {
                return Ok(0);
            }
            if hold.session == session
                && hold.ino == ino
                && soft.delegations.recalls.meet(hold).is_none()
            {
                return Ok(hold.number);
            }
        }
        let inos = vec![ino];
        let hold = leader.node.propose(
            volume.id,
            Op::Hold(v1::Hold {
                session,
                inos,
                accepts_terms: false,
                time_slice: false,
            }),
        );
        let reply = match futures::join!(leader.log_yields(volume, true), hold).1 {
            Err(ProposeError::Fenced(_)) => return Ok(0),
            reply => reply?,
        };
        let granted = reply.position.filter(|_| reply.holds.contains(&ino));
        Ok(granted.map_or(0, |at| at.seq))
    }
}
