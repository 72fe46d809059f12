//! A FUSE server that does almost nothing, which shows what the kernel and the workload cost.
//!
//! It responds to every open and release, as a shared file system must, and lets the kernel cache
//! everything else. It never invalidates those caches, so a mount sees another mount's change only
//! if it has not looked before. The kernel stops sending the requests that are not implemented
//! here, such as flush and fsync, and treats them as successful.

mod tree;

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use fuser::{
    Config, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, MountOption, OpenFlags, Owner, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request,
    SecurityContext, WriteFlags,
};
use parking_lot::RwLock;

use self::tree::{Node, Tree};

/// Longer than any run.
const TTL: Duration = Duration::from_secs(24 * 3600);

/// The largest request that the kernel sends by default.
const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// Read-ahead requests in flight, as for a heliofs mount.
const BACKGROUND_MAX: u16 = 128;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Keep written data in memory. By default, writes are discarded and reads return filler.
    #[arg(long)]
    keep_data: bool,
    /// Read the filler from this file, at the offset of each request, and compute its checksum, as
    /// a disk cache does that verifies its data.
    #[arg(long, conflicts_with = "keep_data")]
    verify: Option<PathBuf>,
    /// Delay each write by this many milliseconds, as the file behind a slow loop device.
    #[arg(long, default_value_t = 0)]
    write_ms: u64,
}

/// Mounts one shared tree at each path on standard input, until the input ends.
pub(crate) fn serve(options: &Options) -> anyhow::Result<()> {
    let open =
        |path: &PathBuf| File::open(path).with_context(|| format!("opening {}", path.display()));
    let null = Null {
        cache: options.verify.as_ref().map(open).transpose()?.map(Arc::new),
        tree: Arc::new(RwLock::new(Tree::new())),
        write_time: Duration::from_millis(options.write_ms),
        filler: (!options.keep_data).then(|| vec![0x5a; REQUEST_BYTES_MAX as usize].into()),
    };
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("null".to_owned()), MountOption::NoAtime];
    config.n_threads = Some(std::thread::available_parallelism()?.get().clamp(2, 8));
    config.clone_fd = true;
    let mut mounts = Vec::new();
    for line in io::stdin().lines() {
        let point = line?;
        let mount = fuser::spawn_mount(null.clone(), &point, &config);
        mounts.push(mount.with_context(|| format!("mounting {point}"))?);
    }
    Ok(())
}

#[derive(Clone)]
struct Null {
    tree: Arc<RwLock<Tree>>,
    /// What every read returns, unless data is kept.
    filler: Option<Arc<[u8]>>,
    /// See [`Options::verify`].
    cache: Option<Arc<File>>,
    /// See [`Options::write_ms`].
    write_time: Duration,
}

fn read_verified(cache: &File, offset: u64, length: usize, reply: ReplyData) {
    thread_local! {
        static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; REQUEST_BYTES_MAX as usize]);
    }
    BUFFER.with_borrow_mut(|buffer| {
        let data = &mut buffer[..length];
        match cache.read_exact_at(data, offset) {
            Ok(()) => {
                std::hint::black_box(crc32fast::hash(data));
                reply.data(data);
            }
            Err(error) => reply.error(error.into()),
        }
    });
}

impl Filesystem for Null {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_PARALLEL_DIROPS;
        let is_accepted = config.add_capabilities(wanted).is_ok()
            && config.set_max_write(REQUEST_BYTES_MAX).is_ok()
            && config.set_max_background(BACKGROUND_MAX).is_ok();
        match is_accepted {
            true => Ok(()),
            false => Err(io::Error::other("the kernel lacks a required FUSE feature")),
        }
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let tree = self.tree.read();
        let attr = match tree.find(parent, name) {
            Some(ino) => tree.attr(ino),
            // Inode 0 lets the kernel cache that the name is missing.
            None => Node::new(FileType::RegularFile).attr(INodeNo(0)),
        };
        drop(tree);
        reply.entry(&TTL, &attr, Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attr = self.tree.read().attr(ino);
        reply.attr(&TTL, &attr);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let added = self.tree.write().add(parent, name, FileType::Directory);
        match added {
            Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
            Err(errno) => reply.error(errno),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let added = self.tree.write().add(parent, name, FileType::RegularFile);
        let flags = FopenFlags::FOPEN_KEEP_CACHE;
        match added {
            Ok(attr) => reply.created(&TTL, &attr, Generation(0), FileHandle(0), flags),
            Err(errno) => reply.error(errno),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed = self.tree.write().remove(parent, name);
        match removed {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.unlink(request, parent, name, reply);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let tree = self.tree.read();
        let node = tree.node(ino);
        let start = offset.min(node.size) as usize;
        let end = (offset + u64::from(size)).min(node.size) as usize;
        match (&self.cache, &self.filler) {
            (Some(cache), _) => read_verified(cache, start as u64, end - start, reply),
            (None, Some(filler)) => reply.data(&filler[..end - start]),
            (None, None) => reply.data(&node.data[start..end]),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut tree = self.tree.write();
        let node = tree.node_mut(ino);
        node.size = node.size.max(offset + data.len() as u64);
        if self.filler.is_none() {
            node.data.resize(node.size as usize, 0);
            node.data[offset as usize..][..data.len()].copy_from_slice(data);
        }
        drop(tree);
        std::thread::sleep(self.write_time);
        reply.written(data.len() as u32);
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let flags = FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_CACHE_DIR;
        reply.opened(FileHandle(0), flags);
    }

    fn readdirplus(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let tree = self.tree.read();
        for (&number, name) in tree.node(ino).by_number.range(offset + 1..) {
            let attr = tree.attr(INodeNo(number));
            if reply.add(number, name, &TTL, &attr, Generation(0)) {
                break;
            }
        }
        drop(tree);
        reply.ok();
    }
}
