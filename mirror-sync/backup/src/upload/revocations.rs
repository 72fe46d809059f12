//! Revokes the tokens again that a cluster has got back from an older disk.
//!
//! Tokens are not part of any volume's history, so the lineage does not show this loss. The catalog
//! lists the revocations instead. That it merely lacks a token proves nothing, because an older disk
//! may have written it.

use std::sync::Arc;

use heliofs_proto::v1::{AdminObject, admin_object::Is};
use meta_server::store::objects::Objects;
use parking_lot::Mutex;
use tokio::sync::watch::Receiver;

use super::Term;
use crate::archive::Archive;
use crate::catalog::unseal;
use crate::error::{Error, Result};
use crate::index::Index;

/// This keeps a catalog at a few hundred KiB.
const REVOKED_MAX: usize = 1000;

/// The revocations for the next catalogs. Every node collects them from its start, because a token
/// may be revoked while no backup is being written, such as right before or after an election.
pub(super) struct Revoked {
    objects: Receiver<Arc<Objects>>,
    /// The cluster's objects at the last update.
    seen: Arc<Objects>,
    /// The oldest revocation first.
    tokens: Vec<AdminObject>,
}

impl Revoked {
    pub(super) fn new(objects: Receiver<Arc<Objects>>) -> Self {
        let seen = objects.borrow().clone();
        Self {
            objects,
            seen,
            tokens: Vec::new(),
        }
    }

    /// Adds the revocations of a catalog. They count as older than those that this node has seen,
    /// which may not be in any catalog yet.
    pub(super) fn inherit(&mut self, tokens: Vec<AdminObject>) {
        self.insert(0, tokens);
    }

    fn insert(&mut self, at: usize, mut tokens: Vec<AdminObject>) {
        tokens.retain(|it| !self.tokens.contains(it));
        self.tokens.splice(at..at, tokens);
        self.tokens
            .drain(..self.tokens.len().saturating_sub(REVOKED_MAX));
    }

    /// Adds the tokens that have disappeared since the last update, and returns all.
    pub(super) fn update(&mut self) -> &[AdminObject] {
        let objects = self.objects.borrow().clone();
        let before = std::mem::replace(&mut self.seen, Arc::clone(&objects));
        let left: std::collections::HashSet<_> = objects.all().filter_map(hash).collect();
        let gone = before
            .all()
            .filter(|it| hash(it).is_some_and(|it| !left.contains(it)));
        self.insert(self.tokens.len(), gone.cloned().collect());
        &self.tokens
    }
}

/// Keeps `revoked` up to date for as long as the node has a state.
pub(super) async fn collect(revoked: Arc<Mutex<Revoked>>) {
    let mut objects = revoked.lock().objects.clone();
    while objects.changed().await.is_ok() {
        revoked.lock().update();
    }
}

fn hash(object: &AdminObject) -> Option<&[u8]> {
    match &object.is {
        Some(Is::Token(token)) => Some(&token.hash),
        _ => None,
    }
}

/// Repeats the revocations that this cluster has listed in the newest catalog of `index`, and
/// returns them.
pub(super) async fn repeat(
    term: &Term,
    archive: &Archive,
    index: &Index,
) -> Result<Vec<AdminObject>> {
    let catalog = match archive.catalog(index).await {
        // The writer reports damage.
        Err(Error::Absent(_) | Error::Damaged { .. }) => return Ok(Vec::new()),
        read => read?,
    };
    let node = term.source.node();
    let cluster = node.state.cluster_id().map(|it| it.0);
    let saved = unseal(&catalog, &node.authority.own()).filter(|it| Some(it.cluster_id) == cluster);
    let objects = node.state.objects().borrow().clone();
    // A further meta store gets its tokens from the first one.
    let inherits = objects
        .all()
        .any(|it| matches!(it.is, Some(Is::Deployment(_))));
    let revoked = saved.filter(|_| !inherits).unwrap_or_default().revoked;
    let returned = objects
        .all()
        .filter(|it| revoked.iter().any(|gone| is_copy(it, gone)));
    for token in returned.map(|it| it.name.clone()).collect::<Vec<_>>() {
        term.source.revoke(&token).await.map_err(Error::local)?;
        tracing::warn!(
            token,
            "the backup shows that this token was revoked, so it is revoked again"
        );
    }
    Ok(revoked)
}

/// Whether `object` is the revoked token, and not one that an operator gave its secret afterwards.
fn is_copy(object: &AdminObject, revoked: &AdminObject) -> bool {
    hash(object) == hash(revoked)
        && object.created == revoked.created
        && object.revision <= revoked.revision
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_catalog_does_not_displace_a_revocation_that_it_lacks() {
        let token = |number: usize| AdminObject {
            name: number.to_string(),
            ..AdminObject::default()
        };
        let mut revoked = Revoked::new(tokio::sync::watch::channel(Arc::default()).1);
        revoked.tokens.push(token(REVOKED_MAX));
        revoked.inherit((0..REVOKED_MAX).map(token).collect());
        assert_eq!(
            revoked.update(),
            Vec::from_iter((1..=REVOKED_MAX).map(token))
        );
    }
}
