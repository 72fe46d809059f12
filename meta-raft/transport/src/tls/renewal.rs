//! Decides whether changed certificate files may replace the ones in use.
//!
//! Established connections survive a bad certificate, so the damage would only show at the next
//! election or reconnect. The files are therefore checked as a peer would check them.

use std::time::SystemTime;

use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};
use x509_cert::ext::pkix::ExtendedKeyUsage;

use super::{Files, Identity, Loaded, day};
use crate::certificate::Certificate;
use crate::refusal::Refusal;

/// One thing that peers demand of a certificate.
#[derive(Clone, Copy)]
pub(super) enum Check<'a> {
    Dates,
    Usage(ObjectIdentifier, &'static str),
    ServerChain,
    ClientChain,
    Name(&'a str),
}

/// The checks that apply. `node_host` is set for a metadata node, which is also its peers' client.
pub(super) fn checks<'a>(files: &Files, node_host: Option<&'a str>) -> Vec<Check<'a>> {
    let mut checks = vec![Check::Dates, Check::Usage(ID_KP_SERVER_AUTH, "serverAuth")];
    if files.has_separate_ca() {
        checks.push(Check::ServerChain);
    }
    if let Some(host) = node_host {
        let usage = Check::Usage(ID_KP_CLIENT_AUTH, "clientAuth");
        checks.extend([usage, Check::ClientChain, Check::Name(host)]);
    }
    checks
}

/// Errors: why its peers would reject a node that they call as `host`. The other arguments are PEM.
pub fn check_node(host: &str, ca: &str, certificate: &str, key: &str) -> Result<(), String> {
    let files = Files {
        ca: "the CA".into(),
        own: Some(("its certificate".into(), "its key".into())),
    };
    let parse = |text: &str| {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        all.ok()
            .filter(|all| !all.is_empty())
            .ok_or("a certificate is not in PEM format")
    };
    let (cas, chain) = (parse(ca)?, parse(certificate)?);
    let identity = Identity {
        leaf: Certificate::read(&chain[0]).map_err(|error| error.to_string())?,
        key: PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| "its key is not in PEM format")?,
        chain,
    };
    let loaded =
        Loaded::new(&files, cas, Some(identity.into())).map_err(|error| error.to_string())?;
    let mut checks = checks(&files, Some(host)).into_iter();
    checks.try_for_each(|check| check.run(&loaded))
}

/// Why `next` is worse than `current`. A check that both fail does not count, or a server with an
/// unusual but working setup could never renew its certificate.
pub(super) fn regression(checks: &[Check<'_>], current: &Loaded, next: &Loaded) -> Option<String> {
    let mut passed = checks.iter().filter(|check| check.run(current).is_ok());
    passed.find_map(|check| check.run(next).err())
}

impl Check<'_> {
    /// Errors: why a peer would reject the certificate. A client has none and always passes.
    pub(super) fn run(self, loaded: &Loaded) -> Result<(), String> {
        let Some(identity) = &loaded.identity else {
            return Ok(());
        };
        let (leaf, intermediates) = (&identity.chain[0], &identity.chain[1..]);
        let explain = |error| Refusal::new(&error, "").to_string();
        let parsed = || ParsedCertificate::try_from(leaf).map_err(explain);
        match self {
            Self::Dates => match (SystemTime::now(), &identity.leaf) {
                (now, own) if now < own.from => Err(Refusal::NotYet(day(own.from)).to_string()),
                (now, own) if now > own.until => Err(Refusal::Expired(day(own.until)).to_string()),
                _ => Ok(()),
            },
            Self::Usage(usage, name) => match allows(leaf, usage) {
                Ok(true) => Ok(()),
                Ok(false) => Err(format!("its extended key usage lacks {name}")),
                Err(error) => Err(error.to_string()),
            },
            Self::ServerChain => {
                let provider = loaded.client.crypto_provider();
                verify_server_cert_signed_by_trust_anchor(
                    &parsed()?,
                    &loaded.roots,
                    intermediates,
                    UnixTime::now(),
                    provider.signature_verification_algorithms.all,
                )
                .map_err(explain)
            }
            Self::ClientChain => loaded
                .callers
                .verify_client_cert(leaf, intermediates, UnixTime::now())
                .map(drop)
                .map_err(explain),
            Self::Name(host) => {
                let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
                verify_server_name(&parsed()?, &name)
                    .map_err(|error| Refusal::new(&error, host).to_string())
            }
        }
    }
}

/// A certificate without the extension allows every usage (RFC 5280, section 4.2.1.12).
fn allows(leaf: &CertificateDer<'_>, usage: ObjectIdentifier) -> x509_cert::der::Result<bool> {
    let certificate = x509_cert::Certificate::from_der(leaf)?;
    let listed = certificate
        .tbs_certificate()
        .get_extension::<ExtendedKeyUsage>()?;
    Ok(listed.is_none_or(|(_, listed)| listed.0.contains(&usage)))
}
