//! Who has which files open or locked, for operators.

use std::collections::BTreeSet;
use std::time::Instant;

use heliofs_proto::v1;

use super::VolumeState;

/// Files and locks in one answer, so that it is made in a moment and fits into a message. One inode may exceed it by its own locks.
const LISTED_MAX: usize = 10_000;

impl VolumeState {
    /// One page of what is open and locked.
    pub fn holders(
        &self,
        volume: u32,
        ask: &v1::ListOpensRequest,
        now: Instant,
    ) -> v1::ListOpensResponse {
        let wanted = |(ino, _): &(u64, u64)| match ask.ino {
            0 => *ino > ask.after,
            only => *ino == only,
        };
        // The least inodes only: a volume may have millions open, and nobody is served meanwhile.
        let mut page: BTreeSet<(u64, u64)> = BTreeSet::new();
        let mut more = false;
        for held in self
            .opens
            .iter()
            .chain(self.locks.table.iter())
            .filter(wanted)
        {
            if page.len() < LISTED_MAX {
                page.insert(held);
            } else if page.last().is_some_and(|last| held > *last) {
                more = true;
            } else if page.insert(held) {
                more = true;
                page.pop_last();
            }
        }
        if more && let Some((cut, _)) = page.last().copied() {
            // What else there is of the last inode may have been left out. If there is no other, the page has to do.
            if page.first().is_some_and(|(first, _)| *first < cut) {
                page.retain(|(ino, _)| *ino < cut);
            }
        }
        let mut answer = v1::ListOpensResponse {
            more,
            ..Default::default()
        };
        let mut listed = 0;
        let mut last = 0;
        for (ino, session) in page {
            if listed >= LISTED_MAX && ino != last {
                answer.more = true;
                break;
            }
            let locks = self.locks.table.of(session, ino);
            listed += 1 + locks.len();
            last = ino;
            answer.files.push(v1::OpenFile {
                ino,
                session,
                open: self.opens.has(session, ino),
                locks,
            });
        }
        let named: BTreeSet<u64> = answer.files.iter().map(|file| file.session).collect();
        answer.sessions = self.status(volume, now);
        answer
            .sessions
            .retain(|status| named.contains(&status.session));
        answer
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::LockKind;

    use super::*;
    use crate::locks::tests::{INO, flock, ticket, waiting};
    use crate::volume_state::tests::soft;

    #[test]
    fn holders_and_those_who_wait_are_told_apart() {
        let now = Instant::now();
        let mut soft = soft(&[1, 2], now);
        soft.opens.open(1, INO).unwrap();
        soft.opens.open(2, 9).unwrap();
        for session in [1, 2] {
            let lock = waiting(flock(session, LockKind::Write));
            let _ = soft.locks.table.request(ticket(session, 5), &lock);
        }
        let ask = v1::ListOpensRequest {
            ino: INO,
            ..Default::default()
        };
        let held = soft.holders(3, &ask, now);
        let shown = held.files.iter();
        let shown: Vec<_> = shown
            .map(|file| (file.session, file.open, file.locks[0].wait))
            .collect();
        assert_eq!(shown, [(1, true, false), (2, false, true)]);
        assert_eq!(held.sessions.len(), 2);
        assert!(!held.more);
    }

    #[test]
    fn pages_lack_nothing_and_repeat_nothing() {
        let now = Instant::now();
        let mut soft = soft(&[1, 2], now);
        let count = 2 * LISTED_MAX as u64 + 5;
        for ino in 1..=count {
            soft.opens.open(1, ino).unwrap();
            if ino % 3 == 0 {
                soft.opens.open(2, ino).unwrap();
            }
        }
        let mut ask = v1::ListOpensRequest::default();
        let mut seen = Vec::new();
        loop {
            let page = soft.holders(3, &ask, now);
            seen.extend(page.files.iter().map(|file| (file.ino, file.session)));
            if !page.more {
                break;
            }
            ask.after = page.files.last().unwrap().ino;
        }
        let mut all: Vec<_> = soft.opens.iter().collect();
        all.sort_unstable();
        assert_eq!(seen, all);
    }
}
