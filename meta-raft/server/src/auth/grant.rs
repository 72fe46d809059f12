//! What the holder of a token may see and do, and until when.

use std::future::pending;
use std::net::IpAddr;
use std::time::Duration;

use aws_lc_rs::hmac;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, unfold};
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, TokenKind};
use meta_leader::Caller;
pub use meta_leader::Rights;
use meta_leader::clock::now;
use subtle::ConstantTimeEq;
use tokio::sync::mpsc;
use tonic::{Code, Request, Status};

use super::authority::{Authority, Found, KNOWN, refused};

/// Clocks are set: an expiry that is far away is looked at this often.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// A caller whose token was good when he called. Every call carries one.
#[derive(Clone)]
pub struct Grant {
    name: String,
    rights: Rights,
    seal: Bytes,
    hash: Bytes,
    from: Option<IpAddr>,
    authority: Authority,
}

impl Grant {
    pub(super) fn new(
        found: Found,
        hash: Bytes,
        from: Option<IpAddr>,
        authority: Authority,
    ) -> Self {
        Self {
            name: found.name,
            rights: found.rights,
            seal: found.seal,
            hash,
            from,
            authority,
        }
    }

    /// Of a call's caller.
    ///
    /// Errors: the service is not behind a [`super::Guarded`].
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let grant = request.extensions().get::<Self>().cloned();
        grant.ok_or_else(|| Status::internal("the caller's token was not checked"))
    }

    /// Everything is allowed.
    pub fn is_admin(&self) -> bool {
        self.rights.is_admin()
    }

    /// Nothing may be changed.
    pub fn is_read_only(&self) -> bool {
        self.rights.read_only
    }

    /// Files may be changed.
    pub fn writes(&self) -> bool {
        self.is_one_of(&[TokenKind::Volume]) && !self.is_read_only()
    }

    /// An enclosure: all that the caller may see or change. `None`: the whole volume.
    pub fn directory(&self) -> Option<Ino> {
        self.rights.directory
    }

    /// Whether the caller may know that this volume exists.
    pub fn sees(&self, volume: VolumeId) -> bool {
        self.rights.sees(volume)
    }

    /// See [`Rights::disclose`].
    pub fn disclose(&self, volume: v1::Volume) -> v1::Volume {
        self.rights.disclose(volume)
    }

    /// What the caller may know about its own token. `name_of` names a volume.
    pub(crate) fn describe(&self, name_of: impl FnOnce(VolumeId) -> String) -> v1::CallerToken {
        let stored = self.authority.stored(&self.hash).unwrap_or_default();
        v1::CallerToken {
            name: self.name.clone(),
            kind: self.rights.kind.into(),
            volume: match self.rights.sees_all() {
                true => String::new(),
                false => name_of(self.rights.volume),
            },
            read_only: self.rights.read_only,
            directory: self.rights.directory.is_some(),
            expires: stored.expires,
            networks: stored.networks,
        }
    }

    /// Whether the token is one of these, or an admin's.
    pub(crate) fn is_one_of(&self, kinds: &[TokenKind]) -> bool {
        self.is_admin() || kinds.contains(&self.rights.kind)
    }

    /// Checks that the token still has the rights with which the call began, and returns its expiry.
    pub(crate) fn verify(&self) -> Result<i64, Status> {
        match self.authority.find(&self.hash, self.from) {
            Ok(now) if now.rights == self.rights => Ok(now.expires),
            Ok(_) => Err(Status::unavailable("the token's permissions have changed")),
            Err(refusal) => Err(refusal.status()),
        }
    }

    /// Completes when the token is no longer good for what it was when this call began; says why.
    async fn lapse(&self) -> Status {
        let (mut objects, mut own) = self.authority.changes();
        loop {
            objects.borrow_and_update();
            own.borrow_and_update();
            let expires = match self.verify() {
                Ok(expires) => expires,
                Err(status) => return status,
            };
            let left = u64::try_from(expires.saturating_sub(now())).unwrap_or(0);
            let look = async {
                match expires {
                    0 => pending().await,
                    _ => tokio::time::sleep(Duration::from_nanos(left).min(LOOK_EVERY)).await,
                }
            };
            let gone = tokio::select! {
                changed = objects.changed() => changed.is_err(),
                changed = own.changed() => changed.is_err(),
                () = look => false,
            };
            if gone {
                // The node has stopped, and its streams end by themselves.
                pending::<()>().await;
            }
        }
    }

    /// The frames of a stream, for as long as the token is good for them.
    pub fn stream<T: Send + 'static>(
        self,
        frames: mpsc::Receiver<Result<T, Status>>,
    ) -> BoxStream<'static, Result<T, Status>> {
        let lapsed = Box::pin(async move { self.lapse().await });
        let frames = unfold(Some((frames, lapsed)), |state| async move {
            let (mut frames, mut lapsed) = state?;
            tokio::select! {
                biased;
                status = &mut lapsed => Some((Err(status), None)),
                frame = frames.recv() => frame.map(|frame| (frame, Some((frames, lapsed)))),
            }
        });
        frames.boxed()
    }
}

impl Caller for Grant {
    fn name(&self) -> &str {
        &self.name
    }

    fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Errors: the mount is of a release that would not know what it shows, or it has shown something else until now.
    fn check_directory(&self, hello: &v1::Hello) -> Result<(), Status> {
        let name = &self.name;
        let directory = self.rights.directory.map_or(0, |directory| directory.0);
        if directory != 0 && !hello.heeds_directory {
            return Err(Status::invalid_argument(format!(
                "the token `{name}` is limited to one directory, which this mount's release does \
                 not support: upgrade it"
            )));
        }
        if hello.directory.is_some_and(|shown| shown != directory) {
            let why = format!(
                "the token `{name}` is for a different directory than the mounted one: use a \
                 token for the same directory, or remount"
            );
            return Err(refused(Code::PermissionDenied, why, KNOWN));
        }
        Ok(())
    }

    fn proof(&self, volume: VolumeId, session: u64) -> Bytes {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.seal);
        let mut named = [&volume.0.to_be_bytes()[..], &session.to_be_bytes()].concat();
        if let Some(directory) = self.rights.directory {
            named.extend(directory.0.to_be_bytes());
        }
        Bytes::copy_from_slice(hmac::sign(&key, &named).as_ref())
    }

    /// With a token that changes everything he could end the session anyway.
    fn may_resume(&self, volume: VolumeId, session: u64, proof: &[u8]) -> bool {
        let is_limited = self.is_read_only() || self.rights.directory.is_some();
        !is_limited || bool::from(self.proof(volume, session).ct_eq(proof))
    }

    fn lapsed(&self) -> BoxFuture<'_, Status> {
        Box::pin(self.lapse())
    }
}
