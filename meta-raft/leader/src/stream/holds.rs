//! Holds and reads: what an open or a listing is granted, and which holds of other sessions an answer has to wait for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{ALL_DIRECTORIES, Ino, Position, SessionId};
use heliofs_proto::v1::{self, AttrFlag, FileKind, Grant, command::Op, request::Body, response};
use meta_core::limits::HOLDS_PER_COMMAND_MAX;
use meta_core::query::{self, deferring};
use meta_core::{Corruption, View};

use super::SessionStream;
use super::round::Read;
use crate::delegations::recalls::{Returned, at_once, queries};
use crate::hub::VolumeSessions;
use crate::outbox::Outgoing;
use crate::reads::Answer;
use crate::{Failed, ProposeError};

/// Longest that new settings wait for directories: less than a command waits for its answer.
const SETTINGS_WAIT: Duration = Duration::from_secs(3);

/// A mount stops deferring this long before the fence lease ends, so that its queue can still commit.
const FENCE_MARGIN: Duration = Duration::from_millis(400);

/// What a session waits for. As long as this lives nobody else is granted it.
pub(super) struct Wanted {
    volume: Arc<VolumeSessions>,
    session: u64,
    inos: Vec<u64>,
    /// The first attribute query whose report is recent enough for this waiter.
    first_query: Option<u64>,
    /// What earlier attempts waited for stays reserved.
    _earlier: Option<Arc<Self>>,
}

impl Wanted {
    pub(super) fn new(volume: &Arc<VolumeSessions>, session: u64) -> Self {
        Self {
            volume: Arc::clone(volume),
            session,
            inos: Vec::new(),
            first_query: None,
            _earlier: None,
        }
    }

    /// For the next attempt of one of the reads that shared `earlier`.
    pub(super) fn continuing(earlier: &Arc<Self>) -> Self {
        let mut wanted = Self::new(&earlier.volume, earlier.session);
        wanted.first_query = earlier.first_query;
        wanted._earlier = Some(Arc::clone(earlier));
        wanted
    }

    /// Shows the holder's report of a file in `answer`, or asks for one and returns the wait.
    fn query_attr(&mut self, hold: Grant, at: Position, answer: &mut Answer) -> Option<Returned> {
        self.add(hold.ino);
        let mut soft = self.volume.soft();
        let queries = &soft.delegations.recalls.queries;
        let since = *self.first_query.get_or_insert(queries.next_number());
        let report = match queries.report_since(hold, since) {
            // A report leaves out what was committed before it, so the view must not be older.
            Some((_, arrived)) if at < arrived => return Some(at_once()),
            Some((report, _)) => report,
            None => return soft.recalling().query_attr(hold, at),
        };
        match &mut answer.response.body {
            Some(response::Body::Attr(attr)) if attr.ino == hold.ino => {
                queries::overlay(attr, &report);
            }
            Some(response::Body::Keys(page)) => {
                for key in &mut page.keys {
                    if let Some(attr) = key.attr.as_mut().filter(|attr| attr.ino == hold.ino) {
                        queries::overlay(attr, &report);
                        // It is the checksum of the old content.
                        key.etag.clear();
                    }
                }
            }
            Some(response::Body::Found(found)) => {
                if let Some(attr) = found.attrs.last_mut().filter(|attr| attr.ino == hold.ino) {
                    queries::overlay(attr, &report);
                    found.etag.clear();
                }
            }
            _ => {}
        }
        None
    }

    /// `ino`: as in a recall.
    pub(super) fn add(&mut self, ino: u64) {
        self.volume
            .soft()
            .delegations
            .recalls
            .want(self.session, ino);
        self.inos.push(ino);
    }

    /// Recalls all directories of other sessions, and waits for those that matter below `top`.
    pub(super) async fn recall_directories(&mut self, top: u64) -> Result<(), Corruption> {
        self.add(ALL_DIRECTORIES);
        let waits =
            self.volume
                .soft()
                .recalling()
                .recall_from(self.session, ALL_DIRECTORIES, |_| true);
        self.volume.directories_returned(waits, top).await
    }

    /// Recalls holds that the records name as of `at`. Returns what to wait for.
    pub(super) fn recall(&mut self, holds: &[Grant], at: Position) -> Vec<Returned> {
        let recall = |hold: &Grant| {
            self.add(hold.ino);
            self.volume.soft().recall(*hold, at)
        };
        holds.iter().filter_map(recall).collect()
    }
}

impl Drop for Wanted {
    fn drop(&mut self) {
        for ino in &self.inos {
            self.volume
                .soft()
                .delegations
                .recalls
                .unwant(self.session, *ino);
        }
    }
}

impl VolumeSessions {
    /// Recalls all directories; none is granted while the result lives. For new settings, and for readers of the trash.
    pub async fn take_directories(self: &Arc<Self>) -> impl Send + use<> {
        let mut wanted = Wanted::new(self, SessionId::SYSTEM.0);
        // A silent mount defers nothing, and hears the recall when it is back.
        let returned = wanted.recall_directories(Ino::ROOT.0);
        let outcome = tokio::time::timeout(SETTINGS_WAIT, returned).await;
        if !matches!(outcome, Ok(Ok(()))) {
            tracing::warn!(
                ?outcome,
                "continuing before all mounts have sent their deferred operations"
            );
        }
        wanted
    }
}

impl SessionStream {
    /// Whether the volume's fence store, if any, lets this client hold directories. Only a client
    /// that heeds terms stops deferring when the fence lease ends.
    pub(super) fn fence_admits(&self, accepts_terms: bool) -> Result<bool, Corruption> {
        let (leader, volume) = (&self.leader, self.volume.id);
        let has_terms = |view: &&dyn View| deferring::has_terms(view, volume);
        Ok(leader.node.fence_left(volume).is_none()
            || accepts_terms && leader.records().snapshot_view(has_terms)?)
    }

    /// Responds to a ping, and caps the time for which the client may defer by the fence lease.
    pub(super) fn pong(&self, ping: u64) {
        let left = self.leader.node.fence_left(self.volume.id);
        self.outbox
            .cap_deferral(left.map(|left| left.saturating_sub(FENCE_MARGIN)));
        self.outbox.send(Outgoing::Pong(ping));
    }

    /// Logs the holds that reads ask for and may have, before they are answered. Returns whether a command was committed.
    pub(super) async fn grant(&self, reads: &mut [Read]) -> Result<bool, Failed> {
        let (leader, volume) = (&self.leader, &self.volume);
        let session = self.session;
        let (mut asking, mut directories) = (Vec::new(), Vec::new());
        let mut accepts_terms = true;
        for read in reads {
            read.grant = 0;
            if let Body::ReadDir(ask) = &mut read.body
                && std::mem::take(&mut ask.recalls_directories)
                && self.confined.is_none()
            {
                drop(volume.take_directories().await);
            }
            let ino = match &mut read.body {
                Body::Open(open)
                    if open.write && volume.soft().may_hold_file(session, open.ino) =>
                {
                    open.ino
                }
                Body::ReadDir(ask) if ask.hold && ask.after == 0 => {
                    let may_defer = |view: &&dyn View| match ask.accepts_terms {
                        true => deferring::may_defer_on_terms(view, volume.id, Ino(ask.ino)),
                        false => query::may_defer(view, volume.id, Ino(ask.ino)),
                    };
                    let may_hold = Ino(ask.ino) != Ino::ROOT
                        && self.fence_admits(ask.accepts_terms)?
                        && volume.soft().may_hold_in_burst(
                            session,
                            ask.ino,
                            ask.busy_ms.map(|ms| Duration::from_millis(ms.into())),
                            Instant::now(),
                        );
                    if !(may_hold && leader.records().snapshot_view(may_defer)?) {
                        // Nobody wants the page.
                        (ask.hold, ask.entries_max) = (false, 1);
                        continue;
                    }
                    accepts_terms &= ask.accepts_terms;
                    directories.push(ask.ino);
                    ask.ino
                }
                _ => continue,
            };
            asking.push((ino, &mut read.grant));
        }
        asking.truncate(HOLDS_PER_COMMAND_MAX);
        if asking.is_empty() {
            return Ok(false);
        }
        let inos = asking.iter().map(|(ino, _)| *ino).collect();
        let hold = Op::Hold(v1::Hold {
            session,
            inos,
            accepts_terms,
            ..v1::Hold::default()
        });
        let hold = leader.node.propose(volume.id, hold);
        let reply = match futures::join!(leader.log_yields(volume, true), hold).1 {
            Err(ProposeError::Fenced(_)) => return Ok(false),
            reply => reply?,
        };
        for (ino, grant) in asking {
            if reply.holds.contains(&ino) {
                *grant = reply.position.unwrap_or_default().seq;
            }
        }
        for ino in directories
            .into_iter()
            .filter(|it| reply.holds.contains(it))
        {
            volume
                .soft()
                .delegations
                .directory_granted(session, ino, Instant::now());
        }
        Ok(true)
    }
}

/// One session's look at the records, as of `at`.
pub(super) struct Look<'a, V> {
    pub view: &'a V,
    pub at: Position,
    pub wanted: &'a mut Wanted,
    /// Another session may hold something.
    pub is_shared: bool,
}

impl<V: View> Look<'_, V> {
    /// Recalls other sessions' holds of what an answer tells of; unless there are none, it is to be read again when they are returned.
    pub(super) fn recall(
        &mut self,
        read: &Read,
        answer: &mut Answer,
    ) -> Result<Vec<Returned>, Corruption> {
        let mut recalled = Vec::new();
        if self.is_shared {
            let (inos, mut held) = (depends_on(&read.body, answer), Vec::new());
            for (ino, _) in inos.iter().filter(|(_, may_be_held)| *may_be_held) {
                let is_others = |hold: &Grant| hold.session != self.wanted.session;
                let holds = self.holds(*ino)?.into_iter().flatten();
                held.extend(holds.take_while(is_others));
            }
            if read.wishes.speculative {
                let mut soft = self.wanted.volume.soft();
                held.retain(|hold| !soft.recalling().has_ended(*hold, self.at));
                if !held.is_empty() || inos.iter().any(|(ino, _)| soft.has_earlier_lease(*ino)) {
                    answer.response.set_error(v1::FsError::Busy);
                    answer.response.body = None;
                    answer.told.clear();
                    return Ok(recalled);
                }
            }
            for hold in held {
                if read.wishes.accepts_unflushed && self.is_file(hold.ino)? {
                    recalled.extend(self.wanted.query_attr(hold, self.at, answer));
                } else {
                    recalled.extend(self.wanted.recall(&[hold], self.at));
                }
            }
            let inos = || inos.iter().map(|(ino, _)| *ino).collect();
            let mut soft = self.wanted.volume.soft();
            recalled.extend(soft.wait_for_earlier(self.wanted.session, inos));
        }
        answer.response.write_lease = read.grant;
        if let (Body::ReadDir(ask), Some(response::Body::DirPage(page))) =
            (&read.body, &mut answer.response.body)
            && recalled.is_empty()
        {
            if ask.hold && ask.after != 0 {
                let own = self.holds(ask.ino)?[0].filter(|it| it.session == self.wanted.session);
                answer.response.write_lease = own.map_or(0, |it| it.number);
            }
            let holds = answer.response.write_lease != 0;
            if holds && ask.accepts_terms {
                page.terms = deferring::terms(self.view, self.wanted.volume.id, Ino(ask.ino))?;
            }
            self.sift(ask.ino, page, holds)?;
        }
        Ok(recalled)
    }

    fn is_file(&self, ino: u64) -> Result<bool, Corruption> {
        match query::get_attr(self.view, self.wanted.volume.id, Ino(ino)) {
            Ok(attr) => Ok(attr.kind() == FileKind::File),
            Err(query::QueryError::Refused(_)) => Ok(false),
            Err(query::QueryError::Corrupt(corruption)) => Err(corruption),
        }
    }

    fn holds(&self, ino: u64) -> Result<[Option<Grant>; 2], Corruption> {
        query::holds(self.view, self.wanted.volume.id, Ino(ino))
    }

    /// Leaves out the attributes of what others hold: who wants them asks for them one by one. If the session `holds` the directory, says
    /// of which entries it may answer changes.
    fn sift(&self, directory: u64, page: &mut v1::DirPage, holds: bool) -> Result<(), Corruption> {
        let (volume, session) = (&self.wanted.volume, self.wanted.session);
        for entry in &mut page.entries {
            let Some(attr) = entry.attr else { continue };
            // Until the end of a hold is logged, it would reject a new holder's deferred operations.
            let is_others = |hold: Grant| {
                hold.session != session
                    && (holds || !volume.soft().recalling().has_ended(hold, self.at))
            };
            if self.is_shared
                && (attr.held && self.holds(attr.ino)?[0].is_some_and(is_others)
                    || volume.soft().has_earlier_lease(attr.ino))
            {
                entry.attr = None;
            } else if holds && attr.flags & AttrFlag::Snapshot as u32 == 0 {
                let is_covered = attr.nlink == 1 && attr.parent == directory;
                entry.held = attr.kind() == FileKind::Directory
                    || is_covered
                        && volume
                            .soft()
                            .granting()
                            .may_cover(session, attr.ino, Instant::now());
            }
        }
        Ok(())
    }
}

/// The inodes that an answer depends on, and whether the records may name a hold of them.
pub(super) fn depends_on(asked: &Body, answer: &Answer) -> Vec<(u64, bool)> {
    let first = match asked {
        Body::Open(v1::Open { ino, .. })
        | Body::GetAttr(v1::GetAttr { ino })
        | Body::GetExtents(v1::GetExtents { ino, .. })
        | Body::GetXattr(v1::GetXattr { ino, .. })
        | Body::ListXattr(v1::ListXattr { ino })
        | Body::Lookup(v1::Lookup { parent: ino, .. })
        | Body::ReadDir(v1::ReadDir { ino, .. })
        | Body::Find(v1::Find { directory: ino, .. })
        | Body::ListKeys(v1::ListKeys { directory: ino, .. }) => Some(Ino(*ino)),
        _ => None,
    };
    // What is found by a name is covered by nothing but the directory of that name.
    let by_name = match (asked, &answer.response.body) {
        (Body::Lookup(_), Some(response::Body::Attr(attr))) => std::slice::from_ref(attr),
        (_, Some(response::Body::Walk(walk))) => &walk.attrs,
        (_, Some(response::Body::Found(found))) => &found.attrs,
        _ => &[],
    };
    let by_number = first.iter().chain(&answer.looked_at);
    let by_number = by_number.map(|ino| (ino.0, *ino != Ino::ROOT));
    by_number
        .chain(by_name.iter().map(|attr| (attr.ino, attr.held)))
        .collect()
}
