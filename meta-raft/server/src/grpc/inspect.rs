//! `Admin.Inspect`: reads usage, quotas, snapshots and paths straight from the state.
//!
//! A session would do, but its start and end are commands in the volume's changelog, and its reads
//! recall the delegations of mounts. A page that refreshes must do neither.

mod usage;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, AttrFlag, FileKind, QuotaKind};
use meta_core::Corruption;
use meta_core::query::{self, Child, QueryError};
use tokio::sync::Semaphore;
use tonic::{Response, Status};

use super::admin::AdminService;
use super::checks::{Answer, internal};
use super::status;
use crate::auth::Grant;
use crate::store::State;

/// The limits of one call. The records bound its memory, and the time bounds it on a cold disk.
const RECORDS_MAX: usize = 1_000_000;
const TIME_MAX: Duration = Duration::from_secs(5);

/// Records that are read from one view of the state.
const PAGE: usize = 256;

/// The length of the lists of quotas and snapshots.
const LISTED_MAX: usize = 100;

/// The most inodes whose paths one call looks for.
const PATHS_MAX: usize = 256;

/// Longer paths are left out. It is `PATH_MAX` of Linux.
const PATH_BYTES_MAX: usize = 4096;

/// See `heliofs snapshot`.
const SNAPSHOTS: &[u8] = heliofs_proto::names::SNAPSHOTS.as_bytes();
const SNAPSHOT_SOURCE: &[u8] = b"trusted.heliofs.source";

/// However many people look, inspections take at most two cores from the node. Reads of quotas
/// have a turn of their own, so that walks of large trees cannot hide a full one.
static WALKS: Semaphore = Semaphore::const_new(1);
static QUOTA_READS: Semaphore = Semaphore::const_new(1);

impl AdminService {
    pub(super) async fn inspected(
        &self,
        ask: v1::InspectRequest,
        grant: &Grant,
    ) -> Answer<v1::InspectResponse> {
        if grant.directory().is_some() && (ask.quotas || ask.snapshots || !ask.paths_of.is_empty())
        {
            return Err(Status::invalid_argument(
                "a token that is limited to one directory can only ask for its usage",
            ));
        }
        if ask.paths_of.len() > PATHS_MAX {
            let why = format!("ask for at most {PATHS_MAX} paths at a time");
            return Err(Status::invalid_argument(why));
        }
        self.ctx.catch_up().await?;
        let volume = VolumeId(self.ctx.seen(&ask.volume, grant)?.id);
        let top = grant.directory().unwrap_or(Ino::ROOT);
        let walks = ask.usage_of.is_some() || ask.snapshots || !ask.paths_of.is_empty();
        let turns = if walks { &WALKS } else { &QUOTA_READS };
        let turn = turns.acquire().await.map_err(internal)?;
        let mut reader = Reader {
            state: self.ctx.state.clone(),
            volume,
            records_left: RECORDS_MAX,
            until: Instant::now() + TIME_MAX,
            partial: false,
        };
        let read = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            reader.answer(&ask, top)
        });
        match read.await.map_err(internal)? {
            Ok(answer) => Ok(Response::new(answer)),
            Err(QueryError::Refused(_)) => Err(Status::not_found("there is no such directory")),
            Err(QueryError::Corrupt(found)) => {
                Err(status::corrupt(&self.ctx.damage, "a volume", &found))
            }
        }
    }
}

/// Reads one volume until its budget is spent.
struct Reader {
    state: State,
    volume: VolumeId,
    records_left: usize,
    until: Instant,
    /// Something was left unread.
    partial: bool,
}

/// Turns a verdict into `None`: what was listed a moment ago may be gone.
fn found<T>(result: Result<T, QueryError>) -> Result<Option<T>, Corruption> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(QueryError::Refused(_)) => Ok(None),
        Err(QueryError::Corrupt(corruption)) => Err(corruption),
    }
}

impl Reader {
    fn answer(
        &mut self,
        ask: &v1::InspectRequest,
        top: Ino,
    ) -> Result<v1::InspectResponse, QueryError> {
        let mut answer = v1::InspectResponse::default();
        if ask.quotas {
            answer.quotas = self.quotas()?;
            answer.quota_count = answer.quotas.len() as u64;
            answer.quotas.truncate(LISTED_MAX);
        }
        if ask.snapshots {
            answer.snapshots = self.snapshots()?;
            answer.snapshot_count = answer.snapshots.len() as u64;
            answer.snapshots.truncate(LISTED_MAX);
        }
        answer.paths = self.paths(&ask.paths_of)?;
        if let Some(path) = &ask.usage_of {
            let directory = self.directory(top, path)?;
            answer.usage = Some(usage::measure(&directory, |ino, after| {
                self.children(ino, after)
            })?);
        }
        answer.partial = self.partial;
        Ok(answer)
    }

    fn is_spent(&mut self) -> bool {
        self.partial |= self.records_left == 0 || Instant::now() >= self.until;
        self.partial
    }

    /// A page of a directory. It is empty once the budget is spent, which ends every loop.
    fn children(&mut self, directory: Ino, after: u64) -> Result<Vec<Child>, Corruption> {
        if self.is_spent() {
            return Ok(Vec::new());
        }
        let (state, volume) = (&self.state, self.volume);
        let page = state.snapshot_view(|it| query::children(it, volume, directory, after, PAGE))?;
        self.records_left = self.records_left.saturating_sub(page.len());
        Ok(page)
    }

    fn attr(&self, ino: Ino) -> Result<Option<v1::Attr>, Corruption> {
        let volume = self.volume;
        found(
            self.state
                .snapshot_view(|it| query::get_attr(it, volume, ino)),
        )
    }

    fn directory(&self, top: Ino, path: &[u8]) -> Result<v1::Attr, QueryError> {
        let (state, volume) = (&self.state, self.volume);
        let walked = state.snapshot_view(|view| query::walk_below(view, volume, top, path))?;
        let names = path.split(|byte| *byte == b'/').filter(|it| !it.is_empty());
        let last = walked.attrs.get(names.count()).copied();
        last.filter(|attr| attr.kind() == FileKind::Directory)
            .ok_or(v1::FsError::NotFound.into())
    }

    fn quotas(&mut self) -> Result<Vec<v1::Quota>, Corruption> {
        let (mut limited, mut after) = (Vec::new(), (QuotaKind::Unspecified, 0));
        while !self.is_spent() {
            let (state, volume) = (&self.state, self.volume);
            let page = state.snapshot_view(|view| query::quotas(view, volume, after, PAGE))?;
            let Some(last) = page.last() else { break };
            after = (last.kind(), last.id);
            self.records_left = self.records_left.saturating_sub(page.len());
            let page = page.into_iter();
            limited.extend(page.filter(|it| it.bytes_max != 0 || it.inodes_max != 0));
        }
        let share = |used: u64, limit: u64| match limit {
            0 => 0.0,
            _ => used as f64 / limit as f64,
        };
        let fullness = |it: &v1::Quota| {
            share(it.used_bytes, it.bytes_max).max(share(it.used_inodes, it.inodes_max))
        };
        limited.sort_by(|a, b| fullness(b).total_cmp(&fullness(a)));
        Ok(limited)
    }

    fn snapshots(&mut self) -> Result<Vec<v1::SnapshotEntry>, Corruption> {
        let directory = found(self.directory(Ino::ROOT, SNAPSHOTS))?;
        let Some(directory) = directory.filter(|it| it.flags & AttrFlag::Snapshot as u32 != 0)
        else {
            return Ok(Vec::new());
        };
        let (mut all, mut after, volume) = (Vec::new(), 0, self.volume);
        loop {
            let page = self.children(Ino(directory.ino), after)?;
            let Some(last) = page.last() else { break };
            after = last.cookie;
            for Child { name, ino, .. } in page {
                let Some(attr) = self.attr(ino)? else {
                    continue;
                };
                let state = &self.state;
                let source =
                    state.snapshot_view(|it| query::get_xattr(it, volume, ino, SNAPSHOT_SOURCE));
                all.push(v1::SnapshotEntry {
                    name,
                    source: found(source)?,
                    created: attr.btime,
                });
            }
        }
        all.sort_by_key(|it| std::cmp::Reverse(it.created));
        Ok(all)
    }

    /// Reads each directory on the way once, however many of the inodes are below it.
    fn paths(&mut self, inos: &[u64]) -> Result<HashMap<u64, Bytes>, Corruption> {
        let (mut parents, mut wanted) = (HashMap::new(), BTreeMap::<u64, HashSet<u64>>::new());
        for mut at in inos.iter().copied() {
            while at != Ino::ROOT.0 && !parents.contains_key(&at) && !self.is_spent() {
                let Some(attr) = self.attr(Ino(at))?.filter(|it| it.nlink > 0) else {
                    break;
                };
                self.records_left -= 1;
                parents.insert(at, attr.parent);
                wanted.entry(attr.parent).or_default().insert(at);
                at = attr.parent;
            }
        }
        let mut names = HashMap::new();
        for (directory, mut children) in wanted {
            let mut after = 0;
            while !children.is_empty() {
                let page = self.children(Ino(directory), after)?;
                let Some(last) = page.last() else { break };
                after = last.cookie;
                let found = page.into_iter().filter(|it| children.remove(&it.ino.0));
                names.extend(found.map(|it| (it.ino.0, it.name)));
            }
        }
        let path_of = |mut at: u64| {
            let mut path = Vec::new();
            // The limit also ends a cycle, which renames during the search can make.
            while at != Ino::ROOT.0 && path.len() <= PATH_BYTES_MAX {
                path = [&b"/"[..], &names.get(&at)?[..], &path[..]].concat();
                at = *parents.get(&at)?;
            }
            (path.len() <= PATH_BYTES_MAX).then(|| Bytes::from(path))
        };
        Ok(inos
            .iter()
            .filter_map(|ino| Some((*ino, path_of(*ino)?)))
            .collect())
    }
}
