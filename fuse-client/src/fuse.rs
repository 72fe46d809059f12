//! The thin adapter between the kernel and [`Fs`].
//!
//! An operation is a future that ends with the answer to the kernel. It is polled once on the event loop that received the
//! request: what the caches can answer is answered without another thread, and what needs the network has sent its question by
//! then; the rest goes on on the runtime. So an event loop never waits.

mod abandoned;
mod access_log;
mod arguments;
pub(crate) mod capabilities;
mod dispatch;
mod gate;
mod interrupts;
mod listing;
#[cfg(test)]
mod notification_tests;
mod probes;
mod reply;
mod scope;
mod signals;
pub(crate) mod unanswered;

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite,
    ReplyXattr, Request, RequestId, SecurityContext, SetAttr, StatxMask, Whence, WriteFlags,
    XattrFlags,
};
use heliofs_proto::v1::FileKind;
use heliofs_vfs::adapter::{PROBE_DIRECTORY, Query, Read, Recipient};
use heliofs_vfs::errno::{Errno, FsResult};
use heliofs_vfs::fs::Fs;
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::fs::data::{Allocation, Seek, WriteHow};
use heliofs_vfs::fs::lock::LockRange;
use heliofs_vfs::fs::namespace::{Looked, NewNode};
use heliofs_vfs::fs::xattr::SetXattrHow;
use heliofs_vfs::handoff::first_handle;
use heliofs_vfs::metrics::Op;

use access_log::{AccessLog, Answer, Asked, Changes, Name};
use arguments::{
    bits, bytes, caller, file_kind, lock_kind, locking, open_how, raw_lock_type, set_time,
};
use dispatch::Requests;
pub(crate) use gate::Gate;
use scope::{Kind, Scope};

/// Shortest entries of listings: fuse_direntplus or fuse_dirent with a name of up to 8 bytes.
const DIRENT_PLUS_BYTES: usize = 160;
const DIRENT_BYTES: usize = 32;

/// See the module.
pub(crate) struct Adapter {
    fs: Arc<Fs>,
    access_log: Arc<AccessLog>,
    requests: Arc<Requests>,
    pub(crate) unanswered: Arc<unanswered::Unanswered>,
    gate: Arc<Gate>,
    /// The connection allows shared mappings of direct handles. Before INIT, it may ask for that.
    pub(crate) can_map_direct: bool,
}

impl Adapter {
    /// Sets an fcntl lock on `range`, or a flock if there is none.
    fn set_lock(
        &self,
        request: &Request,
        (ino, handle): (INodeNo, FileHandle),
        (lock_owner, pid): (LockOwner, u32),
        (typ, sleep): (i32, bool),
        range: Option<(u64, u64)>,
        reply: ReplyEmpty,
    ) {
        let caller = caller(request);
        let (start, end) = range.unwrap_or((0, i64::MAX as u64));
        let arguments = format_args!("{ino},{typ},{start},{end},{sleep}");
        let mut asked = self.asked(request, Op::SetLock, arguments);
        let (file, owner) = ((ino, handle), (lock_owner, pid));
        asked.record = self
            .unanswered
            .lock(request, file, owner, (typ, sleep), range);
        let scope = Scope::of(locking(typ, sleep))
            .handle(handle)
            .locks(ino, lock_owner);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            let lock = LockRange {
                owner: lock_owner.0,
                kind: lock_kind(typ)?,
                start,
                end,
                flock: range.is_none(),
                pid,
            };
            fs.lock((handle.0, ino.0), lock, sleep, caller).await
        });
    }

    /// `generation` counts the processes that were started for this mount before.
    pub(crate) fn new(fs: Arc<Fs>, gate: Arc<Gate>, generation: u64) -> Self {
        Self {
            fs,
            access_log: Arc::new(AccessLog::new(first_handle(generation))),
            requests: Arc::default(),
            unanswered: Arc::default(),
            gate,
            can_map_direct: true,
        }
    }

    /// The volume's number for an inode that may be the mount's root.
    fn real(&self, ino: INodeNo) -> INodeNo {
        INodeNo(self.fs.coherence().translate(ino.0))
    }

    /// The kernel asks for an operation.
    fn asked(&self, request: &Request, op: Op, arguments: fmt::Arguments<'_>) -> Asked {
        let mut asked = self.access_log.begin(request, op, arguments);
        asked.record = self.unanswered.any(request);
        asked
    }

    /// Serves a request that is no operation of a program, but may wait like one.
    fn run_recorded(&self, request: &Request, work: impl Future<Output = ()> + Send + 'static) {
        let record = self.unanswered.any(request);
        self.run(async move {
            work.await;
            drop(record);
        });
    }

    /// What was answered without waiting.
    fn answered<T: Answer>(&self, mut asked: Asked, result: &FsResult<T>) {
        asked.met(result);
        asked.ended(self.fs.metrics(), result.is_err());
    }

    fn read_access_log(&self, request: &Request, handle: FileHandle, size: u32, reply: ReplyData) {
        let (fs, log, gate) = (self.fs.clone(), self.access_log.clone(), self.gate.clone());
        self.run_recorded(request, async move {
            let lines = tokio::select! {
                lines = log.read(handle.0, size as usize, gate.closed()) => lines,
                // The mount ends, and with it the file.
                () = fs.kernel_side().stopped() => Ok(Bytes::new()),
            };
            reply::data(reply)(&fs, lines);
        });
    }

    fn make(
        &self,
        op: Op,
        request: &Request,
        (parent, name): (INodeNo, &OsStr),
        node: NewNode,
        reply: ReplyEntry,
    ) {
        let parent = self.real(parent);
        let (caller, name) = (caller(request), bytes(name));
        let arguments = format_args!("{parent},{},0{:o}", Name(&name), node.mode);
        let asked = self.asked(request, op, arguments);
        let answer = reply::entry(reply, parent.0, name.clone(), Recipient::Changer);
        let scope = Scope::of(Kind::Change).name(parent, &name);
        self.answer_in(scope, asked, answer, move |fs| async move {
            let made = fs.make_node(parent.0, &name, node, caller);
            fs.kernel_side().by_path(&[parent.0], made).await
        });
    }

    fn remove(&self, op: Op, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = self.real(parent);
        let (caller, name) = (caller(request), bytes(name));
        let asked = self.asked(request, op, format_args!("{parent},{}", Name(&name)));
        let scope = Scope::of(Kind::Change).name(parent, &name);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            let removed = fs.unlink(parent.0, &name, op == Op::RmDir, caller);
            let removed = fs.kernel_side().removing((parent.0, &name), removed);
            fs.kernel_side().by_path(&[parent.0], removed).await?;
            fs.kernel_side().removed(parent.0, &name);
            Ok(())
        });
    }
}

impl Filesystem for Adapter {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        capabilities::negotiate(config);
        let flag = fuser::InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        self.can_map_direct = self.can_map_direct && config.add_capabilities(flag).is_ok();
        Ok(())
    }

    fn interrupt(&self, _request: &Request, id: RequestId) -> Result<(), fuser::Errno> {
        self.requests.interrupts.deliver(id.0);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if parent == probes::DIRECTORY {
            return self.look_up_for_probe(request, reply);
        }
        if name.as_bytes() == PROBE_DIRECTORY && self.probe_of(request).is_some() {
            return reply.entry(&probes::LIFETIME, &probes::directory(), reply::GENERATION);
        }
        let record = self.unanswered.lookup(request, parent, name.as_bytes());
        let parent = self.real(parent);
        let (name, thread) = (bytes(name), request.pid());
        let arguments = format_args!("{parent},{}", Name(&name));
        let mut asked = self.asked(request, Op::Lookup, arguments);
        asked.record = record;
        let answer = reply::looked(reply, parent.0, name.clone());
        let scope = Scope::of(Kind::Query).name(parent, &name);
        self.answer_in(scope, asked, answer, move |fs| async move {
            // Asked by the kernel for file handles that outlived its memory of the inode (FUSE_EXPORT_SUPPORT).
            let looked = match &name[..] {
                b"." => Looked::Found(fs.get_attr(parent.0).await?),
                b".." => Looked::Found(fs.get_attr(fs.parent_of(parent.0).await?).await?),
                _ => {
                    let lookup = fs.lookup_by(thread, parent.0, &name);
                    fs.kernel_side()
                        .looking_up((parent.0, &name), lookup)
                        .await?
                }
            };
            if let Looked::Found(entry) = &looked {
                fs.refresher().before_entry(&entry.attr).await;
            }
            Ok(looked)
        });
    }

    fn forget(&self, request: &Request, ino: INodeNo, lookups: u64) {
        let _record = self.unanswered.any(request);
        let ino = self.real(ino);
        self.fs.coherence().kernel_dropped(ino.0, lookups);
    }

    fn getattr(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        if ino == probes::DIRECTORY {
            return reply.attr(&probes::LIFETIME, &probes::directory());
        }
        let ino = self.real(ino);
        if ino.0 == access_log::INO {
            return reply.attr(&Duration::ZERO, &access_log::attr());
        }
        let query = handle.map_or(Query::Inode, |_| Query::Handle);
        let asked = self.asked(request, Op::GetAttr, format_args!("{ino}"));
        let answer = reply::attr(reply, Recipient::Unlocked);
        self.answer_in(Scope::about(ino), asked, answer, move |fs| async move {
            fs.losses().check_size(ino.0, handle.map(|it| it.0))?;
            // With a handle, the kernel only wants the size for a read or a seek.
            if handle.is_none() {
                fs.kernel_side().settle_atime(ino.0).await;
            }
            fs.refresher().get_attr(ino.0, query).await
        });
    }

    fn statx(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        // The kernel uses getattr from now on. fuser's default does the same, but logs a warning.
        reply.error(fuser::Errno::ENOSYS);
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        kill_suidgid: bool,
        reply: ReplyAttr,
    ) {
        let ino = self.real(ino);
        if ino.0 == access_log::INO {
            return reply.error(fuser::Errno::EPERM);
        }
        if let Some(probe) = self.probe_of(request) {
            return self.set_attr_for_probe(request, probe, reply);
        }
        let caller = caller(request);
        let change = AttrChange {
            mode: changes.mode.map(bits),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            atime: changes.atime.map(set_time),
            mtime: changes.mtime.map(set_time),
            kill_suidgid,
            keep_ctime: false,
        };
        let arguments = format_args!("{ino},{}", Changes(&change));
        let asked = self.asked(request, Op::SetAttr, arguments);
        let scope = Scope::of(Kind::Change).inode(ino);
        let scope = handle.into_iter().fold(scope, Scope::handle);
        self.answer_in(
            scope,
            asked,
            reply::attr(reply, Recipient::Changer),
            move |fs| async move {
                // As a write, ftruncate fails after a lost lock.
                if let Some((size, handle)) = changes.size.zip(handle) {
                    let is_cut = !fs.refresher().may_extend(ino.0, size + 1);
                    if fs.file(handle.0)?.is_cleanup(caller.pid, is_cut)? {
                        return fs.get_attr(ino.0).await;
                    }
                } else if changes.size.is_some() {
                    fs.kernel_side().check_truncation(ino.0, caller).await?;
                }
                fs.set_attr(ino.0, change, caller).await
            },
        );
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let asked = self.asked(request, Op::ReadLink, format_args!("{ino}"));
        let (scope, answer) = (Scope::about(ino), reply::data(reply));
        self.answer_in(scope, asked, answer, move |fs| async move {
            fs.read_link(ino.0).await
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        // The kernel sends no MKNOD for these.
        if matches!(kind, FileType::Directory | FileType::Symlink) {
            let _record = self.unanswered.any(request);
            return reply.error(fuser::Errno::EINVAL);
        }
        let node = NewNode {
            rdev,
            ..NewNode::new(file_kind(kind), bits(mode), bits(umask))
        };
        self.make(Op::MkNod, request, (parent, name), node, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let node = NewNode::new(FileKind::Directory, bits(mode), bits(umask));
        self.make(Op::MkDir, request, (parent, name), node, reply);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(Op::Unlink, request, parent, name, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(Op::RmDir, request, parent, name, reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let node = NewNode {
            target: bytes(target.as_os_str()),
            ..NewNode::new(FileKind::Symlink, 0o777, 0)
        };
        self.make(Op::SymLink, request, (parent, link_name), node, reply);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (parent, newparent) = (self.real(parent), self.real(newparent));
        let known = RenameFlags::RENAME_NOREPLACE | RenameFlags::RENAME_EXCHANGE;
        let (caller, name, newname) = (caller(request), bytes(name), bytes(newname));
        let arguments = format_args!(
            "{parent},{},{newparent},{},{}",
            Name(&name),
            Name(&newname),
            flags.bits()
        );
        let asked = self.asked(request, Op::Rename, arguments);
        let kind = if flags.contains(RenameFlags::RENAME_EXCHANGE) {
            Kind::Exchange
        } else {
            Kind::Change
        };
        let scope = Scope::of(kind)
            .name(parent, &name)
            .name(newparent, &newname);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            if !known.contains(flags) {
                return Err(Errno::INVAL);
            }
            let renamed = fs.rename(
                (parent.0, &name),
                (newparent.0, &newname),
                flags.contains(RenameFlags::RENAME_NOREPLACE),
                flags.contains(RenameFlags::RENAME_EXCHANGE),
                caller,
            );
            let directories = [parent.0, newparent.0];
            let renamed = fs.kernel_side().by_path(&directories, renamed);
            if flags.contains(RenameFlags::RENAME_EXCHANGE) {
                return renamed.await;
            }
            let replaced = (newparent.0, &newname[..]);
            fs.kernel_side().removing(replaced, renamed).await
        });
    }

    fn link(
        &self,
        request: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let newparent = self.real(newparent);
        let (caller, name) = (caller(request), bytes(newname));
        let arguments = format_args!("{ino},{newparent},{}", Name(&name));
        let asked = self.asked(request, Op::Link, arguments);
        let answer = reply::entry(reply, newparent.0, name.clone(), Recipient::Changer);
        let scope = Scope::of(Kind::Change).inode(ino).name(newparent, &name);
        self.answer_in(scope, asked, answer, move |fs| async move {
            fs.kernel_side().prepare_link(ino.0)?;
            let linked = fs.link(ino.0, newparent.0, &name, caller);
            fs.kernel_side().by_path(&[newparent.0], linked).await
        });
    }

    fn open(
        &self,
        request: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        kill_suidgid: bool,
        reply: ReplyOpen,
    ) {
        let (caller, how) = (caller(request), open_how(flags.0, kill_suidgid));
        if ino.0 == access_log::INO {
            return match self.access_log.open(how.write) {
                // It has no length, and nothing of it is to be kept.
                Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::FOPEN_DIRECT_IO),
                Err(error) => reply.error(reply::errno(error)),
            };
        }
        if self.probe_of(request).is_some() {
            return reply.opened(probes::HANDLE, FopenFlags::FOPEN_KEEP_CACHE);
        }
        let can_map_direct = self.can_map_direct;
        let asked = self.asked(request, Op::Open, format_args!("{ino},{:#x}", flags.0));
        let kind = if how.truncate {
            Kind::Change
        } else {
            Kind::Query
        };
        let scope = Scope::of(kind).inode(ino);
        self.answer_in(scope, asked, reply::opened(reply), move |fs| async move {
            fs.losses().check_open(ino.0, flags.0, caller.uid)?;
            let caching = fs
                .kernel_side()
                .open(ino.0, (how, flags.0), can_map_direct, caller)
                .await?;
            fs.losses().opened(caching.opened.handle, flags.0, caller);
            Ok(caching)
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        kill_suidgid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let parent = self.real(parent);
        let (caller, name) = (caller(request), bytes(name));
        let how = open_how(flags, kill_suidgid);
        let exclusive = flags & libc::O_EXCL != 0;
        let modes = (bits(mode), bits(umask));
        let mode = libc::S_IFREG | modes.0;
        let arguments = format_args!("{parent},{},0{mode:o}", Name(&name));
        let asked = self.asked(request, Op::Create, arguments);
        let answer = reply::created(reply, parent.0, name.clone());
        let scope = Scope::of(Kind::Change).name(parent, &name);
        self.answer_in(scope, asked, answer, move |fs| async move {
            let read = flags & libc::O_ACCMODE != libc::O_WRONLY;
            let created = fs
                .kernel_side()
                .create(parent.0, &name, modes, exclusive, (how, read), caller)
                .await?;
            fs.losses().opened(created.1.handle, flags, caller);
            Ok(fs.refresher().created(created, flags).await)
        });
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _kill_suidgid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let parent = self.real(parent);
        let (caller, modes) = (caller(request), (bits(mode), bits(umask)));
        let exclusive = flags & libc::O_EXCL != 0;
        let mode = libc::S_IFREG | modes.0;
        let asked = self.asked(request, Op::Create, format_args!("{parent},,0{mode:o}"));
        self.answer(asked, reply::unnamed(reply), move |fs| async move {
            let created = fs
                .kernel_side()
                .create_unnamed(parent.0, modes, exclusive, caller);
            let created = fs.kernel_side().by_path(&[parent.0], created).await?;
            fs.losses().opened(created.1.handle, flags, caller);
            Ok(fs.refresher().created(created, flags).await)
        });
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        if ino.0 == access_log::INO {
            return self.read_access_log(request, handle, size, reply);
        }
        let asked = self.asked(request, Op::Read, format_args!("{ino},{size},{offset}"));
        // Only direct I/O has a lock owner.
        let kind = lock_owner.map_or(Kind::PageRead, |_| Kind::Query);
        let scope = Scope::of(kind).inode(ino);
        let read = Read {
            offset,
            length: u64::from(size),
            fills_pages: kind == Kind::PageRead,
        };
        self.answer_in(scope, asked, reply::pieces(reply), move |fs| async move {
            fs.kernel_side().read(&*fs.file(handle.0)?, read).await
        });
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let arguments = format_args!("{ino},{},{offset}", data.len());
        let mut asked = self.asked(request, Op::Write, arguments);
        let is_mapped = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let kernel = self.fs.kernel_side();
        // The crashed process may have appended this data already.
        let is_in_doubt = asked.origin.is_resent() && flags.0 & libc::O_APPEND != 0;
        let file = self.fs.file(handle.0).and_then(|file| match is_in_doubt {
            true => Err(kernel.reject_repeated_append(&file)),
            false => Ok(file),
        });
        let file = match file {
            Ok(file) => file,
            Err(error) => {
                if is_mapped {
                    self.fs.losses().page_rejected(ino.0);
                }
                self.answered(asked, &Err::<(), _>(error));
                return reply.error(reply::errno(error));
            }
        };
        // What the kernel writes back from mapped pages has its place already.
        let append = flags.0 & libc::O_APPEND != 0
            && !is_mapped
            && (self.fs.refresher()).may_be_append(&file.inode, offset, request.pid());
        let syncs_all = !is_mapped && self.fs.coherence().syncs_writes();
        let is_synchronous = syncs_all || flags.0 & libc::O_DSYNC != 0;
        if is_synchronous {
            file.note_synchronous_write();
        }
        let how = WriteHow {
            offset,
            append,
            kill_suidgid: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            uid: request.uid().filter(|_| !is_mapped),
        };
        if let Some(uid) = how.uid {
            file.note_writer(request.pid(), uid);
        }
        let (end, is_direct) = (offset + data.len() as u64, lock_owner.is_some());
        if !is_mapped {
            self.fs.refresher().extending(ino.0, handle.0, end);
        }
        // The kernel keeps the pages of other handles right after O_DIRECT, but not after this.
        let passes_pages = is_direct && flags.0 & libc::O_DIRECT == 0;
        // The kernel follows a synchronous write with FSYNC only if it went through the page cache.
        let syncs = syncs_all || is_synchronous && is_direct;
        let written = if self.requests.abandoned.is_empty() && !passes_pages && !syncs {
            // A full buffer starts an upload.
            let _entered = self.fs.runtime().enter();
            self.fs.try_write(&file, how, data)
        } else {
            None
        };
        let is_cached = !is_mapped && !is_direct;
        // The kernel truncates only after a write that goes beyond its size.
        let direct = ((is_direct || flags.0 & libc::O_DIRECT != 0) && !is_mapped)
            .then(|| (file.clone(), self.fs.refresher().may_extend(ino.0, end)));
        let mapped = is_mapped.then(|| file.clone());
        let answer = move |fs: &Fs, written: FsResult<u32>| {
            if let (Some(file), Err(error)) = (mapped, written) {
                fs.losses().page_failed(&file, error);
            }
            if let Some((file, may_extend)) = direct {
                file.note_direct_write(written.is_err() && may_extend);
            }
            if written.is_ok() && is_cached {
                fs.refresher().extended(ino.0, end);
            }
            reply::written(reply)(fs, written);
        };
        if let Some(written) = written {
            if !is_cached || self.fs.refresher().confirm_pages(ino.0, &(offset..end)) {
                answer(&self.fs, written);
                return self.answered(asked, &written);
            }
            let fs = self.fs.clone();
            return self.run(async move {
                fs.refresher().repair_pages(ino.0, offset..end).await;
                asked.met(&written);
                answer(&fs, written);
                asked.ended(fs.metrics(), written.is_err());
            });
        }
        let (caller, data) = (caller(request), Bytes::copy_from_slice(data));
        let scope = Scope::of(Kind::Write).inode(ino).handle(handle);
        self.answer_in(scope, asked, answer, move |fs| async move {
            // A dirty page would be written back over the new data.
            if passes_pages && !append {
                fs.refresher().drop_pages(ino.0, offset).await?;
            }
            let written = fs.write(&file, how, data, caller).await?;
            if is_cached {
                fs.refresher().repair_pages(ino.0, offset..end).await;
            }
            if passes_pages {
                fs.refresher().wrote_past_pages(ino.0, offset).await;
            }
            if syncs {
                fs.kernel_side().sync_write(&file).await?;
            }
            Ok(written)
        });
    }

    fn flush(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        if ino.0 == access_log::INO || handle == probes::HANDLE {
            return reply.ok();
        }
        let mut asked = self.asked(request, Op::Flush, format_args!("{ino}"));
        asked.record = self.unanswered.flush(request, ino, handle, lock_owner);
        let scope = Scope::of(Kind::Close).handle(handle).locks(ino, lock_owner);
        let thread = request.pid();
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            // A handle that fails may still have locks.
            let closed = async { fs.kernel_side().close(&*fs.file(handle.0)?, thread).await }.await;
            // After the data: who gets the lock next must see it.
            fs.unlock_process((handle.0, ino.0), lock_owner.0).await?;
            fs.kernel_side().after_close(ino.0).await;
            closed
        });
    }

    fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        if ino.0 == access_log::INO {
            return reply::empty(reply)(&self.fs, self.access_log.release(handle.0));
        }
        if handle == probes::HANDLE {
            return reply.ok();
        }
        let mut asked = self.asked(request, Op::Release, format_args!("{ino}"));
        asked.record = self.unanswered.release(request, ino, handle);
        let scope = Scope::of(Kind::Release).handle(handle);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            fs.release(handle.0).await
        });
    }

    fn fsync(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let asked = self.asked(request, Op::Fsync, format_args!("{ino}"));
        let kind = match self.fs.file(handle.0) {
            Ok(file) if file.syncs_writes.load(Ordering::Relaxed) => Kind::SyncOfWrite,
            _ => Kind::Sync,
        };
        let scope = Scope::of(kind).inode(ino).handle(handle);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            fs.kernel_side().fsync(&*fs.file(handle.0)?).await
        });
    }

    fn opendir(&self, request: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let ino = self.real(ino);
        let asked = self.asked(request, Op::OpenDir, format_args!("{ino}"));
        let handle = FileHandle(self.fs.open_dir(ino.0));
        reply.opened(handle, FopenFlags::empty());
        self.answered(asked, &Ok(()));
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let ino = self.real(ino);
        let entries_max = reply.remaining_capacity() / DIRENT_BYTES + 1;
        let asked = self.asked(request, Op::ReadDir, format_args!("{ino},{offset}"));
        let scope = Scope::of(Kind::Query).inode(ino);
        self.answer_in(
            scope,
            asked,
            listing::names(reply, ino.0),
            move |fs| async move {
                listing::page(&fs, ino.0, handle.0, offset, entries_max, false).await
            },
        );
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let ino = self.real(ino);
        let entries_max = reply.remaining_capacity() / DIRENT_PLUS_BYTES + 1;
        let asked = self.asked(request, Op::ReadDir, format_args!("{ino},{offset}"));
        let scope = Scope::of(Kind::Query).inode(ino);
        self.answer_in(
            scope,
            asked,
            listing::entries(reply, ino.0),
            move |fs| async move {
                listing::page(&fs, ino.0, handle.0, offset, entries_max, true).await
            },
        );
    }

    fn releasedir(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.fs.kernel_side().reopen_dir(handle.0, ino.0);
        let asked = self.asked(request, Op::ReleaseDir, format_args!("{ino}"));
        let done = self.fs.release_dir(handle.0);
        reply::empty(reply)(&self.fs, done);
        self.answered(asked, &done);
    }

    fn fsyncdir(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.real(ino);
        let asked = self.asked(request, Op::FsyncDir, format_args!("{ino}"));
        let scope = Scope::of(Kind::Sync).inode(ino);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            fs.sync_dir(ino.0).await
        });
    }

    fn syncfs(&self, request: &Request, ino: INodeNo, reply: ReplyEmpty) {
        let asked = self.asked(request, Op::FsyncDir, format_args!("{ino}"));
        let scope = Scope::of(Kind::Sync);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            fs.sync_fs().await
        });
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        if self.gate.is_waker(request.pid()) {
            reply.error(fuser::Errno::EAGAIN);
            return self.gate.pass();
        }
        let ino = self.real(ino);
        let asked = self.asked(request, Op::StatFs, format_args!("{ino}"));
        self.answer(asked, reply::statfs(reply), move |fs| async move {
            fs.stat_fs(ino.0).await
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let (ino, flags) = (self.real(ino), flags.bits());
        let (caller, name, value) = (caller(request), bytes(name), Bytes::copy_from_slice(value));
        let arguments = format_args!("{ino},{},{},{flags}", Name(&name), value.len());
        let asked = self.asked(request, Op::SetXattr, arguments);
        let scope = Scope::of(Kind::Change).inode(ino);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            if flags & !(libc::XATTR_CREATE | libc::XATTR_REPLACE) != 0 {
                return Err(Errno::INVAL);
            }
            let how = SetXattrHow {
                create_only: flags & libc::XATTR_CREATE != 0,
                replace_only: flags & libc::XATTR_REPLACE != 0,
                kill_setgid: fs.acl_kills_setgid(ino.0, &name, caller).await?,
            };
            fs.set_xattr(ino.0, &name, value, how, caller).await
        });
    }

    fn getxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let ino = self.real(ino);
        // The kernel would remove a file's capabilities before a probe's `chown`.
        let is_hidden = name == "security.capability" && self.probe_of(request).is_some();
        if ino.0 == access_log::INO || ino == probes::DIRECTORY || is_hidden {
            return reply.error(fuser::Errno::ENODATA);
        }
        let name = bytes(name);
        let arguments = format_args!("{ino},{},{size}", Name(&name));
        let asked = self.asked(request, Op::GetXattr, arguments);
        let (scope, answer) = (Scope::about(ino), reply::xattr(reply, size));
        self.answer_in(scope, asked, answer, move |fs| async move {
            fs.get_xattr(ino.0, &name).await
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ino = self.real(ino);
        if ino.0 == access_log::INO {
            return reply::xattr(reply, size)(&self.fs, Ok(Bytes::new()));
        }
        let caller = caller(request);
        let asked = self.asked(request, Op::ListXattr, format_args!("{ino},{size}"));
        let (scope, answer) = (Scope::about(ino), reply::xattr(reply, size));
        self.answer_in(scope, asked, answer, move |fs| async move {
            fs.list_xattr_as(ino.0, caller).await
        });
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let ino = self.real(ino);
        let (caller, name) = (caller(request), bytes(name));
        let arguments = format_args!("{ino},{}", Name(&name));
        let asked = self.asked(request, Op::RemoveXattr, arguments);
        let scope = Scope::of(Kind::Change).inode(ino);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            fs.remove_xattr(ino.0, &name, caller).await
        });
    }

    fn getlk(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        reply: ReplyLock,
    ) {
        let typ = raw_lock_type(lock_type);
        let arguments = format_args!("{ino},{typ},{start},{end}");
        let asked = self.asked(request, Op::GetLock, arguments);
        self.answer(asked, reply::conflict(reply), move |fs| async move {
            let lock = LockRange {
                owner: lock_owner.0,
                kind: lock_kind(typ)?,
                start,
                end,
                flock: false,
                pid: 0,
            };
            fs.test_lock(ino.0, lock).await
        });
    }

    fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.set_lock(
            request,
            (ino, handle),
            (lock_owner, pid),
            (raw_lock_type(lock_type), sleep),
            Some((start, end)),
            reply,
        );
    }

    fn flock(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        lock_owner: LockOwner,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.set_lock(
            request,
            (ino, handle),
            (lock_owner, pid),
            (raw_lock_type(lock_type), sleep),
            None,
            reply,
        );
    }

    fn ioctl(
        &self,
        request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        _command: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        let _record = self.unanswered.any(request);
        reply.error(fuser::Errno::ENOTTY);
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let (caller, mode) = (caller(request), mode.bits());
        let arguments = format_args!("{ino},{mode},{offset},{length}");
        let asked = self.asked(request, Op::Fallocate, arguments);
        let scope = Scope::of(Kind::Change).inode(ino).handle(handle);
        self.answer_in(scope, asked, reply::empty(reply), move |fs| async move {
            let file = fs.file(handle.0)?;
            let how = Allocation::from_mode(mode)?;
            fs.fallocate(&file, (offset, length), how, caller).await?;
            if !how.keep_size {
                fs.refresher().extended(ino.0, offset + length);
            }
            // That setuid and setgid are cleared, perhaps.
            fs.coherence().kernel_knows(ino.0).await;
            Ok(())
        });
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let (seek, whence) = match whence {
            Whence::Data => (Seek::Data, libc::SEEK_DATA),
            Whence::Hole => (Seek::Hole, libc::SEEK_HOLE),
        };
        let asked = self.asked(request, Op::Lseek, format_args!("{ino},{offset},{whence}"));
        let scope = Scope::of(Kind::Query).inode(ino).handle(handle);
        self.answer_in(scope, asked, reply::offset(reply), move |fs| async move {
            let to = fs.seek(&*fs.file(handle.0)?, offset, seek).await?;
            i64::try_from(to).map_err(|_| Errno::FBIG)
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        ino_in: INodeNo,
        handle_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        handle_out: FileHandle,
        offset_out: u64,
        length: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let caller = caller(request);
        let arguments = format_args!("{ino_in},{offset_in},{ino_out},{offset_out},{length}");
        let asked = self.asked(request, Op::CopyFileRange, arguments);
        let scope = Scope::of(Kind::Change)
            .inode(ino_in)
            .inode(ino_out)
            .handle(handle_in)
            .handle(handle_out);
        self.answer_in(scope, asked, reply::copied(reply), move |fs| async move {
            let (source, target) = (fs.file(handle_in.0)?, fs.file(handle_out.0)?);
            let copied = fs
                .copy_range((&source, offset_in), (&target, offset_out), length, caller)
                .await?;
            if copied > 0 {
                fs.refresher()
                    .extended(ino_out.0, offset_out + u64::from(copied));
            }
            // As after fallocate.
            fs.coherence().kernel_knows(ino_out.0).await;
            Ok(copied)
        });
    }
}
