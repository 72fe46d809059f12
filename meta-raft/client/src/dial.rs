//! Finds the node that accepts a stream: attempts at several peers overlap, so that a stopped one costs no time.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::future::Future;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use heliofs_proto::v1;
use tokio::time::{Instant, sleep_until};

use crate::backoff;
use crate::cluster::{Answer, Cluster, Search};
use crate::elections::{Awaited, await_leader};
use crate::error::ClusterError;

/// A leader named by a redirect is asked at once, but not more often than this: it may be the one that died.
const REDIRECT_REST: Duration = Duration::from_millis(50);

/// How long a known successor is tried alone. A whole fleet arrives there at once, so it is slow,
/// and connections to the other nodes would only add work.
const HEAD_START: Duration = Duration::from_millis(300);

/// While no peer can be tried, newly learned addresses are noticed within this time.
const IDLE_MAX: Duration = Duration::from_millis(250);

/// Runs `attempt` at one peer after another, at the search's pace without waiting for the slow ones (at most one attempt
/// per peer at a time), and returns the first success; the others are dropped. A redirect is followed at once.
///
/// A node that does not lead reports the next leader, and gets another attempt only after a few
/// seconds. An election or a slow leader therefore causes no polling.
///
/// `patient`: never gives up by itself. `avoid` is tried last. Every failure is told to `note`.
pub(crate) async fn race<T, F, Fut>(
    cluster: &Cluster,
    avoid: Option<&str>,
    patient: bool,
    attempt: F,
    note: impl Fn(&str),
) -> Result<T, ClusterError>
where
    F: Fn(String) -> Fut,
    Fut: Future<Output = Result<T, Answer>>,
{
    let mut search = Search::new(cluster);
    let mut queue: VecDeque<String> = cluster.order(avoid).into();
    let mut first_round = true;
    let mut under_way: BTreeMap<String, Instant> = BTreeMap::new();
    // The leader that each node named last, which is empty if it knew none.
    let mut named: HashMap<String, String> = HashMap::new();
    let mut rests_until: HashMap<String, Instant> = HashMap::new();
    let mut redirected: HashMap<String, Instant> = HashMap::new();
    // The nodes that have responded to their latest attempt, and so will report the next leader.
    let mut witnesses: HashSet<String> = HashSet::new();
    let mut attempts = FuturesUnordered::new();
    let launch = |peer: String, named: Option<String>| {
        let outcome = attempt(peer.clone());
        async move {
            if let Some(other_than) = named {
                let ask = v1::AwaitLeaderRequest {
                    after_term: 0,
                    other_than,
                };
                let awaited = await_leader(cluster, &peer, ask).await;
                if let Awaited::Leader(leader) = awaited
                    && leader != peer
                {
                    let detail = format!("{leader} is the leader");
                    return (peer, Err(Answer::Elsewhere(Some(leader), detail)));
                }
            }
            (peer, outcome.await)
        }
    };
    let begun = Instant::now();
    let mut next_launch = begun;
    let mut head_start_ends = match (avoid, cluster.leader()) {
        (Some(former), Some(leader)) if leader != former => begun + backoff::jitter(HEAD_START),
        _ => begun,
    };
    loop {
        if Instant::now() >= next_launch {
            if queue.is_empty() {
                first_round = false;
                queue = cluster.order(avoid).into();
            }
            // Peers that still think are passed over; the round then goes on with the next.
            let now = Instant::now();
            let idle = queue.iter().position(|peer| {
                !under_way.contains_key(peer)
                    && rests_until.get(peer).is_none_or(|until| *until <= now)
            });
            if let Some(peer) = idle.and_then(|index| queue.remove(index)) {
                under_way.insert(peer.clone(), now);
                let leader = named.remove(&peer);
                attempts.push(launch(peer, leader));
            } else {
                queue.clear();
            }
            next_launch = Instant::now() + search.pace();
        }
        let next_idle = cluster
            .peers()
            .iter()
            .filter(|peer| !under_way.contains_key(*peer))
            .map(|peer| rests_until.get(peer).copied().unwrap_or(begun))
            .fold(Instant::now() + IDLE_MAX, Instant::min);
        let wake_at = next_launch.max(next_idle).max(head_start_ends);
        let deadline = search.deadline();
        tokio::select! {
            biased;
            Some((peer, outcome)) = attempts.next(), if !attempts.is_empty() => {
                let sent = under_way.remove(&peer).expect("every attempt is recorded");
                head_start_ends = begun;
                witnesses.remove(&peer);
                match outcome {
                    Ok(done) => return Ok(done),
                    Err(Answer::Refused(error)) => {
                        search.refused(error)?;
                        note(search.detail());
                        if first_round && !queue.is_empty() {
                            next_launch = Instant::now();
                        }
                    }
                    Err(Answer::Elsewhere(hint, detail)) => {
                        search.note(&peer, &detail, true);
                        note(search.detail());
                        witnesses.insert(peer.clone());
                        named.insert(peer, hint.clone().unwrap_or_default());
                        if let Some(leader) = hint {
                            cluster.learn_leader(Some(leader.clone()));
                            let rested = redirected
                                .get(&leader)
                                .is_none_or(|last| last.elapsed() >= REDIRECT_REST);
                            if rested && !under_way.contains_key(&leader) {
                                named.remove(&leader);
                                under_way.insert(leader.clone(), Instant::now());
                                redirected.insert(leader.clone(), Instant::now());
                                attempts.push(launch(leader, None));
                            }
                        }
                    }
                    Err(Answer::Unreachable(detail)) | Err(Answer::Broken(detail)) => {
                        search.unanswered(&peer, &detail, sent);
                        let rest = if witnesses.is_empty() {
                            search.rest(&peer)
                        } else {
                            backoff::rest(begun.elapsed())
                        };
                        rests_until.insert(peer.clone(), Instant::now() + rest);
                        note(search.detail());
                        // Each peer gets its first chance without a pause between.
                        if first_round && !queue.is_empty() {
                            next_launch = Instant::now();
                        }
                    }
                }
            }
            () = sleep_until(wake_at) => {}
            () = sleep_until(deadline), if !patient => {
                for (peer, sent) in &under_way {
                    search.still_waiting(peer, *sent);
                }
                search.check()?;
            }
        }
    }
}
