//! What carries a session's frames to a node and back: gRPC, or a simulation.

use std::io;

use futures::stream::{BoxStream, once};
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::limits::MESSAGE_BYTES_MAX;
use heliofs_proto::v1;
use heliofs_proto::v1::sessions_client::SessionsClient;
use tonic::{Response, Status};

use crate::cluster::{Answer, Cluster};
pub use crate::session::outgoing::Outgoing;

/// What a node sends on a session's stream; an error: it refuses the stream, or that broke. Dropping it hangs up.
pub type Received = BoxStream<'static, Result<v1::ServerFrame, Status>>;

/// A connection to a node, for one stream: it is given what the client sends.
pub type Connection = Box<dyn FnOnce(Outgoing) -> Received + Send>;

/// All that a session needs of a cluster, without gRPC: see [`Cluster::over`].
pub trait Wire: Send + Sync {
    /// Errors: nobody listens at `peer`, or it can't be reached.
    fn connect(&self, peer: &str) -> io::Result<Connection>;
}

impl Cluster {
    /// A connection of its own: it is fresh after a failure, and nothing else stands in its way.
    pub(crate) async fn connect_session(&self, peer: &str) -> Result<Connection, Answer> {
        if let Some(wire) = self.wire() {
            let connection = wire.connect(peer);
            return connection.map_err(|error| Answer::Unreachable(error.to_string()));
        }
        let (cluster, channel) = (self.clone(), self.connect(peer).await?);
        Ok(Box::new(move |sent| {
            let mut client = SessionsClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            let request = cluster.request(sent);
            let response = once(async move { client.attach(request).await });
            let frames = response.map_ok(Response::into_inner).try_flatten();
            let frames = frames.inspect(move |_| {
                // The connection stays open for as long as this lives.
                let _ = &channel;
            });
            frames.boxed()
        }))
    }
}
