//! Reports the certificates that this process uses, for monitoring.

use std::sync::{Arc, Weak};
use std::time::SystemTime;

use heliofs_proto::process::PerProcess;
use parking_lot::Mutex;

use super::Tls;
use crate::certificate::Certificate;

/// A process loads certificates in several places: for its listener and for each cluster that it
/// calls. They register here so that monitoring cannot miss one.
static LOADED: PerProcess<Mutex<Vec<Weak<Tls>>>> = PerProcess::lazy();

pub(super) fn register(tls: &Arc<Tls>) {
    let mut loaded = LOADED.lock();
    loaded.retain(|tls| tls.strong_count() > 0);
    loaded.push(Arc::downgrade(tls));
}

/// What one [`Tls`] uses now, which differs from its files if those were rejected.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// The server's own certificate. A client has none.
    pub own: Option<Certificate>,
    /// The trusted CAs, and the intermediate CAs of `own`.
    pub authorities: Vec<Certificate>,
    /// Why the files on disk are not in use.
    pub rejected: Option<String>,
}

impl Status {
    /// The status of every [`Tls`] of this process. Changed files are reloaded first.
    pub fn of_process() -> Vec<Self> {
        let all: Vec<_> = LOADED.lock().iter().filter_map(Weak::upgrade).collect();
        all.iter().map(|tls| Self::of(tls)).collect()
    }

    /// Whether a server of this process presents a certificate outside its validity period, which
    /// every new TLS client rejects.
    pub fn serves_expired_certificate() -> bool {
        let now = SystemTime::now();
        let mut own = Self::of_process()
            .into_iter()
            .filter_map(|status| status.own);
        own.any(|own| !(own.from..=own.until).contains(&now))
    }

    /// The CA that has signed `own`. Of several with its name, this is the one that lasts longest.
    #[doc(hidden)]
    pub fn issuer(&self) -> Option<&Certificate> {
        let own = self.own.as_ref()?;
        let named = self
            .authorities
            .iter()
            .filter(|it| it.subject == own.issuer);
        named.max_by_key(|it| it.until)
    }

    /// The status of one [`Tls`]. Changed files are reloaded first.
    #[doc(hidden)]
    pub fn of(tls: &Tls) -> Self {
        let loaded = tls.current();
        let trusted = loaded.cas.iter().filter(|_| tls.files.has_separate_ca());
        let intermediates = loaded.identity.iter().flat_map(|own| &own.chain[1..]);
        Self {
            own: loaded.identity.as_ref().map(|own| own.leaf.clone()),
            // TLS accepts some old root certificates that the stricter parser cannot read.
            authorities: trusted
                .chain(intermediates)
                .filter_map(|der| Certificate::read(der).ok())
                .collect(),
            rejected: tls.state.lock().rejected.clone(),
        }
    }
}
