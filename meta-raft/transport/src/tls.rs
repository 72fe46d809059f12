//! Certificates and keys: from files, and again when the files change.

pub(crate) mod https;
mod renewal;
mod status;

use std::fmt;
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};

#[doc(hidden)]
pub use self::renewal::check_node;
pub use self::status::Status;
use crate::certificate::Certificate;

/// The largest CA, certificate or key file. A bundle of all public CAs is a quarter of this.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// How often an idle server checks its files, so that it logs a bad renewal when it happens.
const WATCH_EVERY: Duration = Duration::from_secs(5);

/// Files are looked at when a connection is made, but not more often than this.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// From so long before its end on, the log says daily that a node's certificate expires.
const WARN_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);
const WARN_EVERY: Duration = Duration::from_secs(24 * 3600);

/// Where certificates and keys lie, in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// Certificates of the CAs that are trusted.
    pub ca: PathBuf,
    /// This node's certificate, those between it and the CA behind it, and its key. Clients have none.
    pub own: Option<(PathBuf, PathBuf)>,
}

impl Files {
    /// A daemon changes its working directory after it has loaded the files for the first time.
    fn absolute(self) -> Self {
        let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
        Self {
            ca: absolute(self.ca),
            own: self
                .own
                .map(|(chain, key)| (absolute(chain), absolute(key))),
        }
    }

    /// A gateway does not know its clients' CAs, and names its own certificate instead.
    fn has_separate_ca(&self) -> bool {
        self.own.as_ref().is_none_or(|(chain, _)| *chain != self.ca)
    }
}

/// Files that can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file can't be read, or is not PEM.
    #[error("cannot read {what} in {}: {why}", path.display())]
    Read {
        /// What it should hold.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// Why.
        why: String,
    },
    /// Others than the owner may read the key.
    #[error("the key {} can be read by others (mode {mode:04o}): run chmod 600 on it", path.display())]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// It is damaged, of a kind that TLS does not use, or goes with another key.
    #[error("{} cannot be used: {why}", path.display())]
    Unfit {
        /// The certificate.
        path: PathBuf,
        /// Why.
        why: String,
    },
}

/// What TLS is done with, on either side of a connection; cheap to share.
pub struct Tls {
    files: Files,
    clear_too: bool,
    state: Mutex<State>,
}

struct State {
    loaded: Arc<Loaded>,
    /// Of the files when they were read last, with success or without.
    stamps: Vec<Stamp>,
    looked: Instant,
    warned: Option<Instant>,
    /// Why the files are not in use. They are retried even if they do not change: a certificate
    /// may become valid, or a key may get the right permissions.
    rejected: Option<String>,
    /// See [`Tls::serve_as_node`].
    node_host: Option<String>,
}

/// Tells a file from the one that was at its path before.
type Stamp = Option<(u64, u64, i64, i64)>;

type Certificates = Vec<CertificateDer<'static>>;

/// As of one reading of the files.
pub(crate) struct Loaded {
    pub(crate) client: Arc<ClientConfig>,
    /// With HTTP/2, for nodes and clients.
    pub(crate) server: Option<Arc<ServerConfig>>,
    /// With HTTP/1.1, which asks for no certificate.
    pub(crate) web: Option<Arc<ServerConfig>>,
    /// Judges certificates that callers show.
    pub(crate) callers: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
    roots: Arc<RootCertStore>,
    cas: Certificates,
    identity: Option<Arc<Identity>>,
}

/// A server's certificate chain, which is never empty, and its key.
struct Identity {
    chain: Certificates,
    key: PrivateKeyDer<'static>,
    leaf: Certificate,
}

impl Tls {
    /// Reads the files. `clear_too`: clear text is accepted as well, and used with peers with which TLS fails.
    pub fn load(files: Files, clear_too: bool) -> Result<Arc<Self>, TlsError> {
        let state = State {
            stamps: stamps(&files),
            loaded: Arc::new(Loaded::new(
                &files,
                read_pem(&files.ca)?,
                Identity::read(&files)?,
            )?),
            looked: Instant::now(),
            warned: None,
            rejected: None,
            node_host: None,
        };
        let tls = Arc::new(Self {
            files: files.absolute(),
            clear_too,
            state: Mutex::new(state),
        });
        status::register(&tls);
        Ok(tls)
    }

    /// Declares that this is the certificate of a metadata node that its peers call as `host`.
    /// From now on a renewal must be valid for that host and for client authentication.
    pub fn serve_as_node(&self, host: &str) {
        let mut state = self.state.lock();
        if state.node_host.as_deref() == Some(host) {
            return;
        }
        state.node_host = Some(host.to_owned());
        let mut checks = renewal::checks(&self.files, Some(host)).into_iter();
        if let Err(why) = checks.try_for_each(|check| check.run(&state.loaded)) {
            tracing::error!(why, "other nodes will reject this node's certificate");
        }
    }

    /// Checks the files periodically for as long as `tls` is in use.
    pub(crate) async fn watch(tls: Weak<Self>) {
        while tls.upgrade().map(|tls| tls.current()).is_some() {
            tokio::time::sleep(WATCH_EVERY).await;
        }
    }

    /// The file with the CAs that are trusted.
    pub fn ca(&self) -> &Path {
        &self.files.ca
    }

    /// Whether clear text is accepted, and used where TLS fails.
    pub fn clear_too(&self) -> bool {
        self.clear_too
    }

    /// Whether this is a node's, which has a certificate.
    pub(crate) fn is_node(&self) -> bool {
        self.files.own.is_some()
    }

    /// What was read before stays in use if the files can't be used.
    fn read_again(&self, state: &mut State) {
        state.stamps = stamps(&self.files);
        let (next, rejected) = self.read_next(state);
        if let Some(next) = next
            && (next.cas != state.loaded.cas || next.chain() != state.loaded.chain())
        {
            let until = next.own().map(|own| day(own.until));
            tracing::info!(until, "reloaded the certificates");
            state.loaded = Arc::new(next);
            state.warned = None;
        }
        if rejected.is_some() && rejected != state.rejected {
            tracing::error!(
                error = rejected,
                "changed certificates are not used; correct the files before the next restart"
            );
        }
        state.rejected = rejected;
    }

    /// Returns what can be used of the files, and why the rest cannot.
    fn read_next(&self, state: &State) -> (Option<Loaded>, Option<String>) {
        let (files, current) = (&self.files, &state.loaded);
        let cas = match is_pipe(&files.ca) {
            true => Ok(current.cas.clone()),
            false => read_pem(&files.ca).map_err(|error| error.to_string()),
        };
        let identity = match &files.own {
            Some((chain, key)) if is_pipe(chain) || is_pipe(key) => Ok(current.identity.clone()),
            _ => Identity::read(files).map_err(|error| error.to_string()),
        };
        let checks = renewal::checks(files, state.node_host.as_deref());
        let combine = |cas: Result<_, String>, identity: Result<_, String>| {
            let next = Loaded::new(files, cas?, identity?).map_err(|error| error.to_string())?;
            match renewal::regression(&checks, current, &next) {
                Some(why) => Err(format!("peers would reject this server: {why}")),
                None => Ok(next),
            }
        };
        match combine(cas.clone(), identity.clone()) {
            Ok(next) => (Some(next), None),
            Err(why) if !files.has_separate_ca() => (None, Some(why)),
            // A bad certificate must not hold back a new CA, nor a bad CA file a renewal.
            Err(why) => {
                let partial = combine(cas, Ok(current.identity.clone()))
                    .or_else(|_| combine(Ok(current.cas.clone()), identity));
                (partial.ok(), Some(why))
            }
        }
    }

    /// For the next connection.
    pub(crate) fn current(&self) -> Arc<Loaded> {
        let mut state = self.state.lock();
        if state.looked.elapsed() >= LOOK_EVERY {
            state.looked = Instant::now();
            if state.rejected.is_some() || state.stamps != stamps(&self.files) {
                self.read_again(&mut state);
            }
            self.warn(&mut state);
        }
        state.loaded.clone()
    }

    fn warn(&self, state: &mut State) {
        let Some(own) = state.loaded.own() else {
            return;
        };
        let rested = state.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY);
        if rested && own.until < SystemTime::now() + WARN_BEFORE {
            let until = day(own.until);
            tracing::warn!(
                until,
                "this node's certificate expires soon: renew it with `heliofs cert`"
            );
            state.warned = Some(Instant::now());
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Tls");
        shown.field("files", &self.files);
        shown.field("clear_too", &self.clear_too);
        shown.finish_non_exhaustive()
    }
}

fn day(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

fn stamps(files: &Files) -> Vec<Stamp> {
    let own = files.own.iter().flat_map(|(chain, key)| [chain, key]);
    let stamp = |path: &PathBuf| {
        let file = std::fs::metadata(path).ok()?;
        // The change time, because tools that copy files can preserve the modification time.
        let stamp = (file.ino(), file.len(), file.ctime(), file.ctime_nsec());
        file.is_file().then_some(stamp)
    };
    std::iter::once(&files.ca).chain(own).map(stamp).collect()
}

/// Reads a CA, certificate or key file.
///
/// Errors: it cannot be read, or it is larger than [`FILE_BYTES_MAX`].
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // Pipes and devices do not report a size.
    let mut file = std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1);
    if file.read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        let why = format!(
            "the file is larger than the limit of {} MiB",
            FILE_BYTES_MAX >> 20
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(bytes)
}

/// Whether `path` can be read only once. Opening it again could block every new connection.
fn is_pipe(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|file| file.file_type().is_fifo())
}

/// At least one certificate.
pub(crate) fn read_pem(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let wrong = |why: String| TlsError::Read {
        what: "certificates",
        path: path.to_owned(),
        why,
    };
    let text = read_file(path).map_err(|error| wrong(error.to_string()))?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match read {
        Ok(found) if found.is_empty() => {
            Err(wrong("the file contains none in PEM format".to_owned()))
        }
        Ok(found) => Ok(found),
        Err(error) => Err(wrong(error.to_string())),
    }
}

fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let wrong = |why: String| TlsError::Read {
        what: "a key",
        path: path.to_owned(),
        why,
    };
    let file = std::fs::metadata(path).map_err(|error| wrong(error.to_string()))?;
    let mode = file.permissions().mode() & 0o7777;
    if crate::secret_file::is_exposed(mode) {
        return Err(TlsError::Exposed {
            path: path.to_owned(),
            mode,
        });
    }
    let text = read_file(path).map_err(|error| wrong(error.to_string()))?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| wrong(error.to_string()))
}

impl Identity {
    /// `None` for a client.
    fn read(files: &Files) -> Result<Option<Arc<Self>>, TlsError> {
        let Some((path, key_path)) = &files.own else {
            return Ok(None);
        };
        let (chain, key) = (read_pem(path)?, key(key_path)?);
        let leaf = Certificate::read(&chain[0]).map_err(|error| TlsError::Unfit {
            path: path.clone(),
            why: error.to_string(),
        })?;
        Ok(Some(Arc::new(Self { chain, key, leaf })))
    }
}

impl Loaded {
    fn own(&self) -> Option<&Certificate> {
        self.identity.as_ref().map(|identity| &identity.leaf)
    }

    fn chain(&self) -> Option<&Certificates> {
        self.identity.as_ref().map(|identity| &identity.chain)
    }

    fn new(
        files: &Files,
        cas: Certificates,
        identity: Option<Arc<Identity>>,
    ) -> Result<Self, TlsError> {
        let unfit = |path: &Path| {
            let path = path.to_owned();
            move |why: rustls::Error| TlsError::Unfit {
                path: path.clone(),
                why: why.to_string(),
            }
        };
        let mut roots = RootCertStore::empty();
        for certificate in &cas {
            roots.add(certificate.clone()).map_err(unfit(&files.ca))?;
        }
        let (roots, provider) = (Arc::new(roots), Arc::new(aws_lc_rs::default_provider()));
        let callers =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let servers =
            WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let bad_ca = |error: VerifierBuilderError| TlsError::Unfit {
            path: files.ca.clone(),
            why: error.to_string(),
        };
        let (callers, servers) = (callers.map_err(bad_ca)?, servers.map_err(bad_ca)?);
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(unfit(&files.ca))?
            .with_webpki_verifier(servers.clone());
        let (Some((path, _)), Some(own)) = (&files.own, &identity) else {
            return Ok(Self {
                client: Arc::new(with_http2(client.with_no_client_auth())),
                server: None,
                web: None,
                callers,
                servers,
                roots,
                cas,
                identity: None,
            });
        };
        let (chain, key) = (&own.chain, &own.key);
        let client = client
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(unfit(path))?;
        let server = |provider: Arc<CryptoProvider>,
                      protocol: &[u8],
                      asks: bool|
         -> Result<Arc<ServerConfig>, rustls::Error> {
            let server = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()?;
            let server = match asks {
                true => server.with_client_cert_verifier(Arc::new(Asked(callers.clone()))),
                false => server.with_no_client_auth(),
            };
            let mut server = server.with_single_cert(chain.clone(), key.clone_key())?;
            server.alpn_protocols = vec![protocol.to_vec()];
            Ok(Arc::new(server))
        };
        Ok(Self {
            client: Arc::new(with_http2(client)),
            server: Some(server(provider.clone(), b"h2", true).map_err(unfit(path))?),
            web: Some(server(provider, b"http/1.1", false).map_err(unfit(path))?),
            callers,
            servers,
            roots,
            cas,
            identity,
        })
    }
}

fn with_http2(mut client: ClientConfig) -> ClientConfig {
    client.alpn_protocols = vec![b"h2".to_vec()];
    client
}

/// Takes any certificate of a caller, or none, once the caller has proved that it has the key: mounts have none, and a node with one
/// that is not trusted is told so in the answer to its call, where it can be understood. See [`crate::Caller`].
#[derive(Debug)]
struct Asked(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for Asked {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // A node shows its certificate whoever signed it.
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
