//! What the leader asks of a session's delegations. After a crash, it waits for the recovery.

use heliofs_proto::ids::ALL_HOLDS;
use heliofs_proto::v1::{self, request::Body};

use super::{Instant, State};
use crate::session::holder::real_recalls;
use crate::session::{FlushRequest, Recalled};

/// What one frame asks for.
#[derive(Default)]
pub(in crate::session) struct Demands {
    /// The result of [`State::recalled`].
    pub(in crate::session) recalls: Vec<Recalled>,
    /// Recalls that [`State::recalled`] has yet to see.
    pub(in crate::session) withheld_recalls: Vec<Recalled>,
    pub(in crate::session) is_revoked: bool,
    pub(in crate::session) queries: Vec<v1::AttrQuery>,
    pub(in crate::session) flushes: Vec<FlushRequest>,
    /// The result of [`State::asked_to_store`].
    pub(in crate::session) store: Option<u64>,
}

impl State {
    /// See `Session::declare_delegated`.
    pub(in crate::session) fn declare_delegated(&mut self, passed_over: u64) {
        if self.declared_at.replace(passed_over) != Some(passed_over) {
            self.send_declaration();
        }
    }

    /// A declaration holds for one stream, and is repeated until delegations have been revoked.
    pub(super) fn send_declaration(&mut self) {
        if self.declared_at == Some(self.welcome.passed_over) {
            let unasked = Body::Stored(v1::Stored::default());
            // This fails only when the session is over.
            let _: Result<_, _> = self.submit(unasked, None, Instant::now());
        }
    }

    /// Takes in these fields of a frame, and returns what is to be done now.
    pub(in crate::session) fn demanded(
        &mut self,
        recalls: Vec<v1::WriteLease>,
        queries: Vec<v1::AttrQuery>,
        flushes: Vec<v1::FlushRequest>,
        store: u64,
    ) -> Demands {
        let stream = (self.welcome.session, self.line());
        let flushes = flushes.into_iter();
        let is_revoked = recalls.iter().any(|it| it.ino == ALL_HOLDS);
        let recalls: Vec<Recalled> = real_recalls(recalls, &queries).collect();
        let mut demands = Demands {
            is_revoked,
            queries,
            flushes: flushes
                .map(|request| FlushRequest { request, stream })
                .collect(),
            store: (store != 0).then(|| self.asked_to_store(store)),
            ..Demands::default()
        };
        if let Some(withheld) = &mut self.withheld {
            demands.withheld_recalls = recalls;
            withheld.push(demands);
            return Demands::default();
        }
        for recall in recalls {
            demands.recalls.extend(self.recalled(recall));
        }
        demands
    }
}
