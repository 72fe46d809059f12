//! What a volume's cluster says of the tokens of those who read from a proxy.

use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proxy::server::{Keeper, Right};
use meta_client::{Cluster, ClusterError, ClusterOptions, Token};

/// A mount that waits longer has asked the bucket.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// A volume where its tokens are known.
pub(super) struct OfCluster {
    pub(super) cluster: Cluster,
    pub(super) volume: String,
}

impl Keeper for OfCluster {
    fn own(&self) -> String {
        self.cluster.token().secret().to_owned()
    }

    fn opens<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Option<Right>> {
        Box::pin(async move {
            let Ok(token) = Token::new(token) else {
                return Some(Right::Nothing);
            };
            let options = ClusterOptions {
                deadline: ANSWER_WITHIN,
                unreachable_after: ANSWER_WITHIN,
                ..self.cluster.options().clone()
            };
            // Whoever may look at the volume has its bucket's keys.
            let asked = Cluster::new(self.cluster.peers(), token, options);
            match asked.get_volume(&self.volume).await {
                Ok(volume) if volume.read_only => Some(Right::Read),
                Ok(_) => Some(Right::Write),
                Err(
                    ClusterError::TokenRefused { .. }
                    | ClusterError::Denied(_)
                    | ClusterError::NotFound(_),
                ) => Some(Right::Nothing),
                Err(error) => {
                    tracing::warn!(volume = self.volume, %error, "cannot verify a client's access token");
                    None
                }
            }
        })
    }
}
