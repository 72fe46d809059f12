//! Operations that only the Python package needs.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use heliofs_proto::v1::Attr;
use heliofs_vfs::fs::attr::{AttrChange, SetTime};
use heliofs_vfs::fs::xattr::SetXattrHow;
use heliofs_vfs::{Errno, FsResult};

use crate::driver::{Context, Effect};
use crate::file::whole;
use crate::resolve::Follow;
use crate::{Result, Volume};

const ACLS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];

/// The same client, but it applies `umask` to what it creates.
pub fn with_umask(volume: &Volume, umask: u32) -> Volume {
    Volume {
        umask: Some(umask & 0o777),
        ..volume.clone()
    }
}

/// Whether the client has heard from its cluster lately.
pub fn is_in_contact(volume: &Volume) -> bool {
    volume.driver.context.fs.session().is_in_contact()
}

/// Like [`Volume::copy`], but it replaces `to` as [`Volume::replace`] does.
pub async fn replace_with_copy(volume: &Volume, from: PathBuf, to: PathBuf) -> Result<u64> {
    let doing = format!("copy {} to {}", from.display(), to.display());
    let copy = move |cx, id| whole::replace_with_copy(cx, from, to, id);
    volume.write_whole(doing, copy).await
}

/// What a file or a directory keeps when it is moved by copying.
#[derive(Clone)]
pub struct Attributes {
    attr: Attr,
    xattrs: Vec<(Vec<u8>, Bytes)>,
}

impl Attributes {
    pub async fn read(volume: &Volume, path: &Path) -> Result<Self> {
        let read = |cx: Context, path| async move {
            let attr = cx.stat(&path, Follow::Yes).await?;
            let mut xattrs = Vec::new();
            let names = cx.fs.list_xattr_as(attr.ino, cx.caller).await?;
            for name in names.split(|it| *it == 0).filter(|it| !it.is_empty()) {
                xattrs.push((name.to_vec(), cx.fs.get_xattr(attr.ino, name).await?));
            }
            Ok(Self { attr, xattrs })
        };
        volume.run("stat", path, Effect::Reads, read).await
    }

    pub async fn write(self, volume: &Volume, path: &Path) -> Result<()> {
        let write = move |cx: Context, path: Bytes| self.clone().write_once(cx, path);
        let verb = "set the attributes of";
        volume.run(verb, path, Effect::Changes, write).await
    }

    async fn write_once(self, cx: Context, path: Bytes) -> FsResult<()> {
        let (Self { attr, xattrs }, fs) = (self, &cx.fs);
        let ino = cx.stat(&path, Follow::Yes).await?.ino;
        // An ACL that the copy has inherited could admit more users than the original did.
        for acl in ACLS {
            match fs.remove_xattr(ino, acl, cx.caller).await {
                Ok(()) | Err(Errno::NODATA) => {}
                Err(errno) => return Err(errno),
            }
        }
        // A change of the owner clears setuid and capabilities, so it comes before them.
        let owner = AttrChange {
            uid: Some(attr.uid),
            gid: Some(attr.gid),
            ..AttrChange::default()
        };
        fs.set_attr(ino, owner, cx.caller).await?;
        for (name, value) in xattrs {
            let how = SetXattrHow::default();
            fs.set_xattr(ino, &name, value, how, cx.caller).await?;
        }
        let rest = AttrChange {
            mode: Some(attr.mode),
            atime: Some(SetTime::At(attr.atime)),
            mtime: Some(SetTime::At(attr.mtime)),
            ..AttrChange::default()
        };
        fs.set_attr(ino, rest, cx.caller).await.map(drop)
    }
}
