//! Keeps the [claims](crate::claims) in step with the sessions and their locks.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use heliofs_proto::ids::VolumeId;
use heliofs_proto::limits::KERNEL_SLACK;
use meta_core::claims::{self, Kind};
use meta_core::{Corruption, View};

use super::VolumeState;
use crate::claims::{FLUSHED, KEPT_FOR, NEEDS_RESET};
use crate::hub::SessionTimings;

/// A dead session's silence is recorded this often before it expires. A leader change loses what
/// has passed since the last time.
const SILENCE_STEPS: u32 = 10;

impl VolumeState {
    /// Whether the volume's records have claims that count here. A mirror's are the source's.
    pub(crate) fn has_claims(&self) -> bool {
        self.knows_claims && !self.mirror
    }

    /// Takes over what earlier leaders have recorded. Unless they were `of_this_cluster`, the last
    /// of their notes may be missing, so the grace period applies in full.
    pub(crate) fn inherit(
        &mut self,
        view: &impl View,
        volume: VolumeId,
        timings: &SessionTimings,
        of_this_cluster: bool,
    ) -> Result<(), Corruption> {
        let all = |kind| -> Result<Vec<claims::Claim>, Corruption> {
            let mut all: Vec<claims::Claim> = Vec::new();
            loop {
                let (after, max) = (all.last().copied(), meta_core::query::PAGE_MAX);
                let page = claims::list(view, volume, kind, None, after, max)?;
                if page.is_empty() {
                    return Ok(all);
                }
                all.extend(page);
            }
        };
        // No session ends before a lease of the last leader can have expired.
        let silence_max = timings.timeout.saturating_sub(2 * timings.lease);
        let position = crate::reads::position(view, volume)?.unwrap_or_default();
        // A demoted volume grants locks and hears sessions, but records neither.
        let (locks, mark) = (all(Kind::Lock)?, self.claims.take_back_mark);
        let marks = locks.iter().filter(|it| Some(it.ino) == mark);
        let marked: HashSet<u64> = marks.map(|it| it.session).collect();
        let is_current =
            |session: u64| of_this_cluster && (mark.is_none() || marked.contains(&session));
        let mut are_all_current = of_this_cluster;
        for record in all(Kind::Silence)? {
            let Some(known) = self.sessions.get_mut(record.session) else {
                continue;
            };
            let mut silence = Duration::from_millis(record.silent_ms);
            are_all_current &= is_current(record.session);
            // The source of an earlier epoch may have heard the session without our knowledge.
            let at = record.recorded_at;
            if at <= self.claims.silence_discarded || at.epoch != position.epoch {
                silence = silence.min(NEEDS_RESET);
            } else if is_current(record.session) {
                known.silent_before = silence.min(silence_max);
            }
            if record.epoch == u64::from(position.epoch.0) {
                self.claims.indexed(record.session, silence);
                if is_current(record.session) {
                    self.claims.trust(record.session);
                }
            } else {
                self.claims
                    .indexed(record.session, silence.max(NEEDS_RESET));
            }
        }
        for claim in locks {
            if !self.knows(claim.session) {
                continue;
            }
            let began = self.began();
            if claim.ino != FLUSHED {
                self.claims.inherit(claim.session, claim.ino, began);
            } else if of_this_cluster {
                // The promotion is probably about to be requested from this leader.
                self.claims.inherit_flush(claim.session, began + KEPT_FOR);
            } else {
                self.claims.inherit_flush(claim.session, began);
                self.claims.release_flush(claim.session, began);
            }
        }
        self.survey.current = claims::survey(view, volume)?;
        self.survey.is_outdated = self.survey.current.is_some() && !are_all_current;
        Ok(())
    }

    /// Queues the notes that time has made necessary.
    pub(crate) fn review_claims(&mut self, timings: &SessionTimings, now: Instant) {
        if !self.has_claims() {
            return;
        }
        for (ino, session) in self.locks.table.iter() {
            self.claims.claim(session, ino, now);
        }
        // A healthy client is heard several times in one lease.
        let lapse = 2 * timings.lease;
        let step = (timings.timeout / SILENCE_STEPS).max(lapse);
        let mut unindexed = Vec::new();
        for (&id, known) in self.sessions.iter().filter(|(_, it)| !it.ending) {
            let silence = known.silence(now);
            self.claims.silent(id, silence, step);
            if self.grace.is_awaited(id) {
                continue;
            }
            // Notes commit in order, so this follows the claims above and the reset of its silence.
            if let Some(mark) = self.claims.take_back_mark
                && !self.survey.is_outdated
            {
                self.claims.claim(id, mark, now);
            }
            if !self.flushes.stops_grants() {
                self.claims.release_flush(id, now);
            } else if self.flushes.has_flushed_since_stop(known) {
                self.claims.record_flush(id, now);
            }
            let kept_for = if silence < lapse {
                KEPT_FOR
            } else {
                Duration::ZERO
            };
            self.claims.release_unused(id, kept_for, now);
            if known.stream.is_some() && !self.claims.is_indexed(id) {
                unindexed.push((id, known.may_hold()));
            }
        }
        for (session, may_hold) in unindexed {
            if may_hold && self.claims.begin_indexing(session) {
                self.recalling().ask_for_all(session);
            } else if !self.grants.debts.requests.owes_delegation(session) {
                self.claims.finish_indexing(session);
            }
        }
    }

    /// Whether the index shows all that the session holds, and the session cannot acknowledge
    /// anything more before it has heard what it is sent now.
    pub(crate) fn has_lapsed(&self, session: u64, lease: Duration, now: Instant) -> bool {
        let known = self.sessions.get(session);
        self.claims.is_indexed(session)
            && known.is_some_and(|it| now >= it.heard + lease + KERNEL_SLACK)
    }
}
