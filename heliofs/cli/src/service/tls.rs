//! Settings of nodes and proxies that speak TLS: flags, and the section `[tls]` of a node's file.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use meta_transport::{Files, Tls};
use serde::Deserialize;

use crate::show::failure::{Failure, Outcome};

/// The CA is named by `--tls-ca`, as for every command.
#[derive(Args, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Options {
    #[arg(skip)]
    ca: Option<PathBuf>,
    /// This server's TLS certificate (PEM), signed by a CA in --tls-ca. Nodes then use TLS with
    /// each other. Plaintext is still accepted unless you set --tls-required.
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "cert")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key [default: the --tls-cert path with the extension .key].
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "key")]
    tls_key: Option<PathBuf>,
    /// Reject plaintext connections, and never fall back to plaintext between nodes.
    #[arg(long)]
    #[serde(rename = "required")]
    tls_required: bool,
}

impl Options {
    /// `None`: the proxy has no certificate. `ca` is that of the command line, by which it also knows nodes.
    pub(crate) fn of_proxy(self, ca: Option<PathBuf>) -> Outcome<Option<Arc<Tls>>> {
        match self.tls_cert.is_none() && self.tls_key.is_none() && !self.tls_required {
            true => {
                if ca.is_some() {
                    tracing::warn!(
                        "this proxy has no --tls-cert, so clients with --tls-ca cannot use it"
                    );
                }
                Ok(None)
            }
            false => self.resolve(Self::default(), ca),
        }
    }

    /// `None`: the node has no certificate. `ca` is that of the command line.
    pub(crate) fn resolve(self, file: Self, ca: Option<PathBuf>) -> Outcome<Option<Arc<Tls>>> {
        let (cert, key) = match self.tls_cert {
            Some(cert) => (Some(cert), self.tls_key),
            None => (file.tls_cert, self.tls_key.or(file.tls_key)),
        };
        let is_required = self.tls_required || file.tls_required;
        match (ca.or(file.ca), cert) {
            (Some(ca), Some(cert)) => {
                let key = key.unwrap_or_else(|| cert.with_extension("key"));
                let files = Files {
                    ca,
                    own: Some((cert, key)),
                };
                Ok(Some(Tls::load(files, !is_required)?))
            }
            (None, None) if key.is_none() && !is_required => Ok(None),
            (ca, _) => {
                let lacks = match ca {
                    Some(_) => "--tls-cert is missing: a node needs a certificate to use TLS",
                    None => "--tls-ca is missing: a node needs it to authenticate the other nodes",
                };
                Err(Failure::usage(lacks).hint("`heliofs cert` creates certificates for all nodes"))
            }
        }
    }
}
