//! Who is signed in, and with which token for each cluster.
//!
//! A token is sent only to the cluster that it was entered for. The console's own token stands in
//! for nobody: a viewer shares its watch only by presenting the same token.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use futures::future::join_all;
use heliofs_sdk::internal::units::random_hex;
use ipnet::IpNet;
use meta_client::Token;
use parking_lot::Mutex;

use crate::assess::{Deployment, Hidden, Region, Watches};
use crate::collect::Watch;
use crate::model::{Observation, Reach};
use crate::{ClusterConfig, text};

/// How long a sign-in lasts.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// The holder of one token can displace only its own older sessions.
const SESSIONS_PER_TOKEN_MAX: usize = 64;

/// Of one address. Each attempt may open connections to the clusters.
const SIGN_INS_AT_ONCE: usize = 4;

/// A session's access to one cluster.
#[derive(Clone)]
enum Seat {
    Empty,
    /// Why the token that it had is not valid.
    Rejected(String),
    Taken(Arc<Watch>),
}

struct Session {
    began: Instant,
    seats: Vec<Seat>,
}

struct Watched {
    config: ClusterConfig,
    /// The console's own token and its watch. Both are replaced when the token's file changes.
    own: Mutex<(Token, Arc<Watch>)>,
    /// Sessions with the same token share a watch.
    viewers: Mutex<Vec<Weak<Watch>>>,
}

/// The clusters, and the sessions that may see them.
pub(crate) struct Access {
    clusters: Vec<Watched>,
    /// By the value of the cookie.
    sessions: Mutex<HashMap<String, Session>>,
    /// Each running attempt holds a reference.
    signing_in: Mutex<HashMap<IpAddr, Arc<()>>>,
}

impl Watched {
    fn own(&self) -> Arc<Watch> {
        Arc::clone(&self.own.lock().1)
    }

    /// A new token gets a new watch, so that it cannot see what the old one has cached.
    fn follow_token_file(&self) {
        let (token, old) = self.own.lock().clone();
        match token.changed() {
            Ok(None) => {}
            Ok(Some(token)) => {
                tracing::info!(cluster = self.config.name, "switched to a new access token");
                let new = Watch::start(&self.config, &token, None);
                *new.history.lock() = std::mem::take(&mut *old.history.lock());
                *self.own.lock() = (token, new);
            }
            Err(error) => tracing::debug!(%error, "cannot read the token file again"),
        }
    }

    fn watch_for(&self, token: &Token) -> Arc<Watch> {
        let own = self.own();
        if own.uses(token) {
            return own;
        }
        let mut viewers = self.viewers.lock();
        viewers.retain(|it| it.strong_count() > 0);
        let is_usable = |it: &Arc<Watch>| !matches!(it.latest().reach, Reach::Rejected(_));
        let mut running = viewers.iter().filter_map(Weak::upgrade).filter(is_usable);
        if let Some(watch) = running.find(|it| it.uses(token)) {
            return watch;
        }
        let watch = Watch::start(&self.config, token, Some(own));
        viewers.push(Arc::downgrade(&watch));
        watch
    }
}

impl Access {
    pub(crate) fn start(clusters: Vec<ClusterConfig>) -> Arc<Self> {
        let each = clusters.into_iter().map(|config| Watched {
            own: Mutex::new((
                config.access.token.clone(),
                Watch::start(&config, &config.access.token, None),
            )),
            viewers: Mutex::default(),
            config,
        });
        let access = Arc::new(Self {
            clusters: each.collect(),
            sessions: Mutex::default(),
            signing_in: Mutex::default(),
        });
        tokio::spawn(maintain(Arc::downgrade(&access)));
        access
    }

    pub(crate) fn clusters(&self) -> impl Iterator<Item = &ClusterConfig> {
        self.clusters.iter().map(|it| &it.config)
    }

    /// Starts a session with a token for some of the clusters, and returns its cookie. The session
    /// `earlier` ends, and passes on its tokens for the other clusters.
    ///
    /// Errors: no cluster accepts its token. There is a sentence for each one.
    pub(crate) async fn sign_in(
        &self,
        tokens: &[Option<Token>],
        earlier: Option<&str>,
        from: IpAddr,
    ) -> Result<String, Vec<String>> {
        let is_own = |token: &Token| self.clusters.iter().any(|it| it.own().uses(token));
        let turn = self.take_turn(from);
        // Strangers behind the same address must not lock out the holder of the console's token.
        if turn.is_none() && !tokens.iter().flatten().all(is_own) {
            return Err(vec![
                "Your address has too many sign-ins in progress. Try again.".to_owned(),
            ]);
        }
        let each = self.clusters.iter().zip(tokens).map(|(cluster, entered)| {
            // This sends the cluster nothing that the console does not send it anyway.
            let same_as_own = || tokens.iter().flatten().find(|it| cluster.own().uses(it));
            match entered.as_ref().or_else(same_as_own) {
                Some(token) => Seat::Taken(cluster.watch_for(token)),
                None => Seat::Empty,
            }
        });
        let mut seats: Vec<Seat> = each.collect();
        join_all(
            seats
                .iter()
                .filter_map(Seat::watch)
                .map(|it| it.first_poll()),
        )
        .await;
        let seen = self.check(&mut seats, from).await;
        if seen.regions.is_empty() {
            let tried = seen.hidden.into_iter().filter(|it| it.has_token);
            return Err(tried.map(|it| format!("{}: {}", it.name, it.why)).collect());
        }
        let mut began = Instant::now();
        if let Some(earlier) = earlier.and_then(|it| self.sessions.lock().remove(it))
            && earlier.began.elapsed() < SESSION_LIFETIME
        {
            for (seat, kept) in seats.iter_mut().zip(earlier.seats) {
                if matches!((&*seat, &kept), (Seat::Empty, Seat::Taken(_))) {
                    // Otherwise a cookie could keep a token alive that its holder does not know.
                    (*seat, began) = (kept, earlier.began);
                }
            }
        }
        Ok(self.admit(seats, began))
    }

    fn take_turn(&self, from: IpAddr) -> Option<Arc<()>> {
        let mut running = self.signing_in.lock();
        running.retain(|_, it| Arc::strong_count(it) > 1);
        let turns = running.entry(from).or_default();
        (Arc::strong_count(turns) <= SIGN_INS_AT_ONCE).then(|| Arc::clone(turns))
    }

    /// Starts a session that sees what the console's own tokens see, and returns its cookie.
    pub(crate) async fn sign_in_as_console(&self) -> String {
        let own: Vec<_> = self.clusters.iter().map(Watched::own).collect();
        join_all(own.iter().map(|it| it.first_poll())).await;
        self.admit(own.into_iter().map(Seat::Taken).collect(), Instant::now())
    }

    fn admit(&self, seats: Vec<Seat>, began: Instant) -> String {
        let mut sessions = self.sessions.lock();
        for watch in seats.iter().filter_map(Seat::watch) {
            let shares = |it: &Session| {
                let mut watches = it.seats.iter().filter_map(Seat::watch);
                watches.any(|other| other.id == watch.id)
            };
            let sharing = || sessions.iter().filter(|(_, it)| shares(it));
            if sharing().count() >= SESSIONS_PER_TOKEN_MAX
                && let Some((oldest, _)) = sharing().min_by_key(|(_, it)| it.began)
            {
                let oldest = oldest.clone();
                sessions.remove(&oldest);
            }
        }
        let cookie = random_hex() + &random_hex();
        sessions.insert(cookie.clone(), Session { began, seats });
        cookie
    }

    pub(crate) fn sign_out(&self, cookie: &str) {
        self.sessions.lock().remove(cookie);
    }

    /// What a session may see now. This is the only way to any data.
    ///
    /// Errors: it has no valid token. The sentences say what became of those that it had.
    pub(crate) async fn view(&self, cookie: &str, from: IpAddr) -> Result<Deployment, Vec<String>> {
        let is_current = |it: &&Session| it.began.elapsed() < SESSION_LIFETIME;
        let found = (self.sessions.lock().get(cookie))
            .filter(is_current)
            .map(|it| it.seats.clone());
        let mut seats = found.ok_or_else(|| vec!["Your session has ended.".to_owned()])?;
        let seen = self.check(&mut seats, from).await;
        if let Some(session) = self.sessions.lock().get_mut(cookie) {
            for (stored, checked) in session.seats.iter_mut().zip(seats) {
                // Only this direction, or a slower request could bring a rejected token back.
                if matches!(checked, Seat::Rejected(_)) {
                    *stored = checked;
                }
            }
        }
        if seen.regions.is_empty() {
            let tried = seen.hidden.into_iter().filter(|it| it.has_token);
            return Err(tried.map(|it| format!("{}: {}", it.name, it.why)).collect());
        }
        Ok(seen)
    }

    /// Vacates the seats whose tokens are no longer valid, and returns what the others see.
    async fn check(&self, seats: &mut [Seat], from: IpAddr) -> Deployment {
        join_all(seats.iter().filter_map(Seat::watch).map(|it| it.confirm())).await;
        let mut deployment = Deployment::default();
        for (index, (cluster, seat)) in self.clusters.iter().zip(seats).enumerate() {
            let name = cluster.config.name.clone();
            let has_token = !matches!(seat, Seat::Empty);
            let why = match seat.clone() {
                Seat::Empty => "You have not entered a token for it.".to_owned(),
                Seat::Rejected(why) => why,
                Seat::Taken(watch) => {
                    let seen = watch.latest();
                    if let Some(why) = invalid(&seen, from) {
                        *seat = Seat::Rejected(why.clone());
                        why
                    // Knowing the console's own token is proof enough while the cluster is down.
                    } else if seen.accepted || watch.own.is_none() {
                        deployment.regions.push(Region {
                            index,
                            name,
                            url: cluster.config.url.clone(),
                            seen,
                            attached: Watches {
                                watch: Some(watch),
                                recorder: Some(cluster.own()),
                            },
                        });
                        continue;
                    } else {
                        "The cluster does not respond, so it cannot verify the token. The token \
                         that the console was started with works without it."
                            .to_owned()
                    }
                }
            };
            deployment.hidden.push(Hidden {
                name,
                why,
                has_token,
            });
        }
        deployment
    }
}

impl Seat {
    fn watch(&self) -> Option<&Arc<Watch>> {
        match self {
            Self::Taken(watch) => Some(watch),
            Self::Empty | Self::Rejected(_) => None,
        }
    }
}

/// Why a token is not valid for a browser at `from`.
fn invalid(seen: &Observation, from: IpAddr) -> Option<String> {
    if let Reach::Rejected(why) = &seen.reach {
        return Some(why.clone());
    }
    let caller = seen.caller.as_ref()?;
    // An unreachable cluster cannot say so itself.
    if caller.expires != 0 && text::from_unix_nanos(caller.expires) <= SystemTime::now() {
        return Some(format!("The token `{}` has expired.", caller.name));
    }
    // The cluster sees only the console's address, which is also that of a local browser.
    let from = from.to_canonical();
    let mut networks = caller.networks.iter().flat_map(|it| it.parse::<IpNet>());
    let is_allowed =
        caller.networks.is_empty() || from.is_loopback() || networks.any(|it| it.contains(&from));
    (!is_allowed).then(|| format!("The token is not valid for requests from {from}."))
}

/// Follows the token files, and drops old sessions with their tokens and the polls that use them.
async fn maintain(access: Weak<Access>) {
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let Some(access) = access.upgrade() else {
            return;
        };
        access.clusters.iter().for_each(Watched::follow_token_file);
        let mut sessions = access.sessions.lock();
        sessions.retain(|_, it| it.began.elapsed() < SESSION_LIFETIME);
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::CallerToken;

    use super::*;

    #[test]
    fn expiry_and_networks_apply_although_the_cluster_cannot_enforce_them() {
        let verdict = |expires, networks: &[&str], from: &str| {
            let seen = Observation {
                reach: Reach::Unreachable(String::new()),
                caller: Some(CallerToken {
                    expires,
                    networks: networks.iter().map(|it| (*it).to_owned()).collect(),
                    ..CallerToken::default()
                }),
                ..Observation::default()
            };
            invalid(&seen, from.parse().unwrap()).unwrap_or_default()
        };
        assert!(verdict(1, &[], "127.0.0.1").contains("expired"));
        assert_eq!(verdict(i64::MAX, &[], "192.0.2.1"), "");
        let office = ["10.1.0.0/16"];
        assert!(verdict(0, &office, "192.0.2.1").contains("192.0.2.1"));
        assert_eq!(verdict(0, &office, "::ffff:10.1.2.3"), "");
        assert_eq!(verdict(0, &office, "127.0.0.1"), "");
    }
}
