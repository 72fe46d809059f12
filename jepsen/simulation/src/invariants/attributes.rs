//! A file has the mode, owner and times that were set last, whether or not they were buffered.

use heliofs_proto::v1;
use heliofs_vfs::fs::attr::{AttrChange, SetTime};

/// Some time in 2001, in nanoseconds. A time in the future would not be buffered.
const LONG_AGO: i64 = 1_000_000_000_000_000_000;

/// A change of one attribute of a file with mode 0644. Some of them take access away, and so need a
/// commit of their own.
pub(crate) fn any_change() -> AttrChange {
    let (mut change, number) = (AttrChange::default(), rand::random_range(1..1_000));
    let time = Some(SetTime::At(LONG_AGO + i64::from(number)));
    match rand::random_range(0..8) {
        0 | 1 => change.mode = Some([0o644, 0o664, 0o755, 0o600][rand::random_range(0..4)]),
        2 | 3 => change.uid = Some(number),
        4 => change.gid = Some(number),
        5 => change.atime = time,
        _ => change.mtime = time,
    }
    change
}

/// The attributes that calls have set. Nothing is known of the others.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Expected(AttrChange);

impl Expected {
    pub(crate) fn set(&mut self, change: AttrChange) {
        self.0 = AttrChange {
            mode: change.mode.or(self.0.mode),
            uid: change.uid.or(self.0.uid),
            gid: change.gid.or(self.0.gid),
            atime: change.atime.or(self.0.atime),
            mtime: change.mtime.or(self.0.mtime),
            ..self.0
        };
    }

    /// A write or a truncation replaces the modification time.
    pub(crate) fn written(&mut self) {
        self.0.mtime = None;
    }

    pub(crate) fn admits(self, found: &v1::Attr) -> bool {
        let is_time = |time: Option<SetTime>, found| time.is_none_or(|it| it == SetTime::At(found));
        self.0.mode.is_none_or(|it| it == found.mode & 0o7777)
            && self.0.uid.is_none_or(|it| it == found.uid)
            && self.0.gid.is_none_or(|it| it == found.gid)
            && is_time(self.0.atime, found.atime)
            && is_time(self.0.mtime, found.mtime)
    }

    pub(crate) fn check(self, reader: &str, found: &v1::Attr) {
        if !self.admits(found) {
            let how = format!("{reader} finds {found:?} after {:?}", self.0);
            super::broken("attributes", how);
        }
    }
}
