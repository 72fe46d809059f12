//! Begins one session for a client that reaches the leader at two addresses at once.
//!
//! A client tries several addresses, and cannot tell that a host name and a redirect lead to the same
//! node. It would use one of the two sessions, and the other would stay until it expires.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Status;

/// The `Hello.nonce` of each stream that has begun a session and is still open.
#[derive(Clone, Debug, Default)]
pub(crate) struct Newcomers(Arc<Mutex<HashSet<u64>>>);

/// Rejects other hellos with its nonce until it is dropped.
pub(crate) struct Newcomer {
    all: Newcomers,
    nonce: u64,
}

impl Newcomers {
    /// A hello that resumes a session, or comes from an earlier release, has the nonce 0.
    pub(crate) fn admit(&self, nonce: u64) -> Result<Option<Newcomer>, Status> {
        if nonce == 0 {
            return Ok(None);
        }
        if !self.0.lock().insert(nonce) {
            let why = "this client is already connecting to this node at another address";
            return Err(Status::unavailable(why));
        }
        let all = self.clone();
        Ok(Some(Newcomer { all, nonce }))
    }
}

impl Drop for Newcomer {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.nonce);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_can_be_repeated_once_its_stream_has_ended() {
        let newcomers = Newcomers::default();
        let first = newcomers.admit(7).unwrap();
        assert!(newcomers.admit(7).is_err());
        assert!(newcomers.admit(8).is_ok());
        drop(first);
        assert!(newcomers.admit(7).is_ok());
    }
}
