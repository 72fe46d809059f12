//! The mode, owner and times of a new file, which are buffered until its first commit.
//!
//! `tar`, `rsync` and `cp -a` set them between `open` and `close`. They are uncommitted state like
//! the data, so whatever flushes the file also commits them.

use heliofs_proto::v1::{self, AttrFlag};

use super::Unflushed;
use crate::types::{AttrChange, SetTime};

const SETUID_AND_SETGID: u32 = 0o6000;
const GROUP_AND_OTHERS: u32 = 0o077;

/// Whether `change` may wait for the commit of a file that has `attr`.
///
/// Other hosts go by the former permissions until then, so it must take no access away. What
/// depends on the order of changes does not wait either: privileges, ACLs and future times.
pub(crate) fn may_wait(change: &AttrChange, attr: &v1::Attr, now: i64) -> bool {
    let mode = change.mode.unwrap_or(attr.mode);
    let is_plain = (attr.mode | mode) & SETUID_AND_SETGID == 0
        && attr.flags & (AttrFlag::Acl as u32 | AttrFlag::Capability as u32) == 0;
    let shared = attr.mode & GROUP_AND_OTHERS;
    let keeps_access = shared & !mode == 0
        && (shared == 0 || change.gid.is_none_or(|gid| gid == attr.gid))
        && (attr.uid == 0 || change.uid.is_none_or(|uid| uid == attr.uid));
    let is_future = matches!(change.mtime, Some(SetTime::At(at)) if at > now);
    is_plain && keeps_access && !is_future && change.size.is_none() && !change.keep_ctime
}

impl Unflushed {
    /// This mount has just created the file.
    pub(crate) fn created(&mut self) {
        self.is_new = true;
    }

    /// Whether attributes may be buffered. No commit is in flight while that is so, and thus every
    /// commit carries all of them.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new && self.health.trouble().is_none()
    }

    /// From now on, each change of attributes waits for its own commit.
    pub(crate) fn stop_buffering_attributes(&mut self) {
        self.is_new = false;
    }

    pub(crate) fn attributes(&self) -> Option<v1::BufferedAttributes> {
        self.attributes
    }

    /// Buffers a change that [`may_wait`], to a file that has the `committed` attributes.
    pub(crate) fn set_attributes(
        &mut self,
        change: &AttrChange,
        committed: &v1::Attr,
        user: u32,
        now: i64,
    ) {
        let resolve = |time| match time {
            SetTime::Now => now,
            SetTime::At(at) => at,
        };
        let time = |value: Option<i64>, former| {
            Some(v1::BufferedValue {
                former,
                value: value?,
            })
        };
        let number = |value: Option<u32>, former: u32| time(value.map(i64::from), former.into());
        let (earlier, mtime) = (
            self.attributes.unwrap_or_default(),
            change.mtime.map(resolve),
        );
        self.attributes = Some(v1::BufferedAttributes {
            mode: number(change.mode.map(|it| it & 0o7777), committed.mode).or(earlier.mode),
            uid: number(change.uid, committed.uid).or(earlier.uid),
            gid: number(change.gid, committed.gid).or(earlier.gid),
            atime: time(change.atime.map(resolve), committed.atime).or(earlier.atime),
            mtime: time(mtime, committed.mtime).or(earlier.mtime),
            ctime: now.max(committed.ctime.saturating_add(1)),
            user,
        });
        if self.pieces.is_empty() {
            self.updater = Some(user);
        }
        if let Some(mtime) = mtime {
            self.set_mtime(mtime);
        }
    }

    /// They were committed without the data.
    pub(crate) fn attributes_committed(&mut self) {
        self.attributes = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::unflushed::Write;

    const NOW: i64 = 1000;

    fn file(mode: u32, uid: u32) -> v1::Attr {
        v1::Attr {
            mode,
            uid,
            gid: 50,
            ..v1::Attr::default()
        }
    }

    fn change(mode: Option<u32>, uid: Option<u32>, gid: Option<u32>) -> AttrChange {
        AttrChange {
            mode,
            uid,
            gid,
            ..AttrChange::default()
        }
    }

    fn touch(at: i64) -> AttrChange {
        AttrChange {
            mtime: Some(SetTime::At(at)),
            ..AttrChange::default()
        }
    }

    #[test]
    fn a_change_that_takes_access_away_does_not_wait() {
        for (attr, change, waits) in [
            (file(0o600, 7), change(Some(0o644), None, None), true),
            (file(0o644, 7), change(Some(0o444), None, None), true),
            (file(0o644, 7), change(Some(0o640), None, None), false),
            (file(0o600, 7), change(None, None, Some(51)), true),
            (file(0o640, 7), change(None, None, Some(51)), false),
            (file(0o604, 7), change(None, None, Some(51)), false),
            (file(0o644, 7), change(None, Some(7), Some(50)), true),
            (file(0o644, 0), change(None, Some(8), None), true),
            (file(0o600, 7), change(None, Some(8), None), false),
        ] {
            assert_eq!(may_wait(&change, &attr, NOW), waits, "{change:?} {attr:?}");
        }
    }

    #[test]
    fn privileges_acls_and_future_times_do_not_wait() {
        let plain = file(0o700, 0);
        assert!(may_wait(&touch(NOW), &plain, NOW));
        assert!(!may_wait(&touch(NOW + 1), &plain, NOW));
        assert!(!may_wait(&change(Some(0o4700), None, None), &plain, NOW));
        assert!(!may_wait(&touch(NOW), &file(0o2700, 0), NOW));
        for flag in [AttrFlag::Acl, AttrFlag::Capability] {
            let flags = flag as u32;
            assert!(!may_wait(&touch(NOW), &v1::Attr { flags, ..plain }, NOW));
        }
    }

    #[test]
    fn a_write_replaces_a_buffered_modification_time_and_keeps_the_mode() {
        let (mut data, attr) = (Unflushed::default(), file(0o600, 0));
        data.set_attributes(&change(Some(0o644), None, None), &attr, 0, NOW);
        data.set_attributes(&touch(5), &attr, 0, NOW);
        assert!(!data.is_empty());
        let shown = |data: &Unflushed| {
            data.attributes()
                .map(|it| it.over(&attr))
                .map(|it| (it.mode, it.mtime))
        };
        assert_eq!(shown(&data), Some((0o644, 5)));
        let write = Write {
            bytes: b"x",
            mtime: NOW,
            ..Write::default()
        };
        data.write(write, 100);
        assert_eq!(shown(&data), Some((0o644, attr.mtime)));
        assert_eq!(data.mtime(), Some(NOW));
    }
}
