//! Pins the records for a copy, and serves reads of them.

use std::sync::Arc;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::maintained::Answer;
use heliofs_proto::v1::read_view::Read;
use heliofs_proto::v1::{self, FsError, request, response, viewed};
use meta_core::Corruption;
use meta_core::query::segments::keepers;

use crate::sessions::hub::VolumeSessions;
use crate::sessions::{Context, reads};

/// A response, or the reason for its rejection.
type Served = Result<Result<Answer, FsError>, Corruption>;

/// The caller has made sure that the records have every acknowledged change.
pub(super) fn pin(
    ctx: &Context,
    volume: &VolumeSessions,
    session: u64,
    ask: v1::PinView,
) -> Served {
    if ask.ends_pause && !volume.soft().views.knows(session, ask.ino) {
        return Ok(Err(FsError::Changed));
    }
    let Some(pin) = ctx.state.pin_view(volume.id)? else {
        return Ok(Err(FsError::Stale));
    };
    if !keepers(pin.view(), volume.id)?.contains(&Ino(ask.ino)) {
        return Ok(Err(FsError::Changed));
    }
    let position = volume.soft().pin_view(session, ask.ino, Arc::new(pin));
    let pinned = position.map(|position| Answer::Pinned(position.into()));
    Ok(pinned.ok_or(FsError::Changed))
}

/// A view never changes, so this needs no quorum and recalls no delegation.
pub(super) fn read(volume: &VolumeSessions, session: u64, ask: v1::ReadView) -> Served {
    let Some(pin) = volume.soft().views.get(session, ask.ino, ask.seq) else {
        return Ok(Err(FsError::Changed));
    };
    let request = match ask.read {
        None => return Ok(Err(FsError::Invalid)),
        Some(Read::Walk(it)) => request::Body::Walk(it),
        Some(Read::GetAttr(it)) => request::Body::GetAttr(it),
        Some(Read::ReadDir(it)) => request::Body::ReadDir(it),
        Some(Read::ReadLink(it)) => request::Body::ReadLink(it),
        Some(Read::GetXattr(it)) => request::Body::GetXattr(it),
        Some(Read::ListXattr(it)) => request::Body::ListXattr(it),
        Some(Read::GetExtents(it)) => request::Body::GetExtents(it),
    };
    let Some(answer) = reads::answer(&pin.view(), volume.id, None, &request, false)? else {
        return Ok(Err(FsError::Invalid));
    };
    let error = answer.response.error();
    let body = match answer.response.body {
        Some(response::Body::Walk(it)) => viewed::Body::Walk(it),
        Some(response::Body::Attr(it)) => viewed::Body::Attr(it),
        Some(response::Body::DirPage(it)) => viewed::Body::DirPage(it),
        Some(response::Body::Bytes(it)) => viewed::Body::Bytes(it),
        Some(response::Body::Names(it)) => viewed::Body::Names(it),
        Some(response::Body::Extents(it)) => viewed::Body::Extents(it),
        _ => return Ok(Err(error)),
    };
    Ok(Ok(Answer::Viewed(v1::Viewed { body: Some(body) })))
}
