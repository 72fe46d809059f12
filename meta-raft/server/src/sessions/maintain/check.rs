//! Checks a volume's records in the background, for as long as a session asks for the result.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use heliofs_proto::ids::{NodeId, VolumeId};
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1;
use meta_core::{Corruption, invariants, query};
use parking_lot::{FairMutex, FairMutexGuard, Mutex};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::leadership::Leadership;
use crate::sessions::Context;
use crate::store::view::Observed;
use crate::store::{State, segment_index};

/// `parts` of a response is this plus the number of the next page of the result. Clients of every
/// release then ask again. A leader of an earlier release rejects the number, where it would take a
/// small one for a request to check only the last part.
const UNFINISHED: u32 = 1 << 30;

/// A request waits this long for the result, so no deadline of the client limits the check.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A check that nobody has asked about for this long ends. A later request starts it again.
const LEASE: Duration = Duration::from_secs(30);

/// Problems in one response. The result has at most one page for each [`ITEMS_PER_PAGE`] inodes and
/// segments, because the first problems tell where to look.
const PAGE: usize = 1000;
const ITEMS_PER_PAGE: u64 = 500_000;
const PAGES_MAX: u64 = 200;

/// A small file has an inode, a name, a cookie, an index entry, and an extent that is read twice.
const READS_PER_ITEM: u64 = 6;

/// The node, the volume and the session.
type Owner = (NodeId, VolumeId, u64);

static CHECKS: Mutex<BTreeMap<Owner, Arc<Check>>> = Mutex::new(BTreeMap::new());

/// All checks share one core and pass it on after each read, so a small volume does not wait for a
/// large one.
static CORE: FairMutex<()> = FairMutex::new(());

struct Check {
    asked: Notify,
    read: AtomicU64,
    items: AtomicU64,
    problems: watch::Sender<Option<Vec<String>>>,
}

/// Starts or continues the session's check. `parts` is that of the previous response, or 0.
pub(super) async fn poll(
    ctx: &Context,
    volume: VolumeId,
    session: u64,
    parts: u32,
) -> v1::CheckedRecords {
    let owner = (ctx.node, volume, session);
    let running = CHECKS.lock().get(&owner).cloned();
    // After a leader change, the check begins again.
    let (check, page) = running
        .zip(parts.checked_sub(UNFINISHED))
        .unwrap_or_else(|| (start(ctx, owner), 0));
    check.asked.notify_one();
    let mut result = check.problems.subscribe();
    // The response says whether the check has ended.
    drop(timeout(WAIT_MAX, result.wait_for(Option::is_some)).await);
    check.response(page)
}

fn start(ctx: &Context, owner: Owner) -> Arc<Check> {
    let check = Arc::new(Check::new());
    CHECKS.lock().insert(owner, Arc::clone(&check));
    spawn_boxed(supervise(
        ctx.state.clone(),
        ctx.leadership.clone(),
        owner,
        Arc::clone(&check),
    ));
    check
}

/// Runs a check and keeps its result, until its lease ends or the node stops.
async fn supervise(
    state: State,
    mut leadership: watch::Receiver<Leadership>,
    owner: Owner,
    check: Arc<Check>,
) {
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    let worker = Arc::clone(&check);
    let work = tokio::task::spawn_blocking(move || worker.run(&state, owner.1, &cancel));
    let publish = async {
        let problems = match work.await {
            Ok(Ok(problems)) => problems,
            Ok(Err(damage)) => vec![damage.to_string()],
            Err(error) => vec![format!("the check was aborted: {error}")],
        };
        check.problems.send_replace(Some(problems));
        std::future::pending::<()>().await;
    };
    let lease = async { while timeout(LEASE, check.asked.notified()).await.is_ok() {} };
    let stopped = async {
        leadership
            .wait_for(|now| *now == Leadership::Stopped)
            .await
            .is_ok()
    };
    tokio::select! {
        () = publish => {}
        () = lease => {}
        _ = stopped => {}
    }
    CHECKS.lock().retain(|_, it| !Arc::ptr_eq(it, &check));
}

impl Check {
    fn new() -> Self {
        Self {
            asked: Notify::new(),
            read: AtomicU64::new(0),
            items: AtomicU64::new(0),
            problems: watch::Sender::new(None),
        }
    }

    /// Checks the records and the segment index as they are at one moment. Blocks.
    fn run(
        &self,
        state: &State,
        volume: VolumeId,
        cancel: &CancellationToken,
    ) -> Result<Vec<String>, Corruption> {
        let core = RefCell::new(CORE.lock());
        let observe = &|records: usize| {
            self.read.fetch_add(records as u64, Ordering::Relaxed);
            FairMutexGuard::bump(&mut *core.borrow_mut());
            if cancel.is_cancelled() {
                return Err(Corruption::Store("the check was abandoned".to_owned()));
            }
            Ok(())
        };
        state.snapshot_view(|view| {
            let counters = query::counters(view, volume)?;
            let items = counters.used_inodes.saturating_add(counters.segments);
            self.items.store(items, Ordering::Relaxed);
            let pages = items.div_ceil(ITEMS_PER_PAGE).clamp(1, PAGES_MAX) as usize;
            let records = Observed { view, observe };
            let index = Observed {
                view: view.local(),
                observe,
            };
            let checked = invariants::check_up_to(&records, volume, pages * PAGE);
            let mut problems = checked.err().unwrap_or_default();
            if !segment_index::is_sound(&records, &index, volume)? {
                segment_index::rebuild(state, volume)?;
                let problem =
                    "the leader's segment index does not match the extents, and is being rebuilt";
                problems.push(problem.to_owned());
            }
            Ok(problems)
        })
    }

    /// The same page can be asked for again, because a response may be lost.
    fn response(&self, page: u32) -> v1::CheckedRecords {
        let result = self.problems.borrow();
        let Some(problems) = &*result else {
            let reads = self
                .items
                .load(Ordering::Relaxed)
                .saturating_mul(READS_PER_ITEM);
            let percent = self.read.load(Ordering::Relaxed) * 100 / reads.max(1);
            return v1::CheckedRecords {
                problems: Vec::new(),
                parts: UNFINISHED,
                percent: Some(percent.min(99) as u32),
            };
        };
        let mut pages = problems.chunks(PAGE).skip(page as usize);
        v1::CheckedRecords {
            problems: pages.next().unwrap_or_default().to_vec(),
            parts: pages.next().map_or(1, |_| UNFINISHED + page + 1),
            percent: Some(100),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_client_waits_for_a_long_check_and_gets_each_problem_once() {
        for count in [0, PAGE, 2 * PAGE + 1] {
            let check = Check::new();
            let problems: Vec<String> = (0..count).map(|it| it.to_string()).collect();
            let (mut part, mut parts, mut told) = (0, 1_u32, Vec::new());
            while part < parts {
                if part == 5000 {
                    check.problems.send_replace(Some(problems.clone()));
                }
                let response = check.response(parts.saturating_sub(UNFINISHED));
                told.extend(response.problems);
                (part, parts) = (part + 1, response.parts);
            }
            assert!(part > 5000);
            assert_eq!(told, problems);
        }
    }
}
