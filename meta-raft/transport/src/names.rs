//! Resolves host names, with a cache that keeps a slow or failed DNS server out of elections.
//!
//! A vote must be answered within a fraction of a second, which one DNS query can exceed. Every
//! use of a name still starts a query, so a changed address is noticed at once, but the caller
//! gets the previous addresses if the query is slow or fails.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use heliofs_proto::process::PerProcess;
use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::codegen::Service;

/// How long a query may run before the cached addresses are used. A healthy resolver is faster.
const FRESH_WITHIN: Duration = Duration::from_millis(20);

/// Unconfirmed addresses are dropped after this long, because another host may have them by then.
const STALE_MAX: Duration = Duration::from_secs(3600);

/// Only the names of cluster members are cached, so this stays small.
static CACHE: PerProcess<Mutex<BTreeMap<String, watch::Sender<Entry>>>> = PerProcess::lazy();

#[derive(Default)]
struct Entry {
    /// The last successful result and when it arrived. The ports are 0.
    resolved: Option<(Vec<SocketAddr>, Instant)>,
    /// Why the last query failed.
    error: Option<String>,
    /// When the running query started.
    querying: Option<Instant>,
}

impl Entry {
    fn addresses(&self) -> Option<&[SocketAddr]> {
        let (addresses, at) = self.resolved.as_ref()?;
        (at.elapsed() < STALE_MAX).then_some(addresses)
    }

    fn finish(&mut self, host: &str, result: io::Result<impl Iterator<Item = SocketAddr>>) {
        self.querying = None;
        match result {
            Ok(addresses) => {
                self.resolved = Some((addresses.collect(), Instant::now()));
                self.error = None;
            }
            Err(error) => {
                if self.error.replace(error.to_string()).is_none() {
                    let cached = self.addresses().is_some();
                    tracing::warn!(host, %error, cached, "cannot resolve the name of a node");
                }
            }
        }
    }
}

/// Starts a query unless one is running. It has its own thread, so that it outlives a caller that
/// times out and does not delay the runtime's shutdown.
fn query(host: &str) -> watch::Receiver<Entry> {
    let entry = CACHE.lock().entry(host.to_owned()).or_default().clone();
    let starts = entry.send_if_modified(|entry| {
        let is_idle = entry.querying.is_none();
        entry.querying.get_or_insert_with(Instant::now);
        is_idle
    });
    if starts {
        let (name, shared) = (host.to_owned(), entry.clone());
        let spawned = std::thread::Builder::new().spawn(move || {
            let result = (name.as_str(), 0).to_socket_addrs();
            shared.send_modify(|entry| entry.finish(&name, result));
        });
        if let Err(error) = spawned {
            entry.send_modify(|entry| entry.finish(host, Err::<std::iter::Empty<_>, _>(error)));
        }
    }
    entry.subscribe()
}

async fn cached(host: &str) -> io::Result<Vec<SocketAddr>> {
    let mut entry = query(host);
    let patience = {
        let entry = entry.borrow();
        match entry.addresses().and(entry.querying) {
            Some(since) => FRESH_WITHIN.saturating_sub(since.elapsed()),
            None if entry.querying.is_some() => Duration::MAX,
            None => Duration::ZERO,
        }
    };
    // After a timeout the entry still has the previous addresses.
    drop(timeout(patience, entry.changed()).await);
    let entry = entry.borrow();
    entry.addresses().map(<[_]>::to_vec).ok_or_else(|| {
        let why = entry.error.as_deref().unwrap_or("no response yet");
        io::Error::other(format!("cannot resolve {host}: {why}"))
    })
}

/// The host of `host:port`, without the brackets of an IPv6 address.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Refreshes the cache for `host:port` in the background.
pub fn prefetch(address: &str) {
    let host = host_of(address);
    if host.parse::<IpAddr>().is_err() {
        query(host);
    }
}

/// Resolves `host:port` through the cache.
///
/// Errors: the address has no port, or the query failed and nothing is cached.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let port = address.rsplit(':').next().unwrap_or_default();
    let port: u16 = port.parse().map_err(io::Error::other)?;
    let mut addresses = cached(host_of(address)).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// How a connector resolves names.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Resolver {
    /// Waits for the system's resolver every time.
    #[default]
    System,
    /// Goes through the cache.
    Cached,
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = *self;
        Box::pin(async move {
            let addresses = match resolver {
                Self::System => tokio::net::lookup_host((name.as_str(), 0)).await?.collect(),
                Self::Cached => cached(name.as_str()).await?,
            };
            Ok(addresses.into_iter())
        })
    }
}
