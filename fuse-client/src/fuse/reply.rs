//! Answers to the kernel: attributes in its form, and lifetimes checked under the gate.

use std::io::IoSlice;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fuser::{FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo};
use heliofs_proto::limits::NAME_BYTES_MAX;
use heliofs_proto::v1::{self, FileKind, LockKind};
use heliofs_vfs::adapter::{Caching, Lifetimes, Recipient};
use heliofs_vfs::errno::{Errno, FsResult};
use heliofs_vfs::fs::namespace::Looked;
use heliofs_vfs::fs::{Entry, Fs};

use super::access_log;

/// The generation of everything but directories, because inode numbers are never reused.
pub(super) const GENERATION: Generation = Generation(0);

/// A removed directory can return with its number, and is then a new inode for the kernel.
pub(super) fn generation(fs: &Fs, attr: &v1::Attr) -> Generation {
    Generation(fs.coherence().kernel_generation(attr).into())
}

/// The `st_blksize` of regular files. C and Python size their buffers by it, and every write of a
/// buffer is a FUSE request.
const FILE_BLOCK_BYTES: u32 = 64 << 10;

/// The `st_blksize` of all other inodes.
const BLOCK_BYTES: u32 = 4096;

/// Block size of statfs, bytes.
const STATFS_BLOCK: u64 = 4096;

/// What statfs shows as the size of a volume without limit: 1 PiB, as JuiceFS does; and as its inodes.
const UNLIMITED_BYTES: u64 = 1 << 50;
const UNLIMITED_INODES: u64 = 1 << 32;

/// Gives the result of an operation to the kernel. The functions below make one of each of fuser's replies.
pub(super) trait Reply<T>: FnOnce(&Fs, FsResult<T>) + Send + 'static {}

impl<T, F: FnOnce(&Fs, FsResult<T>) + Send + 'static> Reply<T> for F {}

pub(super) fn errno(error: Errno) -> fuser::Errno {
    fuser::Errno::from_i32(error.number())
}

fn system_time(nanos: i64) -> SystemTime {
    let magnitude = Duration::from_nanos(nanos.unsigned_abs());
    if nanos >= 0 {
        UNIX_EPOCH + magnitude
    } else {
        UNIX_EPOCH - magnitude
    }
}

pub(super) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File | FileKind::Unspecified => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

pub(super) fn file_attr(attr: &v1::Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.ino),
        size: attr.size,
        blocks: attr.allocated.div_ceil(512),
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: file_type(attr.kind()),
        // 12 bits, see Attr.mode.
        perm: (attr.mode & 0o7777) as u16,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: match attr.kind() {
            FileKind::File => FILE_BLOCK_BYTES,
            _ => BLOCK_BYTES,
        },
        flags: 0,
    }
}

fn open_flags(caching: &Caching) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, caching.opened.keep_pages);
    flags.set(FopenFlags::FOPEN_DIRECT_IO, caching.is_direct);
    flags
}

/// Answers with attributes, and with how long the kernel may keep them.
pub(super) fn with_lifetime(
    fs: &Fs,
    entry: &Entry,
    name: Option<(u64, &[u8])>,
    recipient: Recipient,
    answer: impl FnOnce(Lifetimes, &FileAttr),
) {
    let coherence = fs.coherence();
    let mut attr = FileAttr {
        ino: INodeNo(coherence.translate(entry.attr.ino)),
        ..file_attr(&entry.attr)
    };
    if name.is_none() && coherence.shows_as_removed(&entry.attr) {
        attr.nlink = 0;
    }
    let _gate = coherence.gate();
    if name.is_some() {
        coherence.kernel_given(entry.attr.ino);
    }
    let lifetime = fs.kernel_side().lifetimes(entry, name);
    fs.refresher().screen(&entry.attr, recipient);
    answer(lifetime, &attr);
}

pub(super) fn entry(
    reply: fuser::ReplyEntry,
    parent: u64,
    name: Bytes,
    to: Recipient,
) -> impl Reply<Entry> {
    move |fs, entry| match entry {
        Ok(entry) => with_lifetime(fs, &entry, Some((parent, &name)), to, |lifetime, attr| {
            let generation = generation(fs, &entry.attr);
            reply.entry_with_ttls(&lifetime.attr, &lifetime.name, attr, generation);
        }),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn looked(reply: fuser::ReplyEntry, parent: u64, name: Bytes) -> impl Reply<Looked> {
    move |fs, looked| match looked {
        Ok(Looked::Found(found)) => entry(reply, parent, name, Recipient::Unlocked)(fs, Ok(found)),
        Ok(Looked::Absent) if parent == fs.coherence().root() && name == access_log::NAME => {
            reply.entry(&Duration::ZERO, &access_log::attr(), GENERATION);
        }
        Ok(Looked::Absent) => match fs.kernel_side().missing_lifetime(parent, &name) {
            Duration::ZERO => reply.error(fuser::Errno::ENOENT),
            // Inode 0 is a negative entry.
            lifetime => reply.entry(&lifetime, &file_attr(&v1::Attr::default()), GENERATION),
        },
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn attr(reply: fuser::ReplyAttr, to: Recipient) -> impl Reply<Entry> {
    move |fs, entry| match entry {
        Ok(entry) => with_lifetime(fs, &entry, None, to, |lifetime, attr| {
            reply.attr(&lifetime.attr, attr)
        }),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn created(
    reply: fuser::ReplyCreate,
    parent: u64,
    name: Bytes,
) -> impl Reply<(Entry, Caching)> {
    move |fs, created| match created {
        Ok((entry, caching)) => with_lifetime(
            fs,
            &entry,
            Some((parent, &name)),
            Recipient::Changer,
            |lifetime, attr| {
                let handle = FileHandle(caching.opened.handle);
                reply.created(
                    &lifetime.name,
                    attr,
                    GENERATION,
                    handle,
                    open_flags(&caching),
                );
            },
        ),
        Err(error) => reply.error(errno(error)),
    }
}

/// The answer to an open with O_TMPFILE.
pub(super) fn unnamed(reply: fuser::ReplyCreate) -> impl Reply<(Entry, Caching)> {
    move |fs, created| match created {
        Ok((entry, caching)) => {
            with_lifetime(fs, &entry, None, Recipient::Changer, |lifetime, attr| {
                fs.coherence().kernel_given(entry.attr.ino);
                let handle = FileHandle(caching.opened.handle);
                reply.created(
                    &lifetime.attr,
                    attr,
                    GENERATION,
                    handle,
                    open_flags(&caching),
                );
            })
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn opened(reply: fuser::ReplyOpen) -> impl Reply<Caching> {
    move |_, opened| match opened {
        Ok(caching) => reply.opened(FileHandle(caching.opened.handle), open_flags(&caching)),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn empty(reply: fuser::ReplyEmpty) -> impl Reply<()> {
    move |_, done| match done {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn data(reply: fuser::ReplyData) -> impl Reply<Bytes> {
    move |_, data| match data {
        Ok(data) => reply.data(&data),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn pieces(reply: fuser::ReplyData) -> impl Reply<Vec<Bytes>> {
    move |_, pieces: FsResult<Vec<Bytes>>| match pieces {
        Ok(pieces) => {
            let slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
            reply.data_vectored(&slices);
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn written(reply: fuser::ReplyWrite) -> impl Reply<u32> {
    move |_, written| match written {
        Ok(length) => reply.written(length),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn copied(reply: fuser::ReplyCopyFileRange) -> impl Reply<u32> {
    move |_, copied: FsResult<u32>| match copied {
        Ok(length) => reply.copied(length.into()),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn offset(reply: fuser::ReplyLseek) -> impl Reply<i64> {
    move |_, offset: FsResult<i64>| match offset {
        Ok(offset) => reply.offset(offset.cast_unsigned()),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn xattr(reply: fuser::ReplyXattr, size: u32) -> impl Reply<Bytes> {
    move |_, value| match value {
        Ok(value) if size == 0 => match u32::try_from(value.len()) {
            Ok(length) => reply.size(length),
            Err(_) => reply.error(fuser::Errno::E2BIG),
        },
        Ok(value) if value.len() > size as usize => reply.error(fuser::Errno::ERANGE),
        Ok(value) => reply.data(&value),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn conflict(reply: fuser::ReplyLock) -> impl Reply<Option<v1::Lock>> {
    move |_, conflict| match conflict {
        Ok(None) => reply.locked(0, 0, fuser::LockType::Unlock, 0),
        Ok(Some(lock)) => {
            let kind = match lock.kind() {
                LockKind::Unlock => fuser::LockType::Unlock,
                LockKind::Read => fuser::LockType::Read,
                LockKind::Write => fuser::LockType::Write,
            };
            reply.locked(lock.start, lock.end.min(i64::MAX as u64), kind, lock.pid);
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn statfs(reply: fuser::ReplyStatfs) -> impl Reply<v1::StatFsReply> {
    move |_, usage| match usage {
        Ok(usage) => {
            let or = |limit: u64, unlimited: u64| if limit == 0 { unlimited } else { limit };
            let bytes = or(usage.capacity_bytes_max, UNLIMITED_BYTES);
            let used = usage.used_bytes.div_ceil(STATFS_BLOCK);
            let blocks = (bytes / STATFS_BLOCK).max(used);
            let files = or(usage.inodes_max, UNLIMITED_INODES).max(usage.used_inodes);
            let (free, free_files) = (blocks - used, files - usage.used_inodes);
            let (block, name) = (STATFS_BLOCK as u32, NAME_BYTES_MAX as u32);
            reply.statfs(blocks, free, free, files, free_files, block, name, block);
        }
        Err(error) => reply.error(errno(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_keep_their_nanoseconds() {
        let time = system_time(-1_200_000_000);
        assert_eq!(
            UNIX_EPOCH.duration_since(time).unwrap(),
            Duration::from_millis(1200)
        );
        assert_eq!(system_time(5), UNIX_EPOCH + Duration::from_nanos(5));
        system_time(i64::MIN);
    }

    #[test]
    fn blocks_are_rounded_up() {
        let attr = v1::Attr {
            allocated: 513,
            kind: FileKind::File as i32,
            mode: 0o4755,
            ..Default::default()
        };
        assert_eq!(file_attr(&attr).blocks, 2);
        assert_eq!(file_attr(&attr).blksize, 64 << 10);
        assert_eq!(file_attr(&attr).perm, 0o4755);
    }
}
