//! Who may read or write a volume here: whoever has a token of which the volume's cluster says so.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use futures::future::BoxFuture;
use heliofs_proto::task::spawn_boxed;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;

/// A revoked token opens nothing after this long and one more answer of the cluster.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Whoever comes back later than this waits for the cluster's answer.
const TRUSTED_FOR: Duration = Duration::from_secs(60);

/// Tokens that are remembered; then they are asked for anew.
const KNOWN_MAX: usize = 10_000;

/// What a token is good for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Right {
    /// Nothing.
    Nothing,
    /// Reading.
    Read,
    /// Reading, and handing over what others will read.
    Write,
}

/// Knows a cluster's tokens.
pub trait Keeper: Send + Sync {
    /// The token that this proxy uses itself.
    fn own(&self) -> String;

    /// What a token may do with the volume. `None`: the cluster can't be asked now.
    fn opens<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Option<Right>>;
}

#[derive(Clone, Copy)]
struct Known {
    opens: Right,
    /// When the cluster said so.
    said: Instant,
    /// When it was asked last.
    asked: Instant,
}

/// Stands in front of a volume.
pub struct Gate {
    keeper: Arc<dyn Keeper>,
    known: Mutex<HashMap<String, Known>>,
}

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gate").finish_non_exhaustive()
    }
}

/// The token that a request carries.
pub(super) fn token(headers: &HeaderMap) -> Option<&str> {
    let given = headers.get(AUTHORIZATION)?.to_str().ok()?;
    given.strip_prefix("Bearer ")
}

impl Gate {
    /// Asks `keeper` for tokens that are not the proxy's own.
    pub fn new(keeper: Arc<dyn Keeper>) -> Arc<Self> {
        Arc::new(Self {
            keeper,
            known: Mutex::default(),
        })
    }

    /// Whether it is the token that this proxy uses itself.
    pub(super) fn is_own(&self, token: &str) -> bool {
        // How much of a guess is right must not show in the delay.
        bool::from(self.keeper.own().as_bytes().ct_eq(token.as_bytes()))
    }

    /// What whoever has this token may do. `None`: that can't be told now.
    pub(super) async fn admits(self: &Arc<Self>, token: &str) -> Option<Right> {
        let known = self.known.lock().get(token).copied();
        match known {
            Some(known) if known.said.elapsed() < ASK_AGAIN_AFTER => Some(known.opens),
            // Reads go on meanwhile: the cluster may be far away.
            Some(known) if known.opens != Right::Nothing && known.said.elapsed() < TRUSTED_FOR => {
                if known.asked.elapsed() >= ASK_AGAIN_AFTER {
                    let asked = Instant::now();
                    self.note(token, Known { asked, ..known });
                    let (gate, token) = (Arc::clone(self), token.to_owned());
                    spawn_boxed(async move { gate.ask(&token).await });
                }
                Some(known.opens)
            }
            _ => self.ask(token).await,
        }
    }

    async fn ask(&self, token: &str) -> Option<Right> {
        let opens = self.keeper.opens(token).await?;
        let said = Instant::now();
        let asked = said;
        self.note(token, Known { opens, said, asked });
        Some(opens)
    }

    fn note(&self, token: &str, now: Known) {
        let mut known = self.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(token.to_owned(), now);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[derive(Default)]
    struct Cluster {
        asked: AtomicUsize,
    }

    impl Keeper for Cluster {
        fn own(&self) -> String {
            "own".to_owned()
        }

        fn opens<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Option<Right>> {
            self.asked.fetch_add(1, Ordering::Relaxed);
            let answer = match token {
                "own" | "good" => Some(Right::Read),
                "far" => None,
                _ => Some(Right::Nothing),
            };
            Box::pin(async move { answer })
        }
    }

    #[tokio::test]
    async fn tokens_are_judged_by_the_cluster_and_remembered() {
        let cluster = Arc::new(Cluster::default());
        let gate = Gate::new(Arc::clone(&cluster) as Arc<dyn Keeper>);
        assert!(gate.is_own("own") && !gate.is_own("good"));
        for _ in 0..3 {
            assert_eq!(gate.admits("own").await, Some(Right::Read));
            assert_eq!(gate.admits("good").await, Some(Right::Read));
            assert_eq!(gate.admits("").await, Some(Right::Nothing));
            assert_eq!(gate.admits("ow").await, Some(Right::Nothing));
        }
        assert_eq!(cluster.asked.load(Ordering::Relaxed), 4);
        // What nobody can judge is asked again at once.
        assert_eq!(gate.admits("far").await, None);
        assert_eq!(gate.admits("far").await, None);
        assert_eq!(cluster.asked.load(Ordering::Relaxed), 6);
    }

    #[test]
    fn a_token_follows_the_word_bearer() {
        let told = |value: Option<&str>| {
            let headers = value.map(|value| (AUTHORIZATION, value.parse().unwrap()));
            token(&headers.into_iter().collect()).map(str::to_owned)
        };
        assert_eq!(told(Some("Bearer first")).as_deref(), Some("first"));
        assert_eq!(told(Some("first")), None);
        assert_eq!(told(None), None);
    }
}
