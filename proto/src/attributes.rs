//! What a client's buffered attributes do to a file, as both it and the state machine compute it.

use crate::v1::{Attr, BufferedAttributes, BufferedValue};

impl BufferedAttributes {
    /// What a file with `attr` has afterwards. A value that another client has changed meanwhile
    /// stays, as if that change had come later. This also makes a repeated commit harmless.
    #[doc(hidden)]
    pub fn over(&self, attr: &Attr) -> Attr {
        let time = |buffered: Option<BufferedValue>, current: i64| {
            let valid = buffered.filter(|it| it.former == current);
            valid.map_or(current, |it| it.value)
        };
        let number = |buffered, current: u32| {
            u32::try_from(time(buffered, current.into())).unwrap_or(current)
        };
        Attr {
            mode: number(self.mode, attr.mode),
            uid: number(self.uid, attr.uid),
            gid: number(self.gid, attr.gid),
            atime: time(self.atime, attr.atime),
            mtime: time(self.mtime, attr.mtime),
            ctime: attr.ctime.max(self.ctime),
            ..*attr
        }
    }
}
