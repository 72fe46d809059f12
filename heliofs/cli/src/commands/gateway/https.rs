//! A gateway's certificate. Its clients are browsers and SDKs, which trust other CAs than the cluster's nodes.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use meta_transport::{Files, Tls};

use crate::show::failure::Outcome;

#[derive(Args)]
pub(super) struct Options {
    /// The gateway's TLS certificate (PEM), followed by any intermediate certificates. Plaintext is
    /// still accepted unless you set --tls-required.
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key [default: the path of --tls-cert with the extension .key].
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Reject plaintext connections.
    #[arg(long, requires = "tls_cert")]
    tls_required: bool,
}

impl Options {
    /// `None`: there is no certificate.
    pub(super) fn load(self) -> Outcome<Option<Arc<Tls>>> {
        let Some(cert) = self.tls_cert else {
            return Ok(None);
        };
        let files = Files {
            // Nobody is asked for a certificate here.
            ca: cert.clone(),
            own: Some((
                cert.clone(),
                self.tls_key.unwrap_or_else(|| cert.with_extension("key")),
            )),
        };
        Ok(Some(Tls::load(files, !self.tls_required)?))
    }
}
