//! Listings as the kernel takes them: `.` and `..`, then as many entries as its buffer holds.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use fuser::{FileAttr, FileType, INodeNo, ReplyDirectory, ReplyDirectoryPlus};
use heliofs_proto::v1::{self, FileKind};
use heliofs_vfs::adapter::Recipient;
use heliofs_vfs::errno::FsResult;
use heliofs_vfs::fs::Fs;
use heliofs_vfs::fs::dir::Listed;

use super::reply::{GENERATION, Reply, errno, file_attr, file_type, generation};

/// A part of a listing.
pub(super) struct DirPage {
    offset: u64,
    parent: u64,
    pub(super) entries: Vec<Listed>,
}

impl DirPage {
    /// `.` and `..`, as far as they come after the offset: number, cookie, name.
    fn dots(&self, ino: u64) -> impl Iterator<Item = (u64, u64, &'static str)> {
        let offset = self.offset;
        [(ino, 1, "."), (self.parent, 2, "..")]
            .into_iter()
            .filter(move |(_, cookie, _)| *cookie > offset)
    }
}

pub(super) async fn page(
    fs: &Fs,
    ino: u64,
    handle: u64,
    offset: u64,
    entries_max: usize,
    plus: bool,
) -> FsResult<DirPage> {
    fs.kernel_side().reopen_dir(handle, ino);
    let parent = match offset {
        0 | 1 => fs.parent_of(ino).await?,
        _ => 0,
    };
    let entries = fs.read_dir(handle, offset, entries_max, plus).await?;
    Ok(DirPage {
        offset,
        parent,
        entries,
    })
}

/// The entry `.` or `..` of a listing, of which the kernel takes number and kind only.
fn dot_attr(ino: u64) -> FileAttr {
    file_attr(&v1::Attr {
        ino,
        kind: FileKind::Directory as i32,
        ..v1::Attr::default()
    })
}

/// The answer to readdir.
pub(super) fn names(mut reply: ReplyDirectory, directory: u64) -> impl Reply<DirPage> {
    move |fs, page| match page {
        Ok(page) => {
            for (ino, cookie, name) in page.dots(directory) {
                let ino = fs.coherence().translate(ino);
                if reply.add(INodeNo(ino), cookie, FileType::Directory, name) {
                    return reply.ok();
                }
            }
            for listed in &page.entries {
                let (kind, name) = (file_type(listed.kind), OsStr::from_bytes(&listed.name));
                if reply.add(INodeNo(listed.ino), listed.cookie, kind, name) {
                    break;
                }
            }
            reply.ok();
        }
        Err(error) => reply.error(errno(error)),
    }
}

/// The answer to readdirplus.
pub(super) fn entries(mut reply: ReplyDirectoryPlus, directory: u64) -> impl Reply<DirPage> {
    move |fs, page| match page {
        Ok(page) => {
            let coherence = fs.coherence();
            let _gate = coherence.gate();
            for (ino, cookie, name) in page.dots(directory) {
                let ino = coherence.translate(ino);
                let (lifetime, attr) = (Duration::ZERO, dot_attr(ino));
                if reply.add(cookie, name, &lifetime, &attr, GENERATION) {
                    return reply.ok();
                }
            }
            for listed in &page.entries {
                let Some(entry) = &listed.entry else {
                    // The server gave no attributes although they were asked for: without them there is no entry to
                    // give, and what follows would not be found again.
                    break;
                };
                let mut lifetime = fs.kernel_lifetime(entry, Some((directory, &listed.name)));
                if !fs.refresher().screen(&entry.attr, Recipient::Unlocked) {
                    // The lookup refreshes the owner and the link count.
                    lifetime = Duration::ZERO;
                }
                let name = OsStr::from_bytes(&listed.name);
                let attr = file_attr(&entry.attr);
                let generation = generation(fs, &entry.attr);
                if reply.add(listed.cookie, name, &lifetime, &attr, generation) {
                    break;
                }
                coherence.kernel_given(listed.ino);
            }
            reply.ok();
        }
        Err(error) => reply.error(errno(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dots_come_first_and_once() {
        let dots = |offset| {
            let page = DirPage {
                offset,
                parent: 7,
                entries: Vec::new(),
            };
            page.dots(9).collect::<Vec<_>>()
        };
        assert_eq!(dots(0), [(9, 1, "."), (7, 2, "..")]);
        assert_eq!(dots(1), [(7, 2, "..")]);
        assert_eq!(dots(2), []);
    }
}
