//! Access keys of a gateway are the tokens of its volume: their names, and the SHA-256 of their texts, which the cluster keeps.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::admin_object::Is;
use heliofs_proto::v1::{AdminObject, TokenKind};
use heliofs_proxy::keys::{Holder, Keys};
use meta_client::{Cluster, ClusterError};

use super::now;
use crate::show::units::hex;
use crate::target::connect::Target;
use crate::volume::gateway_keys::{is_key, secret};

/// The access key of the gateway's own token.
pub(super) const OWN: &str = "heliofs";

/// A token that was deleted opens nothing after this time.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// See the module.
pub(super) struct OfTokens {
    cluster: Cluster,
    volume: VolumeId,
    read_only: bool,
    keys: Arc<Keys>,
}

impl OfTokens {
    pub(super) fn new(target: &Target, volume: VolumeId, read_only: bool) -> Self {
        Self {
            cluster: target.cluster.clone(),
            volume,
            read_only,
            keys: Arc::default(),
        }
    }

    pub(super) fn keys(&self) -> &Arc<Keys> {
        &self.keys
    }

    /// Asks the cluster. Which keys there are, for people.
    pub(super) async fn refresh(&self) -> String {
        let own = Holder {
            secret: secret(self.cluster.token().secret()),
            read_only: self.read_only,
        };
        let mut keys = HashMap::new();
        match self.cluster.tokens().await {
            Ok(tokens) => keys.extend(tokens.iter().filter_map(|token| self.holder(token))),
            // The gateway's token is for its volume alone.
            Err(ClusterError::Denied(_)) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot tell which tokens there are; those that are known stay in use");
                return OWN.to_owned();
            }
        }
        // Whatever tokens are called, the gateway's own is good.
        keys.insert(OWN.to_owned(), own);
        let mut names: Vec<&str> = keys.keys().map(String::as_str).collect();
        names.sort_unstable();
        let names = names.join(", ");
        self.keys.set(keys);
        names
    }

    pub(super) async fn follow(self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.refresh().await;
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
