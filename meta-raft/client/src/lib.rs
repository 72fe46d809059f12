//! Talks to a metadata cluster: leader tracking, sessions, retries, leases.
//!
//! - [`mod@url`] reads `helio://host:port,host:port/NAME`
//! - [`token`]: the cluster's token; [`text`]: files that people write
//! - [`cluster`]: [`Cluster`], the peers and the calls that need no session; [`admin`] are the typed calls
//! - [`regions`]: several clusters that may write a volume; which of them does
//! - [`changelog`]: follows a volume's history from any replica
//! - `mirror`: slots, copies of volumes, status of mirrors
//! - [`session`]: [`Session`], one long-lived stream to the leader that survives reconnects and failovers; [`wire`] carries it
//! - [`error`]: what went wrong, by what the caller should do about it

pub mod admin;
mod backoff;
mod backups;
pub mod changelog;
mod clock;
pub mod cluster;
mod dial;
mod elections;
pub mod error;
mod evict;
mod failover;
pub mod health;
#[doc(hidden)]
pub mod lineage;
mod mirror;
pub mod regions;
pub mod session;
pub mod text;
pub mod token;
pub mod url;
pub mod wire;

pub use changelog::{ChangelogFollower, ChangelogItem};
pub use cluster::{Cluster, ClusterOptions};
pub use error::{AttachError, ClientError, ClusterError, ErrorKind};
pub use meta_transport::{Dial, Refusal};
pub use mirror::{ReplayHold, VolumeCopy};
#[doc(hidden)]
pub use regions::current;
pub use regions::{Region, newest};
#[doc(hidden)]
pub use session::FlushRequest;
pub use session::{
    Arrival, CacheTicket, Event, HolderNotice, Recalled, Session, SessionOptions, Watcher,
    position_of,
};
#[doc(hidden)]
pub use session::{CommandRecorder, OverdueReply, Recorder, SessionState};
pub use token::{Token, TokenError};
pub use url::{MetaUrl, UrlError};
