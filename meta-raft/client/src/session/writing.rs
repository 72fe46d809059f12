//! Tells the leader which files this session may write, and flushes them when other clients wait.

use std::time::Instant;

use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, request::Body};

use super::Session;
use super::shared::wake;

/// Another client waits until this one has flushed a file. Respond with [`Session::flushed`].
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FlushRequest {
    pub(super) request: v1::FlushRequest,
    /// The session and the line on which it came. Each leader numbers its own requests.
    pub(super) stream: (u64, Option<u64>),
}

impl FlushRequest {
    /// The file.
    pub fn ino(&self) -> u64 {
        self.request.ino
    }

    /// What has to be flushed.
    pub fn scope(&self) -> v1::FlushScope {
        self.request.scope()
    }
}

#[doc(hidden)]
impl Session {
    /// Reports that a file may be written which this session has not opened for writing itself,
    /// because it has taken the open over. Call it before anybody else opens the file here.
    pub fn continue_writing(&self, ino: Ino) {
        let mut state = self.shared().state.lock();
        state.continue_writing(ino.0, Instant::now());
        wake(state);
    }

    /// Reports that a file stays open only for reading, and that all its data is committed. Other
    /// clients then no longer wait for this one. No open for writing may be under way.
    pub fn end_writing(&self, ino: Ino) {
        let mut state = self.shared().state.lock();
        state.end_writing(ino.0);
        wake(state);
    }

    /// What was written before `asked` came is committed, or cannot be because of `error`.
    pub fn flushed(&self, asked: FlushRequest, error: FsError) {
        let mut state = self.shared().state.lock();
        // The leader repeats the request on the next stream, if somebody still waits.
        if asked.stream != (state.welcome.session, state.line()) {
            return;
        }
        let flushed = v1::Flushed {
            request: Some(asked.request),
            error: error.into(),
        };
        if let Err(error) = state.submit(Body::Flushed(flushed), None, Instant::now()) {
            tracing::debug!(%error, "a flush request has ended with its session");
        }
        wake(state);
    }
}
