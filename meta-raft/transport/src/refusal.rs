//! Why a connection is not trusted, and what to do about it.

use std::io;
use std::time::{Duration, SystemTime};

use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{CertificateError, Error};

/// Metadata key of a refusal: the node takes TLS only.
pub const TLS_ONLY_KEY: &str = "heliofs-tls-only";

/// What is wrong with the other side, which "it" stands for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It answers in clear text, or hangs up on TLS.
    #[error("it does not use TLS")]
    NoTls,
    /// It answers clear text only to say so.
    #[error("it requires TLS")]
    TlsOnly,
    /// By this machine's clock.
    #[error("its certificate expired on {0}")]
    Expired(String),
    /// By this machine's clock.
    #[error("its certificate is not valid before {0}")]
    NotYet(String),
    /// The name that was dialled is not among those of the certificate.
    #[error("its certificate is for {names}, not for {host}")]
    OtherName {
        /// As dialled.
        host: String,
        /// Those of the certificate, with commas.
        names: String,
    },
    /// Another CA, or none.
    #[error("its certificate is not signed by a CA in the --tls-ca file")]
    UnknownCa,
    /// A node must show that it is one.
    #[error("it presents no certificate")]
    NoCertificate,
    /// Everything else.
    #[error("the TLS handshake failed: {0}")]
    Other(String),
}

fn day(time: UnixTime) -> String {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs());
    humantime::format_rfc3339_seconds(time).to_string()
}

impl Refusal {
    /// What to do about it.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::NoTls => {
                "start that node with --tls-cert, or connect without --tls-ca and HELIOFS_TLS_CA"
            }
            Self::TlsOnly => {
                "specify the file with its CA certificate: --tls-ca FILE or HELIOFS_TLS_CA"
            }
            Self::Expired(_) => "renew it with `heliofs cert`; the node loads it without a restart",
            Self::NotYet(_) => "compare the clocks of both machines",
            Self::OtherName { .. } => {
                "connect by a name in the certificate, or issue one for this name with `heliofs \
                 cert`"
            }
            Self::UnknownCa => "is that the CA file of this cluster?",
            Self::NoCertificate => "start that node with --tls-cert",
            Self::Other(_) => "`heliofs cert show FILE` prints the contents of a certificate",
        }
    }

    /// What an error of a handshake with `host` means. `None`: the connection itself failed.
    pub(crate) fn of_handshake(error: &io::Error, host: &str) -> Option<Self> {
        let of_tls: Option<&Error> = error.get_ref().and_then(|inner| inner.downcast_ref());
        match (of_tls, error.kind()) {
            (Some(error), _) => Some(Self::new(error, host)),
            // Nodes without TLS hang up on bytes that they can't read.
            (
                None,
                io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::BrokenPipe,
            ) => Some(Self::NoTls),
            (None, _) => None,
        }
    }

    /// `host`: by which the other side was to be known.
    pub(crate) fn new(error: &Error, host: &str) -> Self {
        match error {
            Error::InvalidMessage(_) => Self::NoTls,
            Error::InvalidCertificate(error) => Self::of_certificate(error, host),
            other => Self::Other(other.to_string()),
        }
    }

    fn of_certificate(error: &CertificateError, host: &str) -> Self {
        match error {
            CertificateError::ExpiredContext { not_after, .. } => Self::Expired(day(*not_after)),
            CertificateError::NotValidYetContext { not_before, .. } => {
                Self::NotYet(day(*not_before))
            }
            CertificateError::NotValidForNameContext { presented, .. } => {
                // As rustls shows them: DnsName("a"), IpAddress(127.0.0.1).
                let plain = |name: &String| {
                    let inner = name.split_once('(').map_or(name.as_str(), |(_, rest)| rest);
                    inner.trim_end_matches(')').trim_matches('"').to_owned()
                };
                let names: Vec<String> = presented.iter().map(plain).collect();
                Self::OtherName {
                    host: host.to_owned(),
                    names: names.join(", "),
                }
            }
            // Two CAs of one name differ by their signatures only.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownCa,
            other => Self::Other(other.to_string()),
        }
    }

    /// The refusal among the causes of an error, if it is one.
    pub fn find<'e>(error: &'e (dyn std::error::Error + 'static)) -> Option<&'e Self> {
        std::iter::successors(Some(error), |error| error.source())
            .find_map(|error| error.downcast_ref())
    }
}
