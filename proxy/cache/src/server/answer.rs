//! HTTP: `GET /<volume>/<segment>` with `Range`, `PUT` with `Content-Range` for what was just stored, `DELETE` for what turned out to
//! be wrong, the requests of [`crate::dirty`] and [`crate::warmup`], `/metrics`, `/healthz`, `/ready`.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE, WWW_AUTHENTICATE,
};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use blockstore::Kind;
use heliofs_proto::ids::SegmentId;

use super::gate::{self, Right};
use super::reading::{ReadError, Reading};
use super::spool::Partner;
use super::writeback::NotTaken;
use super::{Server, Volume};
use crate::dirty;
use crate::ranges::{length_of, range_of, start_of};
use crate::warmup::{CACHED, parse_query};

/// Of an object that is handed over: the largest `--block-size`, with headers and footer.
const OBJECT_BYTES_MAX: usize = 72 << 20;

/// Answers one request. The only place where it is decided who gets an answer.
pub(super) async fn answer(State(server): State<Arc<Server>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    if path == "/ready" {
        return crate::readiness::respond(server.unready());
    }
    // Liveness only: mounts leave a group that fails this, but need its cache most in an outage.
    if path == "/healthz" {
        return "ok\n".into_response();
    }
    let token = gate::token(&head.headers).unwrap_or_default();
    let (name, segment) = path
        .trim_start_matches('/')
        .split_once('/')
        .unwrap_or_default();
    let volumes = server.volumes.load_full();
    let mut volume = None;
    // Which volumes there are is not for everybody.
    let mut is_admitted = match volumes.get(name) {
        Some(_) => Some(false),
        None => Some(
            volumes
                .values()
                .flatten()
                .any(|volume| volume.gate.is_own(token)),
        ),
    };
    for known in volumes.get(name).into_iter().flatten() {
        match known.gate.admits(token).await {
            Some(Right::Nothing) => {}
            Some(right) => {
                (volume, is_admitted) = (Some((Arc::clone(known), right)), Some(true));
                break;
            }
            None => is_admitted = None,
        }
    }
    match is_admitted {
        Some(true) => {}
        Some(false) => {
            server.metrics.refused.inc();
            let why = "an access token is required: the proxy's own, or one for the volume\n";
            let ask = [(WWW_AUTHENTICATE, "Bearer")];
            return (StatusCode::UNAUTHORIZED, ask, why).into_response();
        }
        None => {
            return refuse(
                StatusCode::SERVICE_UNAVAILABLE,
                "cannot reach the volume's cluster to verify the access token",
            );
        }
    }
    if path == "/metrics" {
        return server.shown_metrics().into_response();
    }
    if let (Some((volume, _)), dirty::LIST) = (&volume, segment) {
        return server.promised(volume).into_response();
    }
    let Ok(segment) = u64::from_str_radix(segment, 16).map(SegmentId) else {
        return refuse(
            StatusCode::BAD_REQUEST,
            "the path must be /VOLUME/SEGMENT, with the segment ID in hexadecimal",
        );
    };
    let Some((volume, right)) = volume else {
        return refuse(
            StatusCode::MISDIRECTED_REQUEST,
            "this proxy does not serve the volume",
        );
    };
    let wanted = Wanted::of(&head.headers);
    match head.method {
        Method::GET => {
            server.metrics.requests.inc();
            get(server, volume, segment, wanted)
                .await
                .unwrap_or_else(|error| failed(&error))
        }
        Method::POST if head.uri.query().is_some() => {
            let Some((action, range)) = head.uri.query().and_then(parse_query) else {
                return refuse(
                    StatusCode::BAD_REQUEST,
                    "the query must be fill=RANGE, check=RANGE or evict=RANGE",
                );
            };
            match super::warmup::apply(server, &volume, segment, range, action).await {
                Ok(Some(object_bytes)) => {
                    (StatusCode::NO_CONTENT, [(CACHED, object_bytes.to_string())]).into_response()
                }
                Ok(None) => StatusCode::NO_CONTENT.into_response(),
                Err(error) => failed(&error),
            }
        }
        Method::DELETE => {
            server.forget(&volume, segment).await;
            StatusCode::NO_CONTENT.into_response()
        }
        // Checksums don't tell who wrote the bytes that others would be given.
        Method::PUT if right != Right::Write => {
            refuse(StatusCode::FORBIDDEN, "this access token is read-only")
        }
        Method::PUT if head.headers.contains_key(dirty::ROLE) => match name == volume.own.uuid() {
            true => hold(server, volume, segment, (&head.headers, body)).await,
            false => refuse(
                StatusCode::MISDIRECTED_REQUEST,
                "this proxy uploads to another bucket",
            ),
        },
        Method::PUT => put(server, volume, segment, (&head.headers, body))
            .await
            .unwrap_or_else(|error| failed(&error)),
        _ => refuse(
            StatusCode::METHOD_NOT_ALLOWED,
            "only GET, PUT, DELETE and a POST with a query are supported",
        ),
    }
}

/// Where a body lies, and the length of the object, if it is one whole range: `bytes 0-99/100`.
fn whole_range(headers: &HeaderMap) -> Option<(u32, u64)> {
    let text = headers.get(CONTENT_RANGE)?.to_str().ok()?;
    let (bytes, object_bytes) = text.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = bytes.split_once('-')?;
    let (first, last) = (first.parse::<u64>().ok()?, last.parse::<u64>().ok()?);
    let (range, object_bytes) = (range_of(first), object_bytes.parse().ok()?);
    let length = last.checked_sub(first)? + 1;
    (first == start_of(range) && length == length_of(range, object_bytes))
        .then_some((range, object_bytes))
}

async fn put(
    server: Arc<Server>,
    volume: Arc<Volume>,
    segment: SegmentId,
    (headers, body): (&HeaderMap, Body),
) -> Result<Response, ReadError> {
    let Some((range, object_bytes)) = whole_range(headers) else {
        return Ok(refuse(
            StatusCode::BAD_REQUEST,
            "Content-Range must name a whole range of the object",
        ));
    };
    let length = length_of(range, object_bytes) as usize;
    let bytes = axum::body::to_bytes(body, length).await;
    let Some(bytes) = bytes.ok().filter(|bytes| bytes.len() == length) else {
        return Ok(refuse(
            StatusCode::BAD_REQUEST,
            "the length of the body does not match Content-Range",
        ));
    };
    let taken = server.take(volume, (segment, range), bytes, object_bytes);
    Ok(match taken.await? {
        true => StatusCode::NO_CONTENT.into_response(),
        false => refuse(StatusCode::BAD_REQUEST, "these are not the segment's bytes"),
    })
}

/// Takes a whole object instead of the bucket.
async fn hold(
    server: Arc<Server>,
    volume: Arc<Volume>,
    segment: SegmentId,
    (headers, body): (&HeaderMap, Body),
) -> Response {
    let said = |name| {
        headers
            .get(name)
            .and_then(|it| it.to_str().ok())
            .unwrap_or_default()
    };
    let partner = Partner {
        address: said(dirty::PARTNER).to_owned(),
        is_first: said(dirty::ROLE) == dirty::SECOND,
    };
    let Ok(object) = axum::body::to_bytes(body, OBJECT_BYTES_MAX).await else {
        return refuse(StatusCode::BAD_REQUEST, "the body is truncated or too long");
    };
    let holder = [(dirty::HOLDER, server.holder.to_string())];
    let taken =
        tokio::task::spawn_blocking(move || server.take_dirty(&volume, segment, &object, partner));
    match taken
        .await
        .unwrap_or_else(|error| Err(NotTaken::Disk(error.into())))
    {
        Ok(()) => (StatusCode::ACCEPTED, holder).into_response(),
        Err(why @ NotTaken::Unsound) => refuse(StatusCode::BAD_REQUEST, &why.to_string()),
        Err(why) => refuse(StatusCode::SERVICE_UNAVAILABLE, &why.to_string()),
    }
}

fn refuse(status: StatusCode, why: &str) -> Response {
    (status, format!("{why}\n")).into_response()
}

/// Which bytes; a header that is none counts as absent. Source: RFC 9110, 14.2.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wanted {
    All,
    /// From the first to behind the last.
    Part(u64, u64),
    Tail(u64),
}

impl Wanted {
    fn of(headers: &HeaderMap) -> Self {
        let range = headers.get(RANGE).and_then(|range| range.to_str().ok());
        range.and_then(Self::parse).unwrap_or(Self::All)
    }

    fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
        if first.is_empty() {
            return Some(Self::Tail(last.parse().ok()?));
        }
        let first = first.parse().ok()?;
        let end = match last {
            "" => u64::MAX,
            last => last.parse::<u64>().ok()?.saturating_add(1),
        };
        (first < end).then_some(Self::Part(first, end))
    }

    /// Of an object of so many bytes; may be empty.
    fn of_object(self, object_bytes: u64) -> Range<u64> {
        match self {
            Self::All => 0..object_bytes,
            Self::Part(first, end) => first..end.min(object_bytes),
            Self::Tail(length) => object_bytes.saturating_sub(length)..object_bytes,
        }
    }
}

async fn get(
    server: Arc<Server>,
    volume: Arc<Volume>,
    segment: SegmentId,
    wanted: Wanted,
) -> Result<Response, ReadError> {
    let range = match wanted {
        Wanted::Part(first, _) => range_of(first),
        Wanted::All | Wanted::Tail(_) => 0,
    };
    let held = server.hold(&volume, segment, range).await?;
    let Some(object_bytes) = held.object_bytes().await? else {
        return Ok(refuse(
            StatusCode::RANGE_NOT_SATISFIABLE,
            "the range starts beyond the end of the object",
        ));
    };
    let bytes = wanted.of_object(object_bytes);
    if bytes.is_empty() {
        let all = [(CONTENT_RANGE, format!("bytes */{object_bytes}"))];
        return Ok((StatusCode::RANGE_NOT_SATISFIABLE, all).into_response());
    }
    let status = match wanted {
        Wanted::All => StatusCode::OK,
        Wanted::Part(..) | Wanted::Tail(_) => StatusCode::PARTIAL_CONTENT,
    };
    let head = [
        (ACCEPT_RANGES, "bytes".to_owned()),
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_LENGTH, (bytes.end - bytes.start).to_string()),
    ];
    let place = (status == StatusCode::PARTIAL_CONTENT).then(|| {
        let (first, last) = (bytes.start, bytes.end - 1);
        [(
            CONTENT_RANGE,
            format!("bytes {first}-{last}/{object_bytes}"),
        )]
    });
    let reading = Reading::new(
        server,
        volume,
        segment,
        (bytes.start, bytes.end),
        (range, held),
    );
    let pieces = futures::stream::unfold(reading, |mut reading| async move {
        let piece = reading.next().await?;
        Some((piece, reading))
    });
    let body = Body::from_stream(pieces);
    Ok(match place {
        Some(place) => (status, head, place, body).into_response(),
        None => (status, head, body).into_response(),
    })
}

fn failed(error: &ReadError) -> Response {
    let status = match error {
        ReadError::Bucket(error) if error.kind() == Kind::NotFound => StatusCode::NOT_FOUND,
        ReadError::Busy(_) => StatusCode::SERVICE_UNAVAILABLE,
        ReadError::Bucket(_) | ReadError::Disk(_) | ReadError::Short => StatusCode::BAD_GATEWAY,
    };
    refuse(status, &error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_http_has_them() {
        for (text, wanted, of_ten) in [
            ("bytes=0-3", Some(Wanted::Part(0, 4)), 0..4),
            ("bytes=4-", Some(Wanted::Part(4, u64::MAX)), 4..10),
            ("bytes=-3", Some(Wanted::Tail(3)), 7..10),
            ("bytes=-30", Some(Wanted::Tail(30)), 0..10),
            ("bytes=5-4", None, 0..10),
            ("bytes=0-1,3-4", None, 0..10),
            ("lines=0-3", None, 0..10),
        ] {
            let parsed = Wanted::parse(text);
            assert_eq!(parsed, wanted, "{text}");
            assert_eq!(parsed.unwrap_or(Wanted::All).of_object(10), of_ten);
        }
    }
}
