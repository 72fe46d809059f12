//! Brings a volume's dirty segments from the spool into the bucket, and tells the cluster.
//!
//! Of two holders the first uploads, so that the bytes cross once. Each watches the other: a segment that its partner no longer
//! promises is looked for in the bucket at once, and uploaded if it is missing. Uploads go on without the cluster.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::convert::Infallible;
use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blockstore::{Kind, StoreError};
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use heliofs_proto::ids::SegmentId;
use lru::LruCache;
use meta_client::{ClusterError, Region};
use parking_lot::Mutex;
use reqwest::Client;
use reqwest::header::AUTHORIZATION;
use tokio::time::{sleep, timeout};

use super::cache::Key;
use super::spool::Spooled;
use super::writeback::Uploads;
use super::{Server, Volume};
use crate::ranges::length_of;
use crate::{Credentials, NamedGroup, dirty};

/// Between two looks at the spool when nothing was due.
const IDLE: Duration = Duration::from_millis(50);
/// After a failure.
const RETRY: Duration = Duration::from_secs(1);
/// Uploads in flight, and in one batch.
const UPLOADS_MAX: usize = 16;
const BATCH_MAX: usize = 8 * UPLOADS_MAX;
/// When a segment is this long past its delay, no more are taken: mounts then write at the pace of the bucket.
const OVERDUE_AFTER: Duration = Duration::from_secs(30);
/// A partner has this long to take a segment, and to answer. It is asked this often.
const PARTNER_WITHIN: Duration = Duration::from_secs(1);
/// The bucket is taken for the volume's for this long after its marker said so.
const MARKER_FOR: Duration = Duration::from_secs(2);
/// Between two reports while segments are dirty, and while none are. Mirrors lag by that much more.
const REPORT_BUSY: Duration = Duration::from_millis(200);
const REPORT_IDLE: Duration = Duration::from_secs(1);
/// What the cluster takes at once.
const REPORT_MAX: usize = 4096;
/// Segments are taken for this long after the cluster has welcomed them.
const WELCOME_FOR: Duration = Duration::from_secs(10);
/// Between two searches for dirty segments that are in the bucket and that nobody reports.
const SWEEP_EVERY: Duration = Duration::from_secs(5);
/// Uploads that are remembered: a commit may come after its upload.
const UPLOADED_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("above 0");

/// Why a segment stays in the spool.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error(transparent)]
    Bucket(#[from] StoreError),
    #[error("cannot use the disk folder: {0}")]
    Disk(#[from] io::Error),
}

/// See the module.
pub struct Uploader {
    server: Arc<Server>,
    volume: Arc<Volume>,
    region: Region,
    /// How long segments wait for their upload; `None`: no new ones are taken.
    delay: Option<Duration>,
    credentials: Credentials,
    client: Client,
    /// Addresses in the volume's groups. Nobody else is sent this member's token, whatever a mount says.
    members: Mutex<HashSet<String>>,
    /// Segments that the bucket has, and whether the cluster has yet to hear so.
    uploaded: Mutex<LruCache<u64, bool>>,
    /// When the bucket was last known to be the volume's.
    marker_seen: tokio::sync::Mutex<Option<Instant>>,
}

/// What partners promised when they were asked.
struct Promises {
    asked: Instant,
    by_address: HashMap<String, HashSet<u64>>,
}

impl Promises {
    /// Whether a segment is left to this member alone.
    fn is_alone(&self, segment: SegmentId, spooled: &Spooled) -> bool {
        spooled.partner.as_ref().is_none_or(|partner| {
            let promised = self.by_address.get(&partner.address);
            spooled.since + PARTNER_WITHIN <= self.asked
                && !promised.is_some_and(|all| all.contains(&segment.0))
        })
    }
}

impl Uploader {
    /// For a volume of `server` that `region` keeps. Segments wait for `delay`; `None`: only what is left from before is uploaded.
    ///
    /// Errors: the cluster's CA can't be read.
    pub fn new(
        server: Arc<Server>,
        volume: Arc<Volume>,
        region: Region,
        delay: Option<Duration>,
    ) -> io::Result<Self> {
        let credentials = Credentials::of(&region.cluster)?;
        Ok(Self {
            client: credentials
                .client(&region.cluster.options().dial)
                .map_err(io::Error::other)?,
            credentials,
            server,
            volume,
            region,
            delay,
            members: Mutex::default(),
            uploaded: Mutex::new(LruCache::new(UPLOADED_MAX)),
            marker_seen: Default::default(),
        })
    }

    /// Ends after [`Server::drain`], when the bucket has everything. Whatever fails is tried again.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::select! {
                () = self.keep_uploading() => {}
                never = self.keep_reporting() => match never {},
                never = self.keep_sweeping() => match never {},
            }
            if !matches!(timeout(REPORT_IDLE, self.report()).await, Ok(Ok(_))) {
                tracing::debug!(
                    "cannot report the last uploads to the cluster; other proxies will find them in the bucket"
                );
            }
        })
    }

    fn show<T>(&self, change: impl FnOnce(&mut Uploads) -> T) -> T {
        let mut uploads = self.server.uploads.lock();
        change(uploads.entry(self.volume.bucket_number()).or_default())
    }

    async fn keep_uploading(&self) {
        let mut promises = self.ask_partners(&[]).await;
        loop {
            let is_draining = self.server.draining.is_cancelled();
            let mut held = self.server.spool.of_bucket(self.volume.bucket_number());
            if held.is_empty() && is_draining {
                return;
            }
            if promises.asked.elapsed() >= PARTNER_WITHIN {
                promises = self.ask_partners(&held).await;
            }
            // When no more are welcome, somebody may need these in the bucket.
            let delay = self
                .delay
                .filter(|_| self.show(|it| it.welcome_until.is_some()));
            held.retain(|(segment, it)| {
                let is_due = is_first(it) && it.since.elapsed() >= delay.unwrap_or_default();
                is_due || is_draining || promises.is_alone(*segment, it)
            });
            held.truncate(BATCH_MAX);
            if held.is_empty() {
                sleep(IDLE).await;
                continue;
            }
            let done = self.upload_all(held).await;
            self.server.cache.lend(self.server.backlog().bytes, 0);
            let is_refused =
                matches!(&done, Err(Failed::Bucket(error)) if error.kind() != Kind::Unavailable);
            self.show(|it| it.is_refused = is_refused);
            let was_failing = self.show(|it| std::mem::replace(&mut it.is_failing, done.is_err()));
            match done {
                Ok(()) if was_failing => tracing::info!(
                    volume = self.volume.name,
                    "uploads of dirty segments have resumed"
                ),
                Ok(()) => {}
                Err(_) if was_failing => sleep(RETRY).await,
                Err(error) => {
                    tracing::warn!(volume = self.volume.name, %error, "dirty segments can't be uploaded; they stay on this disk")
                }
            }
        }
    }

    async fn ask_partners(&self, held: &[(SegmentId, Spooled)]) -> Promises {
        let asked = Instant::now();
        let partners = held
            .iter()
            .filter_map(|(_, it)| Some(it.partner.as_ref()?.address.clone()));
        let mut partners: BTreeSet<String> = partners.collect();
        partners.retain(|address| self.members.lock().contains(address));
        let answers = partners.into_iter().map(|address| async move {
            let promised = self.ask_partner(&address).await.unwrap_or_else(|error| {
                tracing::debug!(address, why = %error.without_url(), "a partner proxy did not confirm which segments it will upload");
                HashSet::new()
            });
            (address, promised)
        });
        let by_address = join_all(answers).await.into_iter().collect();
        Promises { asked, by_address }
    }

    async fn ask_partner(&self, address: &str) -> reqwest::Result<HashSet<u64>> {
        let (scheme, uuid) = (self.credentials.scheme(), self.volume.own.uuid());
        let request = self
            .client
            .get(format!("{scheme}://{address}/{uuid}/{}", dirty::LIST));
        let request = request
            .header(AUTHORIZATION, self.credentials.bearer())
            .timeout(PARTNER_WITHIN);
        let list = request.send().await?.error_for_status()?.text().await?;
        Ok(list
            .lines()
            .filter_map(|line| u64::from_str_radix(line, 16).ok())
            .collect())
    }

    /// The volume may have left the bucket, or have been destroyed and its prefix given to another.
    async fn expect_marker(&self) -> Result<(), StoreError> {
        let needed = Instant::now();
        let mut seen = self.marker_seen.lock().await;
        if seen.is_none_or(|seen| seen + MARKER_FOR < needed) {
            let asked = Instant::now();
            self.volume.own.check_marker(self.volume.own.uuid()).await?;
            *seen = Some(asked);
        }
        Ok(())
    }

    async fn upload_all(&self, due: Vec<(SegmentId, Spooled)>) -> Result<(), Failed> {
        self.expect_marker().await?;
        let uploads =
            futures::stream::iter(due).map(|(segment, it)| self.upload(segment, is_first(&it)));
        // All are tried: one file that can't be read must not hold the others back.
        let done: Vec<_> = uploads.buffer_unordered(UPLOADS_MAX).collect().await;
        done.into_iter().collect()
    }

    async fn upload(&self, segment: SegmentId, is_first: bool) -> Result<(), Failed> {
        let Some(object) = self.server.read_dirty(&self.volume, segment).await? else {
            return Ok(());
        };
        let (own, bucket) = (&self.volume.own, self.volume.bucket_number());
        let is_there = !is_first
            && dirty::tail(own, segment)
                .await?
                .is_some_and(|tail| object.ends_with(&tail));
        if !is_there {
            let (name, checksum) = (segment.object_name(), crc32fast::hash(&object));
            match own.put_new(&name, object.clone().into(), checksum).await {
                Err(error) if error.kind() == Kind::AlreadyExists => {
                    let why = "the bucket has a different object with the same name";
                    return Ok(self.server.spool.set_aside((bucket, segment), why)?);
                }
                stored => stored?,
            }
            self.server
                .metrics
                .uploaded_bytes
                .inc_by(object.len() as u64);
        }
        // What arrives long after the volume has left is not copied after it.
        self.expect_marker().await?;
        self.uploaded.lock().put(segment.0, true);
        let server = Arc::clone(&self.server);
        let done = tokio::task::spawn_blocking(move || {
            if is_first {
                // Readers ask here.
                let (key, bytes) = (
                    Key {
                        bucket,
                        segment,
                        range: 0,
                    },
                    object.len() as u64,
                );
                let range = object.slice(..length_of(0, bytes) as usize);
                // A busy member fetches it when it is wanted.
                server.keep(key, range, bytes).ok();
            }
            server.spool.remove((bucket, segment))
        });
        Ok(done.await.map_err(io::Error::from)??)
    }

    async fn keep_reporting(&self) -> Infallible {
        // `None`: not tried yet.
        let mut is_writable = None;
        loop {
            let (welcome, is_busy) = self.report().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot get the list of dirty segments from the cluster");
                (false, false)
            });
            let delay = self.delay.filter(|_| welcome);
            if delay.is_some() && is_writable != Some(true) {
                let tried = self.volume.own.check_writes().await;
                if let (Err(error), None) = (&tried, is_writable) {
                    tracing::warn!(volume = self.volume.name, %error, "this proxy rejects writes while it cannot write to the bucket");
                }
                is_writable = Some(tried.is_ok());
            }
            let delay =
                delay.filter(|_| is_writable == Some(true) && !self.show(|it| it.is_refused));
            self.show(|it| {
                it.welcome_until = delay.map(|_| Instant::now() + WELCOME_FOR);
                it.deadline = delay.unwrap_or_default() + OVERDUE_AFTER;
            });
            let takes = self
                .server
                .metrics
                .writeback
                .with_label_values(&[&self.volume.name]);
            takes.set(delay.is_some().into());
            sleep(if is_busy { REPORT_BUSY } else { REPORT_IDLE }).await;
        }
    }

    /// Whether the cluster welcomes more dirty segments, and whether it knows of any.
    async fn report(&self) -> Result<(bool, bool), ClusterError> {
        let news = {
            let mut uploaded = self.uploaded.lock();
            let news = uploaded
                .iter_mut()
                .filter_map(|(segment, is_news)| std::mem::take(is_news).then_some(*segment));
            news.take(REPORT_MAX).collect()
        };
        let said = dirty::settle(&self.region, news).await?;
        for segment in &said.segments {
            // It was committed after its report, or the report was lost.
            if let Some(is_news) = self.uploaded.lock().peek_mut(segment) {
                *is_news = true;
            }
        }
        let members = said
            .groups
            .into_iter()
            .flat_map(|group| NamedGroup::from(group).members);
        *self.members.lock() = members.map(|member| member.address).collect();
        Ok((said.welcome, !said.segments.is_empty()))
    }

    async fn keep_sweeping(&self) -> Infallible {
        loop {
            sleep(SWEEP_EVERY).await;
            if self.show(|it| it.is_refused) {
                continue;
            }
            if let Err(error) = dirty::settle_uploaded(&self.region, &self.volume.own).await {
                tracing::debug!(%error, "cannot get the list of dirty segments from the cluster");
            }
        }
    }
}

fn is_first(spooled: &Spooled) -> bool {
    spooled
        .partner
        .as_ref()
        .is_some_and(|partner| !partner.is_first)
}
