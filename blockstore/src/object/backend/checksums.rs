//! Protects large uploads over plain HTTP with a CRC, once the S3 store has shown that it checks one.
//!
//! Without TLS, only the SHA-256 in a request's signature keeps a store from accepting a damaged
//! body, and it takes a third of a writer's CPU time. CRC-64/NVME takes a twentieth of that, but
//! older stores ignore or reject its header. A store that has verified it returns it, so uploads
//! carry both until a response tells.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{Error, ObjectStore, PutMode, PutPayload, PutResult};
use parking_lot::Mutex;

use crate::object::storage_class::for_segments;

/// The header of the CRC, in requests and in responses.
pub(in crate::object) const CRC_HEADER: &str = "x-amz-checksum-crc64nvme";

/// Smaller uploads cost more for the request than for the hash.
const BYTES_MIN: usize = 256 << 10;

/// After this many uploads in a row that succeeded only without a CRC, it is no longer sent. One
/// may have failed for any reason.
const REJECTIONS_MAX: u32 = 3;

/// Marks a response that returned the CRC of its request.
#[derive(Clone, Copy)]
pub(in crate::object) struct CrcReturned;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Support {
    Unknown,
    Verifies,
    Lacks,
}

/// Clients of one bucket that send a CRC, and what is known of its support for that.
#[derive(Debug)]
pub(super) struct Checksums {
    with_both: Arc<dyn ObjectStore>,
    with_crc: Arc<dyn ObjectStore>,
    support: Mutex<Support>,
    rejections: AtomicU32,
}

impl Checksums {
    /// `builder` makes a client that signs payloads.
    pub(super) fn new(builder: AmazonS3Builder, storage_class: &str) -> object_store::Result<Self> {
        let builder = builder.with_checksum_algorithm(Checksum::CRC64NVME);
        let build = |builder: AmazonS3Builder| {
            let store = builder.build();
            store.map(|store| for_segments(Arc::new(store), storage_class))
        };
        Ok(Self {
            with_both: build(builder.clone())?,
            with_crc: build(builder.with_unsigned_payload(true))?,
            support: Mutex::new(Support::Unknown),
            rejections: AtomicU32::new(0),
        })
    }

    /// Stores an object. `signing` is the client that signs payloads and sends no CRC.
    pub(super) async fn put(
        &self,
        signing: &dyn ObjectStore,
        (path, payload, mode): (&Path, PutPayload, PutMode),
    ) -> object_store::Result<PutResult> {
        let support = *self.support.lock();
        let store = match support {
            _ if payload.content_length() < BYTES_MIN => None,
            Support::Unknown => Some(&self.with_both),
            Support::Verifies => Some(&self.with_crc),
            Support::Lacks => None,
        };
        let Some(store) = store else {
            return signing.put_opts(path, payload, mode.into()).await;
        };
        let stored = store.put_opts(path, payload.clone(), mode.clone().into());
        match stored.await {
            Ok(stored) => {
                let has_verified = stored.extensions.get::<CrcReturned>().is_some();
                self.learn(has_verified);
                self.rejections.store(0, Ordering::Relaxed);
                match has_verified || support == Support::Unknown {
                    true => Ok(stored),
                    // Nothing has protected it. If a conditional put now finds its object, the
                    // caller reads that back and compares it.
                    false => signing.put_opts(path, payload, mode.into()).await,
                }
            }
            Err(error @ (Error::AlreadyExists { .. } | Error::Precondition { .. })) => Err(error),
            // Stores reject the header in many ways, so only another attempt without it tells.
            Err(error) => {
                tracing::debug!(%error, "an upload with a CRC failed; trying without one");
                let stored = signing.put_opts(path, payload, mode.into()).await?;
                if self.rejections.fetch_add(1, Ordering::Relaxed) + 1 >= REJECTIONS_MAX {
                    self.learn(false);
                }
                Ok(stored)
            }
        }
    }

    /// One server without support is enough, since a load balancer may hide several.
    fn learn(&self, has_verified: bool) {
        let mut support = self.support.lock();
        *support = match has_verified && *support != Support::Lacks {
            true => Support::Verifies,
            false => Support::Lacks,
        };
    }
}
