//! Puts an HTTP service of this process in the place of the network, below the whole request layer.
//!
//! No socket is involved, so tests can pause the clock.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU32, Ordering};

use object_store::client::{HttpClient, HttpService};
use parking_lot::Mutex;

/// By `HOST:PORT`.
static SERVICES: Mutex<BTreeMap<String, HttpClient>> = Mutex::new(BTreeMap::new());

/// Keeps the address of a service registered.
#[derive(Debug)]
pub struct Served {
    authority: String,
}

/// Gives `service` an address. It receives all requests of the buckets that are opened at that
/// address, with any scheme, before the result is dropped.
pub fn serve(service: impl HttpService) -> Served {
    static NEXT: AtomicU32 = AtomicU32::new(1 << 16);
    let [_, b, c, d] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let authority = format!("{}:1", Ipv4Addr::new(127, b, c, d));
    let client = HttpClient::new(service);
    SERVICES.lock().insert(authority.clone(), client);
    Served { authority }
}

impl Served {
    /// `http://HOST:PORT`, where the host is a loopback address.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.authority)
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        SERVICES.lock().remove(&self.authority);
    }
}

/// The service at the address of a bucket.
pub(crate) fn find(bucket: &str) -> Option<HttpClient> {
    let (_, rest) = bucket.split_once("://")?;
    SERVICES.lock().get(rest.split('/').next()?).cloned()
}
