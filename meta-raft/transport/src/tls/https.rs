//! A TLS configuration for HTTP clients, which are built once but must follow the CA file.

use std::sync::Arc;

use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::Tls;

pub(crate) fn client_config(tls: &Arc<Tls>) -> ClientConfig {
    let mut config = ClientConfig::clone(&tls.current().client);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // A resumed session skips verification, so it would outlive the removal of a CA.
    config.resumption = Resumption::disabled();
    let verifier = Arc::new(CurrentCas(Arc::clone(tls)));
    config.dangerous().set_certificate_verifier(verifier);
    config
}

/// Delegates everything to the standard verifier for the CAs that are trusted at that moment.
#[derive(Debug)]
struct CurrentCas(Arc<Tls>);

impl ServerCertVerifier for CurrentCas {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let servers = &self.0.current().servers;
        servers.verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let servers = &self.0.current().servers;
        servers.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let servers = &self.0.current().servers;
        servers.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.current().servers.supported_verify_schemes()
    }
}
