//! One member of a group as a mount sees it: how it is asked, and how it has been doing.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, CONTENT_RANGE, HeaderValue, RANGE};
use reqwest::{Client, Response, StatusCode};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::breaker::{Admission, Breaker};
use super::pace::Pace;
use super::place::MemberName;
use crate::dirty::{HOLDER, PARTNER, ROLE};

/// A member that has not begun to answer by then does not.
const HEAD_WITHIN: Duration = Duration::from_secs(2);

/// A range that takes longer to hand over is left out.
const GIVEN_WITHIN: Duration = Duration::from_secs(5);

/// Longest silence within an answer.
const SILENT_MAX: Duration = Duration::from_secs(1);

/// Why a member gave nothing.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refused {
    /// Nothing is wrong with it: it has no room, or the object is not there.
    #[error("it responded with {0}")]
    Declined(StatusCode),
    /// It may not be asked, or not for this volume.
    #[error("it responded with {status}: {said}")]
    Unwilling { status: StatusCode, said: String },
    #[error("{0}")]
    Broken(String),
    /// Others found out while this request waited.
    #[error("it is out")]
    Out,
}

pub(super) fn broken(error: reqwest::Error) -> Refused {
    let error = error.without_url();
    let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
    Refused::Broken(format!("{error}{}", cause.unwrap_or_default()))
}

/// See the module.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) name: MemberName,
    /// A bit of its own among the first 64.
    pub(super) bit: u64,
    scheme: &'static str,
    pub(super) breaker: Mutex<Breaker>,
    /// For writeback: a member that is full still serves readers.
    pub(super) takes: Mutex<Breaker>,
    pace: Mutex<Pace>,
    went_out: Notify,
}

/// What is asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Object<'a> {
    pub(super) volume: &'a str,
    pub(super) segment: u64,
}

/// Whoever waits for an answer hears here that it is late, and of whom.
#[derive(Default)]
pub(super) struct Late {
    pub(super) told: Notify,
    pub(super) asked: Mutex<Option<Arc<Member>>>,
}

/// A part of an object, and how long the object is.
pub(super) struct Got {
    pub(super) bytes: Bytes,
    pub(super) object_bytes: u64,
}

impl Member {
    pub(super) fn new(name: MemberName, bit: u64, scheme: &'static str) -> Self {
        Self {
            name,
            bit,
            scheme,
            breaker: Mutex::default(),
            takes: Mutex::default(),
            pace: Mutex::default(),
            went_out: Notify::new(),
        }
    }

    pub(super) fn url(&self, object: Object<'_>) -> String {
        let Object { volume, segment } = object;
        let Self { scheme, name, .. } = self;
        format!("{scheme}://{}/{volume}/{segment:016x}", name.address)
    }

    /// It failed, or was slower than the bucket.
    pub(super) fn failed(&self, why: &dyn std::fmt::Display) {
        if self.breaker.lock().failed(Instant::now()) {
            tracing::warn!(member = %self.name, %why, "a proxy group member is unavailable; reading from the bucket instead");
            self.went_out.notify_waiters();
        }
    }

    /// Asks for `range`, of which there may be less; `late` is told when the answer has not begun in time.
    pub(super) async fn get(
        &self,
        client: &Client,
        bearer: HeaderValue,
        object: Object<'_>,
        range: Asked,
        late: &Late,
    ) -> Result<Got, Refused> {
        let out = self.went_out.notified();
        let asked = Instant::now();
        self.breaker.lock().ask(asked);
        let request = client
            .get(self.url(object))
            .header(AUTHORIZATION, bearer)
            .header(RANGE, range.header())
            .send();
        let late_after = self.pace.lock().late_after();
        let begun = async {
            tokio::pin!(request);
            tokio::select! {
                begun = &mut request => return begun,
                () = tokio::time::sleep(late_after) => late.told.notify_one(),
            }
            request.await
        };
        let answer = tokio::select! {
            begun = timeout(HEAD_WITHIN, begun) => match begun {
                Ok(begun) => begun.map_err(broken),
                Err(_) => Err(Refused::Broken("the request timed out".to_owned())),
            },
            () = out => Err(Refused::Out),
        };
        let got = match answer {
            Ok(answer) => {
                self.pace.lock().note(asked.elapsed());
                read(answer, &range).await
            }
            Err(refused) => Err(refused),
        };
        match &got {
            Ok(_) | Err(Refused::Declined(_)) => self.breaker.lock().worked(),
            Err(Refused::Out) => {}
            Err(refused) => self.failed(refused),
        }
        got
    }

    /// Has it keep a whole object on its disk, in a role beside a partner. Returns which process does; `None`: it does not.
    pub(super) async fn hold(
        &self,
        client: &Client,
        bearer: HeaderValue,
        object: Object<'_>,
        (role, partner): (&str, &Self),
        bytes: Bytes,
    ) -> Option<HeaderValue> {
        self.takes.lock().ask(Instant::now());
        let request = client
            .put(self.url(object))
            .header(AUTHORIZATION, bearer)
            .header(ROLE, role)
            .header(PARTNER, &partner.name.address)
            .timeout(GIVEN_WITHIN)
            .body(bytes);
        let refused = match request.send().await {
            Ok(answer) => match answer.headers().get(HOLDER) {
                Some(holder) if answer.status() == StatusCode::ACCEPTED => {
                    self.takes.lock().worked();
                    return Some(holder.clone());
                }
                _ => unwilling(answer).await,
            },
            Err(error) => broken(error),
        };
        self.takes_nothing(&refused);
        None
    }

    /// It is left out of writeback for a while.
    pub(super) fn takes_nothing(&self, why: &dyn std::fmt::Display) {
        let (mut takes, now) = (self.takes.lock(), Instant::now());
        if takes.looks(now) == Admission::Asked {
            tracing::warn!(member = %self.name, %why, "a proxy group member does not accept writes; writing to other members or the bucket");
        }
        takes.lied(now);
    }

    /// Hands over what lies at `at` in an object of `object_bytes`.
    pub(super) async fn give(
        &self,
        client: &Client,
        bearer: HeaderValue,
        object: Object<'_>,
        (at, object_bytes): (u64, u64),
        bytes: Bytes,
    ) -> Result<(), Refused> {
        let last = at + bytes.len() as u64 - 1;
        let request = client
            .put(self.url(object))
            .header(AUTHORIZATION, bearer)
            .header(CONTENT_RANGE, format!("bytes {at}-{last}/{object_bytes}"))
            .timeout(GIVEN_WITHIN)
            .body(bytes);
        let answer = request.send().await.map_err(broken)?;
        match answer.status() {
            status if status.is_success() => Ok(()),
            status => Err(Refused::Declined(status)),
        }
    }
}

/// Which bytes of an object.
#[derive(Clone, Debug)]
pub(super) enum Asked {
    Range(Range<u64>),
    Tail(u64),
}

impl Asked {
    fn header(&self) -> String {
        match self {
            Self::Range(range) => format!("bytes={}-{}", range.start, range.end - 1),
            Self::Tail(length) => format!("bytes=-{length}"),
        }
    }

    /// The bytes that the answer must have, if the object has `object_bytes`.
    fn of(&self, object_bytes: u64) -> Range<u64> {
        match self {
            Self::Range(range) => range.start..range.end.min(object_bytes),
            Self::Tail(length) => object_bytes.saturating_sub(*length)..object_bytes,
        }
    }
}

/// `bytes 0-99/1000`: from, to and the length of all.
fn content_range(answer: &Response) -> Option<(Range<u64>, u64)> {
    let text = answer.headers().get(CONTENT_RANGE)?.to_str().ok()?;
    let (range, all) = text.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let last: u64 = last.parse().ok()?;
    Some((first.parse().ok()?..last.checked_add(1)?, all.parse().ok()?))
}

pub(super) async fn unwilling(mut answer: Response) -> Refused {
    let said = timeout(SILENT_MAX, answer.chunk()).await;
    let said = said.ok().and_then(Result::ok).flatten().unwrap_or_default();
    let said = String::from_utf8_lossy(&said[..said.len().min(200)]);
    Refused::Unwilling {
        status: answer.status(),
        said: said.trim().to_owned(),
    }
}

async fn read(mut answer: Response, asked: &Asked) -> Result<Got, Refused> {
    match answer.status() {
        StatusCode::PARTIAL_CONTENT => {}
        status @ (StatusCode::NOT_FOUND
        | StatusCode::RANGE_NOT_SATISFIABLE
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE) => return Err(Refused::Declined(status)),
        _ => return Err(unwilling(answer).await),
    }
    let other = || Refused::Broken("it returned a different range than requested".to_owned());
    let (range, object_bytes) = content_range(&answer).ok_or_else(other)?;
    if range != asked.of(object_bytes) {
        return Err(other());
    }
    let length = (range.end - range.start) as usize;
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length {
        let piece = timeout(SILENT_MAX, answer.chunk()).await;
        let piece = piece.map_err(|_| Refused::Broken("its response stalled".to_owned()))?;
        match piece.map_err(broken)? {
            Some(piece) if piece.len() <= length - bytes.len() => bytes.extend_from_slice(&piece),
            Some(_) => return Err(other()),
            None => return Err(Refused::Broken("its response was truncated".to_owned())),
        }
    }
    Ok(Got {
        bytes: bytes.freeze(),
        object_bytes,
    })
}
