//! Access keys of a gateway are the tokens of its volume: their names, and the SHA-256 of their texts, which the cluster keeps.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use fuse_client::Fs;
use heliofs_admin::cluster::tokens::{gateway_secret as secret, is_gateway_key as is_key};
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::admin_object::Is;
use heliofs_proto::v1::{AdminObject, TokenKind};
use heliofs_proxy::keys::{Holder, Keys};
use heliofs_sdk::internal::health;
use meta_client::{Cluster, ClusterError, Session};

use super::now;
use crate::show::units::hex;

/// The access key of the gateway's own token.
pub(super) const OWN: &str = "heliofs";

/// A token that was deleted opens nothing after this time.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Whether the session's cluster accepts writes from it.
pub(super) fn may_write(session: &Session) -> bool {
    let welcome = session.welcome();
    !welcome.mirror && !welcome.read_only
}

/// See the module.
pub(super) struct OfTokens {
    /// The cluster whose token is the secret of [`OWN`]. If each cluster has its own token, this
    /// stays the first one used, so that S3 clients keep their credentials after a promotion.
    own: Cluster,
    volume: VolumeId,
    read_only: bool,
    /// The tokens as they were last listed.
    tokens: Vec<AdminObject>,
    keys: Arc<Keys>,
}

impl OfTokens {
    pub(super) fn new(session: &Session, read_only: bool) -> Self {
        Self {
            own: session.cluster(),
            volume: session.volume_id(),
            read_only,
            tokens: Vec::new(),
            keys: Arc::default(),
        }
    }

    pub(super) fn keys(&self) -> &Arc<Keys> {
        &self.keys
    }

    /// Asks the session's cluster. Which keys there are, for people.
    pub(super) async fn refresh(&mut self, session: &Session) -> String {
        let cluster = session.cluster();
        if cluster.token() == self.own.token() {
            // Only a cluster that is in use notices when the token is replaced.
            self.own = cluster.clone();
        }
        match cluster.tokens().await {
            Ok(tokens) => self.tokens = tokens,
            // The gateway's token is for its volume alone.
            Err(ClusterError::Denied(_)) => self.tokens.clear(),
            Err(error) => {
                tracing::warn!(%error, "cannot list the access tokens; the known ones stay in use");
            }
        }
        let own = Holder {
            secret: secret(self.own.token().secret()),
            read_only: self.read_only,
        };
        let holders = self.tokens.iter().filter_map(|token| self.holder(token));
        let mut keys: HashMap<_, _> = holders.collect();
        // Whatever tokens are called, the gateway's own is good.
        keys.insert(OWN.to_owned(), own);
        let mut names: Vec<&str> = keys.keys().map(String::as_str).collect();
        names.sort_unstable();
        let names = names.join(", ");
        self.keys.set(keys);
        names
    }

    /// Refreshes periodically, and at once after a reconnect, which may be due to a promotion.
    pub(super) async fn follow(mut self, fs: Arc<Fs>) {
        loop {
            let session = fs.session();
            let welcome = session.welcome();
            let round = async {
                self.refresh(&session).await;
                tokio::time::sleep(LOOK_EVERY).await;
            };
            tokio::select! {
                () = round => {}
                () = health::reconnected(|| Some(fs.session()), &welcome) => {}
            }
        }
    }

    /// `None`: the token is not good here.
    fn holder(&self, object: &AdminObject) -> Option<(String, Holder)> {
        let Some(Is::Token(token)) = &object.is else {
            return None;
        };
        let is_of_another = token.kind() == TokenKind::Volume && token.volume != self.volume.0;
        let is_good = token.expires == 0 || token.expires > now();
        (is_key(token) && is_good && !is_of_another && !token.hash.is_empty()).then(|| {
            let holder = Holder {
                secret: hex(&token.hash),
                read_only: self.read_only || token.read_only,
            };
            (object.name.clone(), holder)
        })
    }
}
