//! The product's file system under a kernel that caches nothing: system calls become the requests that FUSE would send.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blockstore::layers::failing::{FailingStore, Rates};
use blockstore::segment::codec::FrameEncoder;
use blockstore::{Bucket, SegmentStore, StoreOptions};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, LockKind, command::Op};
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::fs::data::WriteHow;
use heliofs_vfs::fs::file::{FileHandle, OpenHow};
use heliofs_vfs::fs::lock::LockRange;
use heliofs_vfs::fs::namespace::{Looked, NewNode};
use heliofs_vfs::fs::{Caller, Entry};
use heliofs_vfs::write::staging::Staging;
use heliofs_vfs::{Coherence, Errno, Fs, FsOptions, FsResult};
use meta_client::{ClusterOptions, Session, SessionOptions, Token};
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use prometheus::Registry;

use crate::cluster::{Cluster, NODES};
use crate::disk::Folder;
use crate::network::Link;
use crate::options::Options;
use crate::records::{ENCRYPTION, NAME, VOLUME};
use crate::variant::Variant;

/// Who walks paths. The mount looks the thread up in /proc, and this one is there on every machine.
const WALKER: Caller = Caller {
    uid: 0,
    gid: 0,
    pid: 1,
};

/// For whom no signals are looked up.
const ANYBODY: Caller = Caller { pid: 0, ..WALKER };

/// Small, so that short files have several.
const SEGMENT_BYTES: u64 = 16 << 10;

/// See the module.
pub(crate) struct Mount {
    pub(crate) fs: Arc<Fs>,
    pub(crate) link: Arc<Link>,
    pub(crate) bucket: Arc<FailingStore>,
    /// With `--writeback`.
    pub(crate) staging: Option<Arc<Staging>>,
    /// Not with `--dir-sync`.
    pub(crate) defer_names: bool,
    /// Whether it acknowledges anything before its commit.
    pub(crate) defers: bool,
    pub(crate) registry: Registry,
    pub(crate) is_dead: Cell<bool>,
    /// One path is walked at a time, as by one thread.
    walking: tokio::sync::Mutex<()>,
}

/// An open file.
pub(crate) struct File {
    fs: Arc<Fs>,
    pub(crate) ino: u64,
    pub(crate) handle: u64,
}

/// A session that has no file system yet.
pub(crate) struct Attached {
    pub(crate) session: Session,
    pub(crate) coherence: Arc<Coherence>,
    pub(crate) link: Arc<Link>,
    options: Options,
}

impl Attached {
    pub(crate) async fn new(
        cluster: &Arc<Cluster>,
        host: String,
        options: Options,
    ) -> anyhow::Result<Self> {
        let link = Link::new(Arc::clone(cluster));
        let reached = ClusterOptions {
            unreachable_after: Duration::from_secs(30),
            ..Default::default()
        };
        let (peers, token) = (
            NODES.map(str::to_owned).into(),
            Token::new("0123456789abcdef")?,
        );
        let nodes = meta_client::Cluster::over(Some(link.clone()), peers, token, reached);
        let coherence = Coherence::new(100, 100, 16 << 20);
        coherence.close();
        coherence.simulate_mount();
        tracing::info!(
            host,
            is_default = options == Options::default(),
            "mounting with {options:?}"
        );
        let of_session = SessionOptions {
            volume: NAME.to_owned(),
            mount_point: "/mnt".to_owned(),
            host,
            watcher: Some(coherence.clone()),
            takes_leases: options.defer_close,
            takes_directories: options.takes_directories,
            op_deadline: options.io_timeout,
            ..Default::default()
        };
        let session = Session::attach(nodes, of_session).await?;
        session.set_inline_max(options.inline_max);
        Ok(Self {
            session,
            coherence,
            link,
            options,
        })
    }

    /// Starts the file system. Also returns the staged records, which the caller resumes.
    pub(crate) fn serve(
        self,
        cluster: &Cluster,
        folder: Option<Folder>,
        upload_bytes_per_second: u64,
    ) -> anyhow::Result<(Mount, Vec<PathBuf>)> {
        let Self {
            session,
            coherence,
            link,
            options:
                Options {
                    defer_close,
                    defer_names,
                    burst_changes,
                    ..
                },
        } = self;
        let wait = Duration::from_millis([1, 20, 200][rand::random_range(0..3)]);
        let slow = ThrottleConfig {
            wait_put_per_call: wait,
            wait_get_per_call: wait / 2,
            ..Default::default()
        };
        let slow = Arc::new(ThrottledStore::new(cluster.bucket.clone(), slow));
        let bucket = Arc::new(FailingStore::new(slow, rand::random(), Rates::default()));
        let options = StoreOptions {
            memory_cache_bytes: rand::random_range(0..2) << 22,
            upload_bytes_per_second,
            ..Default::default()
        };
        let encoder = FrameEncoder {
            key: ENCRYPTION.get().map(|(key, _)| Arc::clone(key)),
            ..Default::default()
        };
        let store = SegmentStore::encoding(
            Bucket::over_store(bucket.clone(), NAME, &options)?,
            VOLUME,
            encoder,
            options,
        )?;
        let options = FsOptions {
            segment_bytes: SEGMENT_BYTES,
            compaction: None,
            defer_close,
            defer_names,
            burst_changes,
            ..Default::default()
        };
        let registry = Registry::new();
        let exported = (!Variant::Uncounted.is_on()).then_some(&registry);
        let (runtime, metrics) = (
            tokio::runtime::Handle::current(),
            heliofs_vfs::metrics::Metrics::new(NAME, exported)?,
        );
        let (staging, found) = folder.map(Folder::take).transpose()?.unzip();
        let fs = Fs::start(
            &runtime,
            session,
            coherence,
            store,
            staging.clone(),
            options,
            metrics,
        );
        let mount = Mount {
            fs,
            link,
            bucket,
            staging,
            defer_names,
            defers: defer_close || defer_names,
            registry,
            is_dead: Cell::new(false),
            walking: Default::default(),
        };
        Ok((mount, found.unwrap_or_default()))
    }
}

impl Mount {
    /// With options that the seed chooses; with `--writeback` if it has a folder.
    pub(crate) async fn start(
        cluster: &Arc<Cluster>,
        host: String,
        folder: Option<Folder>,
    ) -> anyhow::Result<Self> {
        Self::start_limited(cluster, host, folder, 0).await
    }

    /// Like [`Mount::start`], with `--upload-limit`. A limit of 0 means none.
    pub(crate) async fn start_limited(
        cluster: &Arc<Cluster>,
        host: String,
        folder: Option<Folder>,
        upload_bytes_per_second: u64,
    ) -> anyhow::Result<Self> {
        let options = if folder.is_some() {
            Options::staging()
        } else {
            Options::any()
        };
        let attached = Attached::new(cluster, host, options).await?;
        let (mount, staged) = attached.serve(cluster, folder, upload_bytes_per_second)?;
        mount.fs.resume(staged).await?;
        Ok(mount)
    }

    /// It ends at once; its machine says so, or falls silent. Returns its staging folder.
    pub(crate) fn kill(&self, says_so: bool) -> Option<Folder> {
        self.link.set(false, false);
        self.bucket.set_down(true);
        if says_so {
            self.link.reset();
        }
        self.is_dead.set(true);
        self.fs.stop();
        let staging = self.staging.as_deref();
        staging
            .filter(|_| !Variant::LostDisk.is_on())
            .map(Folder::left_by)
    }

    /// The kernel is told of a name.
    fn told(&self, parent: u64, name: &str, entry: &Entry) -> u64 {
        self.fs
            .kernel_lifetime(entry, Some((parent, name.as_bytes())));
        entry.attr.ino
    }

    pub(crate) async fn find(&self, parent: u64, name: &str) -> FsResult<u64> {
        match self
            .fs
            .lookup_by(WALKER.pid, parent, name.as_bytes())
            .await?
        {
            Looked::Found(entry) => Ok(self.told(parent, name, &entry)),
            Looked::Absent => Err(Errno::NOENT),
        }
    }

    /// A directory below the root, which is made if it is missing.
    pub(crate) async fn directory(&self, name: &str) -> FsResult<u64> {
        self.directory_in(Ino::ROOT.0, name).await
    }

    /// A directory in `parent`, which is created if it is missing.
    pub(crate) async fn directory_in(&self, parent: u64, name: &str) -> FsResult<u64> {
        let _walking = self.walking.lock().await;
        let node = NewNode {
            kind: FileKind::Directory,
            mode: 0o755,
            umask: 0,
            rdev: 0,
            target: Default::default(),
        };
        match self.find(parent, name).await {
            Err(Errno::NOENT) => match self
                .fs
                .make_node(parent, name.as_bytes(), node, WALKER)
                .await
            {
                Err(Errno::EXIST) => self.find(parent, name).await,
                made => made.map(|entry| self.told(parent, name, &entry)),
            },
            found => found,
        }
    }

    /// open(2); for writing with O_CREAT.
    pub(crate) async fn open(&self, parent: u64, name: &str, write: bool) -> FsResult<File> {
        let _walking = self.walking.lock().await;
        let walk = async || match self.find(parent, name).await {
            Ok(ino) => Ok(self.file(ino, self.fs.open(ino, how(write), WALKER).await?.handle)),
            Err(Errno::NOENT) if write => self.create(parent, name).await,
            Err(error) => Err(error),
        };
        match walk().await {
            Err(Errno::STALE) => walk().await,
            opened => opened,
        }
    }

    /// The rest of an open for reading, by a program in another PID namespace: the mount can't tell whether it comes again.
    pub(crate) async fn open_found(&self, ino: u64) -> FsResult<File> {
        Ok(self.file(ino, self.fs.open(ino, how(false), ANYBODY).await?.handle))
    }

    /// The rest of an open with O_CREAT, after the name was not found.
    pub(crate) async fn create(&self, parent: u64, name: &str) -> FsResult<File> {
        let made = self.fs.create(
            parent,
            name.as_bytes(),
            (0o644, 0),
            false,
            how(true),
            WALKER,
        );
        let (entry, opened) = made.await?;
        Ok(self.file(self.told(parent, name, &entry), opened.handle))
    }

    fn file(&self, ino: u64, handle: u64) -> File {
        let fs = Arc::clone(&self.fs);
        File { fs, ino, handle }
    }

    pub(crate) async fn unlink(&self, parent: u64, name: &str) -> FsResult<()> {
        let _walking = self.walking.lock().await;
        self.find(parent, name).await?;
        self.fs.unlink(parent, name.as_bytes(), false, WALKER).await
    }

    pub(crate) async fn truncate(&self, ino: u64, size: u64) -> FsResult<()> {
        let size = Some(size);
        if Variant::Overtake.is_on() {
            return self
                .propose(Op::SetAttr(v1::SetAttr {
                    ino,
                    size,
                    ..Default::default()
                }))
                .await;
        }
        let change = AttrChange {
            size,
            ..Default::default()
        };
        self.fs.set_attr(ino, change, ANYBODY).await.map(drop)
    }

    /// chmod(2), chown(2) or utimensat(2).
    pub(crate) async fn set_attr(&self, ino: u64, change: AttrChange) -> FsResult<()> {
        self.fs.set_attr(ino, change, ANYBODY).await.map(drop)
    }

    /// The names in a directory.
    pub(crate) async fn list(&self, directory: u64) -> FsResult<BTreeSet<String>> {
        let (handle, plus) = (self.fs.open_dir(directory), rand::random());
        let listed = async {
            let (mut names, mut after) = (BTreeSet::new(), 0);
            loop {
                let page = self.fs.read_dir(handle, after, 100, plus).await?;
                let Some(last) = page.last() else {
                    return Ok(names);
                };
                after = last.cookie;
                names.extend(
                    page.iter()
                        .map(|it| String::from_utf8_lossy(&it.name).into_owned()),
                );
            }
        };
        let listed = listed.await;
        self.fs.release_dir(handle).and(listed)
    }

    /// `ls -l`: the names in a directory with their sizes.
    pub(crate) async fn list_sizes(&self, directory: u64) -> FsResult<BTreeMap<String, u64>> {
        let mut sizes = BTreeMap::new();
        for name in self.list(directory).await? {
            let entry = self.fs.get_attr(self.find(directory, &name).await?).await?;
            sizes.insert(name, entry.attr.size);
        }
        Ok(sizes)
    }

    /// fsync(2) of a directory.
    pub(crate) async fn sync_directory(&self, directory: u64) -> FsResult<()> {
        if Variant::HollowSync.is_on() {
            return Ok(());
        }
        self.fs.sync_dir(directory).await
    }

    pub(crate) async fn hard_link(&self, ino: u64, parent: u64, name: &str) -> FsResult<()> {
        let link = || {
            Op::Link(v1::Link {
                ino,
                parent,
                name: name.to_owned().into(),
            })
        };
        if Variant::NameFirst.is_on() && self.propose(link()).await.is_ok() {
            return Ok(());
        }
        let entry = self.fs.link(ino, parent, name.as_bytes(), WALKER).await?;
        self.told(parent, name, &entry);
        Ok(())
    }

    pub(crate) async fn rename(&self, parent: u64, from: &str, to: &str) -> FsResult<()> {
        let _walking = self.walking.lock().await;
        self.find(parent, from).await?;
        if let Err(error) = self.find(parent, to).await
            && error != Errno::NOENT
        {
            return Err(error);
        }
        let (name, new_name) = ((parent, from.as_bytes()), (parent, to.as_bytes()));
        let rename = || {
            Op::Rename(v1::Rename {
                parent,
                name: from.to_owned().into(),
                new_parent: parent,
                new_name: to.to_owned().into(),
                ..Default::default()
            })
        };
        if Variant::NameFirst.is_on() && self.propose(rename()).await.is_ok() {
            return Ok(());
        }
        match self.fs.rename(name, new_name, false, false, WALKER).await {
            Err(_) if Variant::RenameRefused.is_on() => self.propose(rename()).await,
            renamed => renamed,
        }
    }

    /// Past the file system and its outbox.
    async fn propose(&self, op: Op) -> FsResult<()> {
        self.fs.session().mutate(ANYBODY.into(), op).await?;
        Ok(())
    }
}

fn how(write: bool) -> OpenHow {
    OpenHow {
        truncate: false,
        kill_suidgid: false,
        write,
    }
}

impl File {
    /// The kernel sends its further requests to another worker.
    pub(crate) fn move_to(&mut self, successor: &Mount) {
        self.fs = Arc::clone(&successor.fs);
    }

    async fn handle(&self) -> FsResult<Arc<FileHandle>> {
        match self.fs.file(self.handle) {
            Err(Errno::IO) if Variant::SilentLoss.is_on() => self
                .fs
                .file(self.fs.open(self.ino, how(true), ANYBODY).await?.handle),
            file => file,
        }
    }

    pub(crate) async fn read_all(&self) -> FsResult<Vec<u8>> {
        Ok(self
            .fs
            .read(&*self.handle().await?, 0, 1 << 20)
            .await?
            .into())
    }

    pub(crate) async fn write_at(&self, offset: u64, data: Vec<u8>) -> FsResult<()> {
        self.write(offset, false, data).await
    }

    /// A write with O_APPEND, by a kernel that believes the file to end at `size`.
    pub(crate) async fn append(&self, size: u64, data: Vec<u8>) -> FsResult<()> {
        self.write(size, true, data).await
    }

    async fn write(&self, offset: u64, append: bool, data: Vec<u8>) -> FsResult<()> {
        let how = WriteHow {
            offset,
            append,
            kill_suidgid: false,
            uid: Some(ANYBODY.uid),
        };
        let file = self.handle().await?;
        self.fs
            .write(&file, how, data.into(), ANYBODY)
            .await
            .map(drop)
    }

    pub(crate) async fn sync(&self) -> FsResult<()> {
        self.fs.sync(&*self.handle().await?).await
    }

    /// As [`File::sync`] without `--writeback`.
    pub(crate) async fn store(&self) -> FsResult<()> {
        self.sync().await?;
        self.fs.flush(&self.handle().await?.inode).await
    }

    /// flock(2), exclusive, until the file is unlocked or dropped.
    pub(crate) async fn lock(&self) -> FsResult<()> {
        self.flock(LockKind::Write).await
    }

    pub(crate) async fn unlock(&self) -> FsResult<()> {
        if Variant::EarlyUnlock.is_on() {
            let session = self.fs.session();
            return Ok(session
                .release_locks(Ino(self.ino), self.handle, true)
                .await?);
        }
        self.flock(LockKind::Unlock).await
    }

    /// Whether another open file has a lock that is in the way of one of this kind.
    pub(crate) async fn conflicts(&self, kind: LockKind) -> FsResult<bool> {
        let found = self.fs.test_lock(self.ino, self.whole(kind)).await?;
        Ok(found.is_some())
    }

    async fn flock(&self, kind: LockKind) -> FsResult<()> {
        self.fs
            .lock((self.handle, self.ino), self.whole(kind), true, ANYBODY)
            .await
    }

    fn whole(&self, kind: LockKind) -> LockRange {
        LockRange {
            owner: self.handle,
            kind,
            start: 0,
            end: u64::MAX,
            flock: true,
            pid: 0,
        }
    }

    pub(crate) async fn close(self) -> FsResult<()> {
        if Variant::HastyClose.is_on() {
            return Ok(());
        }
        self.fs.close(&*self.fs.file(self.handle)?).await
    }
}

impl Drop for File {
    /// The kernel releases a file in the background, and tells nobody how that went.
    fn drop(&mut self) {
        let (fs, handle) = (Arc::clone(&self.fs), self.handle);
        tokio::task::spawn_local(async move { fs.release(handle).await });
    }
}
