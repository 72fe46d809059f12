//! Tells a caller what became of a mutation after its deadline.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::v1;
use heliofs_proto::v1::request::Body;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::calls::{accepted, mutated};
use super::shared::wake;
use super::state::Outcome;
use super::{CommandRecorder, Session};
use crate::error::ClientError;

/// The reply to a mutation whose deadline has passed.
#[derive(Clone, Debug)]
pub struct OverdueReply {
    outcome: watch::Receiver<Option<Outcome>>,
    deadline: Duration,
}

impl OverdueReply {
    /// Waits for one more deadline. `None` means that the mutation will never take effect.
    ///
    /// Errors: after `Unknown`, a later call may still get the reply. Others are final.
    pub async fn wait(mut self) -> Result<Option<v1::Reply>, ClientError> {
        if timeout(self.deadline, self.outcome.changed())
            .await
            .is_err()
        {
            return Err(ClientError::Unknown {
                waited: self.deadline,
                detail: "the leader does not respond".to_owned(),
            });
        }
        let outcome: Option<Outcome> = self.outcome.borrow().clone();
        match outcome.map(|it| it.and_then(mutated)) {
            None | Some(Err(ClientError::Verdict(_))) => Ok(None),
            Some(reply) => reply.map(Some),
        }
    }
}

impl Session {
    /// Like [`Session::mutate`], for a program that stops waiting when `interrupted` ends. After
    /// that, or after the deadline, the mutation is sent on no further stream.
    #[doc(hidden)]
    pub async fn mutate_while_awaited(
        &self,
        caller: v1::Caller,
        op: v1::command::Op,
        interrupted: impl Future<Output = ()>,
    ) -> Result<v1::Reply, ClientError> {
        let (id, answer) = self.shared().submit(Body::Command(v1::Command {
            caller: Some(caller),
            op: Some(op),
            ..Default::default()
        }))?;
        self.shared().state.lock().rely_while_awaited(id);
        let mut answer = std::pin::pin!(self.shared().wait(answer));
        let response = tokio::select! {
            biased;
            response = &mut answer => response,
            () = interrupted => {
                self.shared().state.lock().withdraw(id);
                answer.await
            }
        };
        accepted(mutated(response?)?)
    }

    /// Like [`Session::mutate_raw`], but sets `overdue` if the deadline passes.
    #[doc(hidden)]
    pub async fn mutate_tracked(
        &self,
        caller: v1::Caller,
        op: v1::command::Op,
        overdue: &mut Option<OverdueReply>,
    ) -> Result<v1::Reply, ClientError> {
        self.mutate_recorded(caller, op, None, overdue).await
    }

    /// Like [`Session::mutate_tracked`], and tells `recorder` what becomes of the command.
    #[doc(hidden)]
    pub async fn mutate_recorded(
        &self,
        caller: v1::Caller,
        op: v1::command::Op,
        recorder: Option<Arc<dyn CommandRecorder>>,
        overdue: &mut Option<OverdueReply>,
    ) -> Result<v1::Reply, ClientError> {
        let body = Body::Command(v1::Command {
            caller: Some(caller),
            op: Some(op),
            ..Default::default()
        });
        let (waiter, answer) = oneshot::channel();
        let outcome = {
            let mut state = self.shared().state.lock();
            let id = state.submit(body, Some(waiter), Instant::now())?;
            self.shared().keep_leases(&mut state, id);
            state.record_command(id, recorder);
            let outcome = state.track(id);
            wake(state);
            outcome
        };
        let response = self.shared().wait(answer).await;
        if let Err(
            ClientError::Unknown { .. } | ClientError::Unavailable { .. } | ClientError::Refused(_),
        ) = &response
        {
            let deadline = self.shared().options.op_deadline;
            *overdue = Some(OverdueReply { outcome, deadline });
        }
        mutated(response?)
    }
}
