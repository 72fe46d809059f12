//! Queues the commands of a stream that floods the log, until the cluster's gate lets them pass.
//!
//! A queued command has not been screened and holds nothing, as if it were still in the network.
//! If the stream ends, the client sends it again under the same sequence.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use heliofs_proto::v1::{self, request::Body};

use super::{SessionStream, Work};
use crate::allowance::{Turn, turn_length};

/// A waiting stream notices a recall, or the end of the contention, within this time.
const RECHECK: Duration = Duration::from_millis(10);

impl SessionStream {
    /// Begins a command or queues it. It never overtakes a queued one.
    pub(super) fn admit_command(self: &Arc<Self>, id: u64, command: v1::Command, work: &mut Work) {
        work.weight += 1;
        if work.paced.is_empty() {
            match &self.account {
                Some(account) if account.is_paced() => work.awaited_turn = account.next_turn(),
                _ => return self.begin_command(id, command, None, work),
            }
        }
        work.paced.push((id, command));
    }

    /// Begins the commands of one turn, or returns how long to wait before the next attempt.
    pub(super) fn pass_gate(self: &Arc<Self>, work: &mut Work) -> Result<(), Duration> {
        let Some(is_recalled) = self
            .soft()
            .map(|it| it.grants.debts.requests.is_waited_for(self.session))
        else {
            // The session has ended, or sends these commands again on its later stream.
            work.weight -= std::mem::take(&mut work.paced).len();
            return Ok(());
        };
        let mut later = Vec::new();
        let turn = match &self.account {
            Some(account) if account.is_paced() && !is_recalled => {
                let entered = account.enter(work.awaited_turn);
                let turn = entered.map_err(|wait| wait.min(RECHECK))?;
                let length = turn_length(work.paced.iter().map(|(_, command)| command));
                later = work.paced.split_off(length);
                work.awaited_turn = account.next_turn();
                Some(turn)
            }
            _ => None,
        };
        for (id, command) in std::mem::replace(&mut work.paced, later) {
            self.begin_command(id, command, turn.clone(), work);
        }
        Ok(())
    }

    fn begin_command(
        self: &Arc<Self>,
        id: u64,
        command: v1::Command,
        turn: Option<Arc<Turn>>,
        work: &mut Work,
    ) {
        let mut body = Body::Command(command);
        let refused = self.check_token(&mut body);
        let Body::Command(command) = body else {
            unreachable!("a check does not change the kind of a request");
        };
        match self.mutation(id, command, refused, turn) {
            Some(future) => work.futures.push(future.boxed()),
            None => {
                work.weight -= 1;
                work.wants.remove(&id);
            }
        }
    }
}
