//! What a token's text is good for, as this node knows it.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use heliofs_proto::v1::{AccessToken, TokenKind, admin_object::Is};
use ipnet::IpNet;
use meta_leader::clock::now;
use subtle::ConstantTimeEq;
use tokio::sync::watch;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use super::grant::{Grant, Rights};
use crate::read_gate::ReadGate;
use crate::store::objects::{Objects, TOKEN};

/// Metadata of a refusal that another node would repeat: the token itself is why.
pub const REFUSED: &str = "heliofs-refused";

/// The cluster knows the token, and it is not good for this.
pub(super) const KNOWN: &str = "known";
const UNKNOWN: &str = "unknown";
const WRONG: &str = "the cluster token is wrong, or was revoked";

/// SHA-256 of a token's text.
pub fn hash(text: &str) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, text.as_bytes()).as_ref())
}

/// Why a text is good for nothing.
pub(super) enum Refusal {
    /// Nobody here knows it.
    Unknown,
    /// It is known, and not good any more, or not from there.
    Known(String),
}

impl Refusal {
    pub(super) fn status(self) -> Status {
        let code = Code::Unauthenticated;
        match self {
            Self::Unknown => refused(code, WRONG, UNKNOWN),
            Self::Known(why) => refused(code, why, KNOWN),
        }
    }
}

/// A refusal that every node would repeat.
pub(super) fn refused(code: Code, why: impl Into<String>, token: &'static str) -> Status {
    let mut status = Status::new(code, why);
    let token = AsciiMetadataValue::from_static(token);
    status.metadata_mut().insert(REFUSED, token);
    status
}

/// What a text is good for now.
pub(super) struct Found {
    pub(super) name: String,
    pub(super) rights: Rights,
    /// Nanoseconds since 1970; 0: for ever.
    pub(super) expires: i64,
    pub(super) seal: Bytes,
}

/// Knows the text that this node was started with, and the tokens that the cluster keeps. Cheap to clone.
#[derive(Clone)]
pub struct Authority {
    own: Arc<watch::Sender<Bytes>>,
    /// What its operator wants it to use next. The others may do so already, and it may hear of that token from them only.
    awaited: Arc<ArcSwapOption<Bytes>>,
    objects: watch::Receiver<Arc<Objects>>,
    gate: ReadGate,
    /// See [`crate::raft::agreement::Agreement::conflict`].
    pub(crate) conflict: Arc<OnceLock<String>>,
}

impl Authority {
    /// `text`: the node's own token.
    pub fn new(text: &str, objects: watch::Receiver<Arc<Objects>>, gate: ReadGate) -> Self {
        Self {
            own: Arc::new(watch::Sender::new(hash(text))),
            awaited: Arc::default(),
            objects,
            gate,
            conflict: Arc::default(),
        }
    }

    /// Takes this text for the node's own from now on.
    ///
    /// Errors: the cluster does not know it as a token that nodes may use; then others would refuse this node.
    pub fn change_own(&self, text: &str) -> Result<(), String> {
        let hash = hash(text);
        if *self.own.borrow() == hash {
            return Ok(());
        }
        let is_known = match self.objects.borrow().token(&hash).map(|object| &object.is) {
            Some(Some(Is::Token(token))) => {
                let is_limited = token.expires != 0 || !token.networks.is_empty();
                token.kind() == TokenKind::Admin && !is_limited
            }
            _ => false,
        };
        if !is_known {
            self.awaited.store(Some(Arc::new(hash)));
            return Err(
                "this is not one of the cluster's admin tokens without an expiry or network \
                 restriction"
                    .to_owned(),
            );
        }
        self.awaited.store(None);
        self.own.send_replace(hash);
        Ok(())
    }

    /// The hash of the node's own token.
    pub fn own(&self) -> Bytes {
        self.own.borrow().clone()
    }

    /// The name under which the cluster keeps the node's own token; empty: it does not.
    pub fn own_name(&self) -> String {
        let objects = self.objects.borrow();
        let own = objects.token(&self.own.borrow());
        own.map_or_else(String::new, |object| object.name.clone())
    }

    /// What a caller at `from` who says `text` may do.
    ///
    /// Errors: `UNAUTHENTICATED`; `UNAVAILABLE`, if this node may have missed a token that was just made or changed.
    pub async fn admit(&self, text: Option<&str>, from: Option<IpAddr>) -> Result<Grant, Status> {
        let Some(text) = text else {
            let why = "the call carries no cluster token (authorization: Bearer ...)";
            return Err(refused(Code::Unauthenticated, why, UNKNOWN));
        };
        let hash = hash(text);
        let mut found = self.find(&hash, from);
        if found.is_err() {
            let current = self.gate.linearizable().await;
            found = self.find(&hash, from);
            if found.is_err() && current.is_err() {
                return Err(match (found, self.keeps_tokens()) {
                    (Err(Refusal::Known(why)), _) => Status::unavailable(format!(
                        "{why}, unless this node has missed a change of it"
                    )),
                    (_, true) => Status::unavailable(
                        "this node cannot verify tokens right now: try another node",
                    ),
                    // One that has just begun to join knows none. Others may let the caller in.
                    (_, false) => Status::unauthenticated(WRONG),
                });
            }
        }
        let found = found.map_err(Refusal::status)?;
        Ok(Grant::new(found, hash, from, self.clone()))
    }

    /// The stored token with this hash. The node's own text has no limits, even if it is stored.
    pub(super) fn stored(&self, hash: &Bytes) -> Option<AccessToken> {
        if *self.own.borrow() == *hash {
            return None;
        }
        match &self.objects.borrow().token(hash)?.is {
            Some(Is::Token(token)) => Some(token.clone()),
            _ => None,
        }
    }

    fn keeps_tokens(&self) -> bool {
        self.objects.borrow().of_kind(TOKEN).next().is_some()
    }

    pub(super) fn find(&self, hash: &Bytes, from: Option<IpAddr>) -> Result<Found, Refusal> {
        let objects = self.objects.borrow();
        let object = objects.token(hash);
        let awaited = self.awaited.load();
        let is_awaited = awaited
            .as_ref()
            .is_some_and(|awaited| awaited.ct_eq(hash).into());
        // How much of a guess is right must not show in the delay.
        if is_awaited || bool::from(self.own.borrow().ct_eq(hash)) {
            return Ok(Found {
                name: object.map_or_else(String::new, |object| object.name.clone()),
                rights: Rights::all(),
                expires: 0,
                seal: objects.seal(),
            });
        }
        let object = object.ok_or(Refusal::Unknown)?;
        let Some(Is::Token(token)) = &object.is else {
            return Err(Refusal::Unknown);
        };
        let name = &object.name;
        if token.expires != 0 && token.expires <= now() {
            return Err(Refusal::Known(format!("the token `{name}` has expired")));
        }
        if !is_from(&token.networks, from) {
            let from = from.map_or_else(
                || "an unknown address".to_owned(),
                |from| from.to_canonical().to_string(),
            );
            let why = format!("the token `{name}` is not valid for calls from {from}");
            return Err(Refusal::Known(why));
        }
        Ok(Found {
            name: name.clone(),
            rights: Rights::of(token),
            expires: token.expires,
            seal: objects.seal(),
        })
    }

    /// Completes when something may be good for more or less than before.
    pub(super) fn changes(&self) -> (watch::Receiver<Arc<Objects>>, watch::Receiver<Bytes>) {
        (self.objects.clone(), self.own.subscribe())
    }
}

/// Whether an address lies in one of the networks, if there are any.
fn is_from(networks: &[String], from: Option<IpAddr>) -> bool {
    // A socket for both families shows callers of the old one as ::ffff:10.0.0.1.
    let from = from.map(|from| from.to_canonical());
    networks.is_empty()
        || networks.iter().any(|network| {
            let network: Result<IpNet, _> = network.parse();
            matches!((network, from), (Ok(network), Some(from)) if network.contains(&from))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_take_the_callers_that_lie_in_them() {
        let networks = |all: &[&str]| all.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
        let from = |text: &str| Some(text.parse().unwrap());
        let two = networks(&["10.1.0.0/16", "fd00::/8"]);
        assert!(is_from(&two, from("10.1.2.3")));
        assert!(is_from(&two, from("::ffff:10.1.2.3")));
        assert!(is_from(&two, from("fd00::1")));
        assert!(!is_from(&two, from("10.2.2.3")));
        assert!(!is_from(&two, None), "nobody knows where from");
        assert!(is_from(&[], None));
        // What can't be read lets nobody in.
        assert!(!is_from(&networks(&["10.1"]), from("10.1.2.3")));
    }
}
