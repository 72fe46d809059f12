//! What a certificate says, for people and for checks.

use std::net::IpAddr;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio_rustls::rustls::pki_types::ServerName;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, SubjectAltName};

use crate::tls::{TlsError, read_pem};

/// The parts that users ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// RFC 4514: `CN=a`.
    pub subject: String,
    /// Who signed it, as its own `subject` says.
    pub issuer: String,
    /// Host names and addresses that it is valid for.
    pub names: Vec<String>,
    /// First moment at which it is valid.
    pub from: SystemTime,
    /// Last one.
    pub until: SystemTime,
    /// It may sign others.
    pub is_ca: bool,
}

impl Certificate {
    /// Those in a file in PEM, at least one.
    pub fn read_file(path: &Path) -> Result<Vec<Self>, TlsError> {
        let all = read_pem(path)?.into_iter().map(|der| Self::read(&der));
        all.collect::<Result<_, _>>()
            .map_err(|error| TlsError::Unfit {
                path: path.to_owned(),
                why: error.to_string(),
            })
    }

    /// Reads DER. Errors: what can't be read of it.
    pub fn read(der: &[u8]) -> Result<Self, x509_cert::der::Error> {
        let parsed = x509_cert::Certificate::from_der(der)?;
        let certificate = parsed.tbs_certificate();
        let names = certificate
            .get_extension::<SubjectAltName>()?
            .map_or_else(Vec::new, |(_, names)| {
                names.0.iter().filter_map(name).collect()
            });
        let constraints = certificate.get_extension::<BasicConstraints>()?;
        Ok(Self {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            names,
            from: UNIX_EPOCH + certificate.validity().not_before.to_unix_duration(),
            until: UNIX_EPOCH + certificate.validity().not_after.to_unix_duration(),
            is_ca: constraints.is_some_and(|(_, constraints)| constraints.ca),
        })
    }
}

fn name(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(bytes) => {
            let bytes = bytes.as_bytes();
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
            v4.or(v6).ok().map(|address| address.to_string())
        }
        // Nobody connects by them.
        _ => None,
    }
}

/// Whether the first certificate in a file is for this public key.
#[doc(hidden)]
pub fn has_key(path: &Path, public_key: &[u8]) -> Result<bool, TlsError> {
    let parsed = x509_cert::Certificate::from_der(&read_pem(path)?[0]);
    let parsed = parsed.map_err(|error| TlsError::Unfit {
        path: path.to_owned(),
        why: error.to_string(),
    })?;
    let own = parsed.tbs_certificate().subject_public_key_info();
    Ok(own.subject_public_key.raw_bytes() == public_key)
}

/// Whether a certificate can be made for it: a host name or an address, without a port.
pub fn is_host(name: &str) -> bool {
    ServerName::try_from(name).is_ok()
}
