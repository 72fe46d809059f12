//! The clusters that a client knows for a volume: those it was given, and those it has discovered.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Region, Reign, Standing, greatest, look, look_at_all, pick, standing};
use crate::cluster::Cluster;
use crate::error::{AttachError, ClusterError};

/// How often the regions are queried while a new session waits for a handover to end.
const POLL_HANDOVER: Duration = Duration::from_millis(200);

/// What each region reported, in the order of the set.
type Reports = Vec<Result<Standing, ClusterError>>;

/// The regions of one volume. Clones share their state. Regions are only ever appended, so an
/// index stays valid.
#[derive(Clone)]
pub struct RegionSet(Arc<Inner>);

struct Inner {
    known: Mutex<Vec<Arc<Region>>>,
    discovers: AtomicBool,
    /// The client has used a source or a former source. This is remembered because a former
    /// source may learn its successor's address only when it rejoins as an ordinary mirror.
    wants_source: AtomicBool,
    /// See [`RegionSet::require_source`].
    needs_source: AtomicBool,
    /// The last reason why a new source was unusable, so that it is logged once.
    logged: Mutex<String>,
}

impl RegionSet {
    /// A set of the given regions, with discovery turned off.
    pub fn new(first: Region, others: impl IntoIterator<Item = Region>) -> Self {
        let known = std::iter::once(first).chain(others).map(Arc::new);
        Self(Arc::new(Inner {
            known: Mutex::new(known.collect()),
            discovers: AtomicBool::new(false),
            wants_source: AtomicBool::new(false),
            needs_source: AtomicBool::new(false),
            logged: Mutex::default(),
        }))
    }

    /// With discovery, the cluster that a former source names as its successor joins the set.
    /// It is contacted with the former source's token and CA, and joins only if it accepts them.
    pub fn set_discovery(&self, enabled: bool) {
        self.0.discovers.store(enabled, Ordering::Relaxed);
    }

    /// No session will begin at a mirror while another region is silent. That mirror may show an
    /// older state than the client's host has written.
    #[doc(hidden)]
    pub fn require_source(&self) {
        self.0.needs_source.store(true, Ordering::Relaxed);
    }

    fn discovers(&self) -> bool {
        self.0.discovers.load(Ordering::Relaxed)
    }

    /// The region that was given first.
    pub fn first(&self) -> Region {
        Region::clone(&self.get(0))
    }

    /// All regions known so far, the given ones first.
    pub fn all(&self) -> Vec<Region> {
        let known = self.0.known.lock();
        known.iter().map(|region| Region::clone(region)).collect()
    }

    /// Whether more than one region is known.
    pub fn has_several(&self) -> bool {
        self.0.known.lock().len() > 1
    }

    pub(crate) fn get(&self, index: usize) -> Arc<Region> {
        Arc::clone(&self.0.known.lock()[index])
    }

    /// The region with the latest state of the volume, among those that respond.
    ///
    /// Errors: no region responds.
    pub async fn newest(&self) -> Result<Region, AttachError> {
        let (regions, reports) = self.survey(false).await;
        let (index, _) = pick(&regions, reports, Reign::default())?;
        Ok(regions[index].clone())
    }

    /// Where a session begins that must not fall behind `least`.
    pub(crate) async fn choose(&self, least: Reign) -> Result<(usize, Standing), AttachError> {
        if !self.has_several() {
            self.discover(least.writes).await;
        }
        if self.has_several() {
            let (regions, reports) = self.survey_after_handover(least.writes).await;
            super::log_silent(&regions, &reports);
            if self.0.needs_source.load(Ordering::Relaxed)
                && let Some(error) = missing_writer(&reports)
            {
                return Err(error.clone().into());
            }
            return pick(&regions, reports, least);
        }
        match least == Reign::default() {
            true => Ok((0, Standing::default())),
            // It may have been recovered without its latest changes.
            false => Ok((0, standing(&self.get(0)).await)),
        }
    }

    /// Like [`Self::survey`], but waits through a handover as through an election. A session that
    /// began at the former source would read stale data as soon as the successor accepts writes.
    async fn survey_after_handover(&self, wrote: bool) -> (Vec<Region>, Reports) {
        let deadline = Instant::now() + self.get(0).cluster.options().deadline;
        loop {
            let (regions, mut reports) = self.survey(wrote).await;
            let best = greatest(&reports).map(|(_, best)| best.reign);
            let is_best = |it: &Standing| Some(it.reign) == best;
            if !reports
                .iter()
                .flatten()
                .any(|it| is_best(it) && it.handed_over)
            {
                return (regions, reports);
            }
            if Instant::now() >= deadline {
                // The promotion was interrupted. Unlike the former source, a mirror will not stay
                // frozen when it is completed.
                if reports
                    .iter()
                    .flatten()
                    .any(|it| is_best(it) && !it.handed_over)
                {
                    for report in &mut reports {
                        if report.as_ref().is_ok_and(|it| it.handed_over) {
                            *report = Err(ClusterError::Invalid(
                                "it has handed the volume over".to_owned(),
                            ));
                        }
                    }
                }
                return (regions, reports);
            }
            tracing::debug!("waiting for a promotion to complete");
            tokio::time::sleep(POLL_HANDOVER).await;
        }
    }

    /// Looks for a new source once, if discovery is on. `wrote`: the client comes from a source.
    pub(crate) async fn discover(&self, wrote: bool) {
        if self.discovers() {
            self.survey(wrote).await;
        }
    }

    /// Repeats [`Self::discover`] until the future is dropped.
    pub(crate) async fn keep_discovering(&self, wrote: bool, pause: Duration) -> Infallible {
        // All clients begin together after a leader change, and must not stay in step.
        let mut next_pause = pause.mul_f64(rand::random_range(0.5..1.0));
        while self.discovers() {
            tokio::time::sleep(next_pause).await;
            next_pause = pause;
            self.discover(wrote).await;
        }
        pending().await
    }

    /// Whether another region is known, or may become known.
    pub(crate) fn may_move(&self) -> bool {
        self.has_several() || self.discovers()
    }

    /// Queries all regions, including those that are discovered on the way.
    async fn survey(&self, wrote: bool) -> (Vec<Region>, Reports) {
        loop {
            let regions = self.all();
            let reports = look_at_all(&regions).await;
            let mut has_grown = false;
            if wrote || reports.iter().flatten().any(|it| it.handed_over) {
                self.0.wants_source.store(true, Ordering::Relaxed);
            }
            // A client of an ordinary mirror stays in its region.
            if self.discovers() && self.0.wants_source.load(Ordering::Relaxed) {
                for (index, report) in leads(&reports) {
                    has_grown |= self.add(&regions[index], report).await;
                }
            }
            if !has_grown {
                return (regions, reports);
            }
        }
    }

    /// Adds the source that `former` names in its `report`. Returns whether the set has grown.
    async fn add(&self, former: &Region, report: &Standing) -> bool {
        let Some(source) = &report.source else {
            return false;
        };
        let is_same = |region: &Arc<Region>| {
            let peers = region.cluster.peers();
            source.peers.iter().any(|peer| peers.contains(peer))
        };
        if self.0.known.lock().iter().any(is_same) {
            return false;
        }
        let (token, options) = (former.cluster.token(), former.cluster.options().clone());
        let region = Region {
            cluster: Cluster::new(source.peers.clone(), token, options),
            volume: source.volume.as_ref().unwrap_or(&former.volume).clone(),
        };
        let why = match look(&region).await {
            Ok(found) if found.volume_id == report.volume_id => {
                tracing::info!(%source, "discovered the volume's new source");
                self.0.known.lock().push(Arc::new(region));
                return true;
            }
            Ok(_) => "it has a different volume of that name".to_owned(),
            Err(error) => format!("the token and the CA file must be valid there: {error}"),
        };
        if std::mem::replace(&mut *self.0.logged.lock(), why.clone()) != why {
            tracing::error!(
                %source,
                why,
                "cannot follow the volume to its new source"
            );
        }
        false
    }
}

/// The reports whose sources are worth contacting, each with the index of its region.
/// There are none while a known region writes the latest epoch.
fn leads<E>(reports: &[Result<Standing, E>]) -> Vec<(usize, &Standing)> {
    if greatest(reports).is_some_and(|(_, best)| best.reign.writes) {
        return Vec::new();
    }
    let reports = reports.iter().enumerate();
    reports
        .filter_map(|(index, report)| Some((index, report.as_ref().ok()?)))
        .collect()
}

/// If no region says that it writes the volume: why one that may do so has not told.
pub(super) fn missing_writer(reports: &Reports) -> Option<&ClusterError> {
    let (_, best) = greatest(reports)?;
    let has_told = |error: &&ClusterError| {
        matches!(error, ClusterError::NotFound(_) | ClusterError::Invalid(_))
    };
    let mut errors = reports.iter().filter_map(|it| it.as_ref().err());
    errors
        .find(|it| !has_told(it))
        .filter(|_| !best.reign.writes)
}
