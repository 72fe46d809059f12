//! Connections to metadata nodes: every one that a client or a node makes, and every one that a node accepts.
//!
//! - [`tls`]: [`Tls`], certificates and keys from files, read again when they change
//! - [`dial`]: [`Dial`] makes connections; [`accept`]: takes them, TLS and clear text on one port
//! - [`names`]: resolves the names of nodes, with a cache
//! - [`secret_file`]: the permissions that keys and tokens may have
//! - [`certificate`]: what a certificate says; [`refusal`]: why a connection is not trusted, in words for people

pub mod accept;
pub mod certificate;
pub mod dial;
pub mod names;
pub mod refusal;
pub mod secret_file;
pub mod tls;

pub use accept::{Accepted, Caller, accept};
pub use certificate::Certificate;
pub use dial::Dial;
pub use refusal::Refusal;
pub use tls::{Files, Tls, TlsError};
