//! The mounts' side of a proxy group: each range of an object is asked for at the member that has it, and at the bucket as soon as
//! that member is late, gone or wrong.
//!
//! - [`place`]: which member has a range; [`breaker`]: whether it is asked; [`pace`]: when it is late; all pure
//! - `member`: how it is asked; `writeback`: how two of them take writes
//! - [`choice`]: which of several groups is the nearest; `nearest`: how that is found out

pub mod breaker;
pub mod choice;
mod member;
mod metrics;
mod nearest;
pub mod pace;
pub mod place;
mod warmup;
mod writeback;

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use blockstore::store::warmup::Action;
use blockstore::{Dirty, Near, Nearby, Part};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::ProxyUse;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Certificate, Client};
use tokio::sync::{Semaphore, watch};

use self::breaker::Admission;
pub use self::choice::Choice;
use self::member::{Asked, Got, Late, Member, Object, Refused};
use self::metrics::Metrics;
pub use self::nearest::NamedGroup;
use self::pace::Hedges;
pub use self::place::MemberName;
use self::writeback::Whereabouts;
use crate::ranges::{first_part, length_of, range_of, start_of};

/// A machine that is gone answers nothing.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// Connections to a member that are kept for the next reads.
const IDLE_MAX: usize = 16;

/// Objects that a mount hands over at once. They lie in memory meanwhile, so that more are left out.
const GIFTS_MAX: usize = 4;

/// A group can't be used.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The CA's file holds no certificates, say.
    #[error("cannot create the HTTP client for proxies: {0}")]
    Client(reqwest::Error),
    /// Metrics of the same name are registered.
    #[error("cannot register metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// How members are asked.
pub struct Credentials {
    /// The token, as it is at each request.
    pub token: Box<dyn Fn() -> String + Send + Sync>,
    /// Certificates in PEM that members' are signed with. `None`: they are asked in clear text.
    pub ca: Option<Vec<u8>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Those with which a cluster is called. Errors: its CA's file can't be read.
    pub fn of(cluster: &meta_client::Cluster) -> std::io::Result<Self> {
        let cluster = cluster.clone();
        Ok(Self {
            ca: cluster.options().dial.ca().map(std::fs::read).transpose()?,
            token: Box::new(move || cluster.token().secret().to_owned()),
        })
    }

    /// If `dial` uses TLS, the client follows its CA file instead of the copy in `self`.
    pub(crate) fn client(&self, dial: &meta_client::Dial) -> Result<Client, GroupError> {
        let mut client = Client::builder()
            .http1_only()
            // Members are near: what leads out of the region is for others.
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_WITHIN)
            .pool_max_idle_per_host(IDLE_MAX);
        if let Some(config) = dial.https_config() {
            client = client.tls_backend_preconfigured(config);
        } else if let Some(ca) = &self.ca {
            let trusted = Certificate::from_pem_bundle(ca).map_err(GroupError::Client)?;
            client = client.tls_certs_only(trusted);
        } else {
            // Members are reached in plaintext, and a minimal container has no CA store to load.
            client = client.tls_certs_only([]);
        }
        client.build().map_err(GroupError::Client)
    }

    pub(crate) fn bearer(&self) -> HeaderValue {
        let bearer = HeaderValue::try_from(format!("Bearer {}", (self.token)()));
        // A text that is not fit for a header is nobody's token.
        let mut bearer = bearer.unwrap_or(HeaderValue::from_static(""));
        bearer.set_sensitive(true);
        bearer
    }

    pub(crate) fn scheme(&self) -> &'static str {
        match self.ca {
            Some(_) => "https",
            None => "http",
        }
    }
}

/// A group, for one mount.
#[derive(Debug)]
pub struct Group {
    /// Which group it is, and why.
    serves: watch::Sender<ProxyUse>,
    members: ArcSwap<Vec<Arc<Member>>>,
    client: Client,
    credentials: Credentials,
    hedges: Mutex<Hedges>,
    gifts: Arc<Semaphore>,
    /// The members may take writes instead of the bucket.
    writeback: AtomicBool,
    whereabouts: ArcSwapOption<Whereabouts>,
    metrics: Metrics,
}

/// Takes the first bytes of an object off its pieces.
fn split_off(pieces: &mut VecDeque<Bytes>, length: usize) -> Bytes {
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length
        && let Some(mut piece) = pieces.pop_front()
    {
        let part = piece.split_to(piece.len().min(length - bytes.len()));
        bytes.extend_from_slice(&part);
        if !piece.is_empty() {
            pieces.push_front(piece);
        }
    }
    bytes.freeze()
}

impl Group {
    /// A group of `members`. Sends nothing. `volume` names what is counted in `registry`.
    pub fn new(
        members: Vec<MemberName>,
        credentials: Credentials,
        volume: &str,
        registry: &prometheus::Registry,
    ) -> Result<Arc<Self>, GroupError> {
        let dial = meta_client::Dial::default();
        Self::with_dial(members, credentials, &dial, volume, registry)
    }

    /// Like [`Group::new`], but trusts the CA file of `dial`, also after that file has changed.
    pub fn with_dial(
        members: Vec<MemberName>,
        credentials: Credentials,
        dial: &meta_client::Dial,
        volume: &str,
        registry: &prometheus::Registry,
    ) -> Result<Arc<Self>, GroupError> {
        let client = credentials.client(dial)?;
        let group = Self {
            serves: watch::Sender::default(),
            members: ArcSwap::default(),
            client,
            credentials,
            hedges: Mutex::default(),
            gifts: Arc::new(Semaphore::new(GIFTS_MAX)),
            writeback: AtomicBool::new(false),
            whereabouts: ArcSwapOption::empty(),
            metrics: Metrics::new(volume, registry)?,
        };
        group.set_members(members);
        Ok(Arc::new(group))
    }

    /// Which group serves, and why, now and later.
    pub fn serves(&self) -> watch::Receiver<ProxyUse> {
        self.serves.subscribe()
    }

    /// Says why the members are these.
    pub fn explain(&self, why: &str) {
        let members = self.members.load();
        let names: Vec<String> = members.iter().map(|it| it.name.to_string()).collect();
        self.tell(ProxyUse {
            group: names.join(","),
            why: why.to_owned(),
            round_trip_us: 0,
        });
    }

    fn tell(&self, used: ProxyUse) {
        self.metrics.serves(&used);
        self.serves.send_if_modified(|before| {
            let is_other = *before != used;
            *before = used;
            is_other
        });
    }

    /// From now on these are the members. What is known of those that stay is kept.
    pub fn set_members(&self, names: Vec<MemberName>) {
        let before = self.members.load_full();
        let mut bits = before.iter().fold(0, |bits, member| bits | member.bit);
        let members = names.into_iter().map(|name| {
            let known = before.iter().find(|member| member.name == name);
            known.cloned().unwrap_or_else(|| {
                if let Err(error) = meta_client::url::parse_peer(&name.address) {
                    tracing::warn!(%error, "a proxy has an invalid address");
                }
                // With more than 64 members some share one, and are suspected together.
                let free = (!bits).trailing_zeros() % 64;
                bits |= 1 << free;
                let scheme = self.credentials.scheme();
                Arc::new(Member::new(name, 1 << free, scheme))
            })
        });
        let members: Vec<_> = members.collect();
        self.metrics.members.set(members.len() as i64);
        self.members.store(Arc::new(members));
    }

    /// The group as caches of the volume whose bucket has this uuid.
    pub fn of(self: &Arc<Self>, bucket_uuid: &str) -> Arc<dyn Nearby> {
        Arc::new(OfVolume {
            group: Arc::clone(self),
            volume: bucket_uuid.to_owned(),
        })
    }

    /// Who is asked for a range: its owner, or the next one while that is out. `None`: nobody.
    fn choose(&self, segment: SegmentId, range: u32) -> Option<Arc<Member>> {
        let members = self.members.load();
        let now = Instant::now();
        let looks: Vec<Admission> = members
            .iter()
            .map(|member| member.breaker.lock().looks(now))
            .collect();
        let out = looks.iter().filter(|looks| **looks != Admission::Asked);
        self.metrics.members_out.set(out.count() as i64);
        let names = members.iter().map(|member| &member.name);
        let at = place::owner(names, segment, range, |at| looks[at] != Admission::Out)?;
        Some(Arc::clone(&members[at]))
    }

    async fn get_range(
        &self,
        object: Object<'_>,
        range: u32,
        asked: Asked,
        late: &Late,
    ) -> Result<(Got, u64), Refused> {
        let member = self
            .choose(SegmentId(object.segment), range)
            .ok_or(Refused::Out)?;
        *late.asked.lock() = Some(Arc::clone(&member));
        let got = member
            .get(&self.client, self.credentials.bearer(), object, asked, late)
            .await;
        got.map(|got| (got, member.bit))
    }

    /// A part of an object, from the members that have its ranges.
    async fn get_part(
        &self,
        object: Object<'_>,
        part: &Part,
        late: &Late,
    ) -> Result<Near, Refused> {
        let mut next: Range<u64> = match part {
            Part::Range(range) => range.clone(),
            Part::Tail(length) => {
                // Of an object of the usual size it is in the first range.
                let (got, givers) = self
                    .get_range(object, 0, Asked::Tail(*length), late)
                    .await?;
                return Ok(Near {
                    bytes: got.bytes,
                    givers,
                });
            }
        };
        let mut parts: Vec<Bytes> = Vec::new();
        let mut givers = 0;
        while next.start < next.end {
            let asked = first_part(&next);
            next.start = asked.end;
            let range = range_of(asked.start);
            let (got, giver) = self
                .get_range(object, range, Asked::Range(asked), late)
                .await?;
            givers |= giver;
            next.end = next.end.min(got.object_bytes);
            parts.push(got.bytes);
        }
        let bytes = match parts.len() {
            1 => parts.remove(0),
            _ => {
                let length = parts.iter().map(Bytes::len).sum();
                let mut all = BytesMut::with_capacity(length);
                parts.iter().for_each(|part| all.extend_from_slice(part));
                all.freeze()
            }
        };
        Ok(Near { bytes, givers })
    }

    /// Hands over an object, each range to its member.
    async fn give(&self, object: Object<'_>, mut pieces: VecDeque<Bytes>) {
        let object_bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
        for range in 0..=range_of(object_bytes) {
            let bytes = split_off(&mut pieces, length_of(range, object_bytes) as usize);
            let owner = self.choose(SegmentId(object.segment), range);
            let Some(owner) = owner.filter(|_| !bytes.is_empty()) else {
                return;
            };
            let (bearer, length) = (self.credentials.bearer(), bytes.len() as u64);
            let place = (start_of(range), object_bytes);
            match owner.give(&self.client, bearer, object, place, bytes).await {
                Ok(()) => self.metrics.given_bytes.inc_by(length),
                Err(refused) => {
                    tracing::debug!(member = %owner.name, segment = object.segment, %refused, "a proxy group member did not cache an uploaded object");
                }
            }
        }
    }

    fn suspects(&self, givers: u64) -> Vec<Arc<Member>> {
        let members = self.members.load();
        let gave = members.iter().filter(|member| member.bit & givers != 0);
        gave.cloned().collect()
    }
}

/// See [`Group::of`].
#[derive(Debug)]
struct OfVolume {
    group: Arc<Group>,
    volume: String,
}

impl OfVolume {
    fn object(&self, segment: SegmentId) -> Object<'_> {
        Object {
            volume: &self.volume,
            segment: segment.0,
        }
    }

    async fn get_or_ask(
        &self,
        segment: SegmentId,
        part: &Part,
        mut bucket: BoxFuture<'_, bool>,
    ) -> Option<Near> {
        let group = &self.group;
        group.hedges.lock().asked();
        let late = Late::default();
        let near = group.get_part(self.object(segment), part, &late);
        tokio::pin!(near);
        let in_time = tokio::select! {
            answer = &mut near => Some(answer),
            () = late.told.notified() => None,
        };
        let hedge = in_time.is_none() && group.hedges.lock().take();
        let answer = match in_time {
            Some(answer) => answer,
            None if !hedge => near.await,
            None => {
                group.metrics.hedged.inc();
                tokio::select! {
                    answer = &mut near => answer,
                    found = &mut bucket => {
                        // What the bucket can't give, the member may still.
                        if !found {
                            return near.await.ok();
                        }
                        let outrun = late.asked.lock().take();
                        if let Some(member) = outrun {
                            member.failed(&"the bucket responded faster");
                        }
                        return None;
                    }
                }
            }
        };
        match answer {
            Ok(near) => Some(near),
            Err(refused) => {
                tracing::debug!(segment = segment.0, %refused, "reading from the bucket instead of the proxy group");
                bucket.await;
                None
            }
        }
    }
}

impl Nearby for OfVolume {
    fn keep(&self, segment: SegmentId, object: &[Bytes]) {
        let turn = Arc::clone(&self.group.gifts).try_acquire_owned();
        let Some(turn) = turn.ok().filter(|_| self.is_there()) else {
            return;
        };
        let (group, volume) = (Arc::clone(&self.group), self.volume.clone());
        let pieces = object.iter().cloned().collect();
        spawn_boxed(async move {
            let object = Object {
                volume: &volume,
                segment: segment.0,
            };
            group.give(object, pieces).await;
            drop(turn);
        });
    }

    fn hand_over<'a>(&'a self, segment: SegmentId, object: &'a [Bytes]) -> BoxFuture<'a, bool> {
        Box::pin(self.group.hand_over(self.object(segment), object))
    }

    fn find_dirty<'a>(
        &'a self,
        segment: SegmentId,
        part: &'a Part,
        attempt: u32,
    ) -> BoxFuture<'a, Dirty> {
        Box::pin(self.group.find_dirty(self.object(segment), part, attempt))
    }

    fn warm(&self, segment: SegmentId, action: Action) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(warmup::apply(&self.group, self.object(segment), action))
    }

    fn is_there(&self) -> bool {
        !self.group.members.load().is_empty()
    }

    fn get<'a>(
        &'a self,
        segment: SegmentId,
        part: &'a Part,
        bucket: BoxFuture<'a, bool>,
    ) -> BoxFuture<'a, Option<Near>> {
        Box::pin(async move {
            let near = self.get_or_ask(segment, part, bucket).await;
            let metrics = &self.group.metrics;
            match &near {
                Some(near) => {
                    metrics.gets.inc();
                    metrics.get_bytes.inc_by(near.bytes.len() as u64);
                }
                None => metrics.passed_by.inc(),
            }
            near
        })
    }

    fn accuse(&self, segment: SegmentId, givers: u64) {
        self.group.metrics.wrong.inc();
        for member in self.group.suspects(givers) {
            tracing::warn!(member = %member.name, segment = segment.0, "a proxy group member returned corrupt data; reading from the bucket instead");
            member.breaker.lock().lied(Instant::now());
            // It may not know: what it has of the segment goes, and is fetched anew.
            let request = self
                .group
                .client
                .delete(member.url(self.object(segment)))
                .header(AUTHORIZATION, self.group.credentials.bearer())
                .timeout(CONNECT_WITHIN);
            spawn_boxed(async move {
                if let Err(error) = request.send().await {
                    let why = error.without_url();
                    tracing::debug!(member = %member.name, %why, "cannot notify a proxy group member");
                }
            });
        }
    }
}
