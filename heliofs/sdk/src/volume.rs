//! An open volume, and its operations by path.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use heliofs_proto::task::spawn_boxed;
use heliofs_vfs::FsResult;
use meta_client::Cluster;
use meta_client::regions::RegionSet;
use meta_client::url::parse_list;

use crate::config::Config;
use crate::dir::ReadDir;
use crate::driver::{Context, Driver, Effect, aborted};
use crate::error::{Error, ErrorKind, Result};
use crate::file::put::Intent;
use crate::file::replacement::{Replacement, replace_with};
use crate::file::{File, OpenOptions, whole};
use crate::internal::{self, Connected, Role, Setup, Target, regions};
use crate::metadata::Metadata;
use crate::resolve::{Follow, bytes_of, retry_stale};

/// A client of one volume. Clones share its session and its caches.
///
/// See the [crate documentation](crate) for paths, consistency, permissions and cancellation.
///
/// Every operation can fail with [`ErrorKind::NotFound`] or [`ErrorKind::NotADirectory`] for a
/// component of its path, and with [`ErrorKind::Unavailable`]. A change can also fail with
/// [`ErrorKind::ReadOnly`], [`ErrorKind::QuotaExceeded`], [`ErrorKind::StorageFull`] and
/// [`ErrorKind::UnknownOutcome`]. The methods name their other errors.
#[derive(Clone)]
pub struct Volume {
    pub(crate) driver: Arc<Driver>,
    /// Overrides [`Config::umask`].
    pub(crate) umask: Option<u32>,
}

impl Volume {
    /// Opens the volume at `helio://HOST[:PORT][,HOST[:PORT]…]/NAME`. Given several such URLs with
    /// commas between them, it uses the cluster that writes the volume, also after a promotion.
    ///
    /// It needs a Tokio runtime with I/O and timers, which then runs the client's tasks.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Usage`] for an invalid URL or [`Config`], [`ErrorKind::NotFound`] if there is
    /// no such volume, and [`ErrorKind::PermissionDenied`] for a wrong token, key or certificate.
    pub async fn open(url: &str, config: Config) -> Result<Self> {
        // If the caller goes away, the task drops the volume, which ends its session.
        let opened = spawn_boxed(open(url.to_owned(), config)).await;
        opened.unwrap_or_else(|_| Err(aborted()))
    }

    /// Waits for operations in flight, flushes all open files, and ends the session. Afterwards,
    /// all clones and open files fail with [`ErrorKind::Closed`].
    ///
    /// Dropping the last clone and the last open file does the same in the background, but only for
    /// as long as the runtime runs. Call this before `main` returns, also after an error.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::DataLost`] names the files that could not be flushed within
    /// [`Config::close_timeout`], and the open or dropped files whose writes were lost earlier.
    pub async fn close(self) -> Result<()> {
        self.driver.close().wait().await
    }

    /// Reads a whole file into memory.
    ///
    /// # Errors
    ///
    /// As for [`Volume::open_file`] and [`File::read_at`].
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Bytes> {
        let file = self.open_file(path).await?;
        let read = file.read_at(0, usize::MAX).await;
        let closed = file.close().await;
        read.and_then(|bytes| closed.map(|()| bytes))
    }

    /// Creates or truncates a file, writes `data`, and returns once it is durable.
    ///
    /// As with [`std::fs::write`], a reader or a failure can find the file empty or incomplete. To
    /// replace a file atomically, use [`Volume::replace`].
    ///
    /// # Errors
    ///
    /// As for [`Volume::create`], [`File::write_at`] and [`File::close`].
    pub async fn write(&self, path: impl AsRef<Path>, data: impl Into<Bytes>) -> Result<()> {
        let (path, data): (PathBuf, Bytes) = (path.as_ref().to_owned(), data.into());
        let doing = format!("write {}", path.display());
        self.write_whole(doing, move |cx, id| whole::write(cx, path, id, data))
            .await
    }

    /// Like [`Volume::write`] with the content of the file `from`, whose length it returns. Large
    /// files share their stored data, so nothing is transferred. Attributes are not copied.
    ///
    /// # Errors
    ///
    /// As for [`Volume::read`] and [`Volume::write`]. [`ErrorKind::InvalidInput`] if both paths
    /// lead to the same file, and [`ErrorKind::DataLost`] if either file has lost writes.
    pub async fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<u64> {
        let (from, to) = (from.as_ref().to_owned(), to.as_ref().to_owned());
        let doing = format!("copy {} to {}", from.display(), to.display());
        self.write_whole(doing, move |cx, id| whole::copy(cx, from, to, id))
            .await
    }

    /// Starts a new file that atomically takes the place of what `path` leads to when you commit
    /// it. It gets the owner, group, permissions and ACL of the file that it replaces. Other hard
    /// links keep the former file.
    ///
    /// # Errors
    ///
    /// As for [`Volume::create`]. Below feature version 13, it fails with `EOPNOTSUPP`.
    pub async fn replace(&self, path: impl AsRef<Path>) -> Result<Replacement> {
        let (driver, owned) = (Arc::clone(&self.driver), path.as_ref().to_owned());
        let create = move |cx: Context, _: Bytes| {
            Replacement::create(Arc::clone(&driver), cx, owned.clone())
        };
        self.run("replace", path.as_ref(), Effect::Changes, create)
            .await
    }

    /// Like [`Volume::replace`] with one write and a commit. A small new file takes only one
    /// request to the cluster.
    ///
    /// # Errors
    ///
    /// As for [`Volume::replace`] and [`Replacement::commit`].
    pub async fn replace_with(&self, path: impl AsRef<Path>, data: impl Into<Bytes>) -> Result<()> {
        let intent = Intent {
            exclusive: false,
            former_mode: None,
        };
        let path = path.as_ref().to_owned();
        replace_with(&self.driver, self.context(), path, data.into(), intent).await
    }

    /// Opens an existing file for reading.
    ///
    /// # Errors
    ///
    /// As for [`Volume::open_with`].
    pub async fn open_file(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_with(path, OpenOptions::new()).await
    }

    /// Creates or truncates a file, and opens it for reading and writing.
    ///
    /// # Errors
    ///
    /// As for [`Volume::open_with`].
    pub async fn create(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_with(path, OpenOptions::replacing()).await
    }

    /// Opens a file as `options` say.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::IsADirectory`]; [`ErrorKind::InvalidInput`] for a special file, or for options
    /// that create or truncate without `write`; [`ErrorKind::DataLost`], as described at [`File`].
    pub async fn open_with(&self, path: impl AsRef<Path>, options: OpenOptions) -> Result<File> {
        let (driver, shown) = (Arc::clone(&self.driver), path.as_ref().to_owned());
        let effect = options.effect();
        let opened = self.run("open", path.as_ref(), effect, move |cx, path| {
            let (driver, shown) = (Arc::clone(&driver), shown.clone());
            async move {
                let handle = options.open(&cx, &path).await?;
                // Made inside the task, so that the handle is released if nobody receives it.
                Ok(handle.map(|handle| File::new(driver, shown, handle, options.is_writable())))
            }
        });
        let opened = opened.await?;
        opened.map_err(|loss| loss.context(format_args!("open {}", path.as_ref().display())))
    }

    /// The attributes of what `path` leads to.
    pub async fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        self.stat(path.as_ref(), Follow::Yes).await
    }

    /// Like [`Volume::metadata`], but of a symbolic link itself.
    pub async fn symlink_metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        self.stat(path.as_ref(), Follow::No).await
    }

    /// Starts to list a directory.
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> Result<ReadDir> {
        self.list(path.as_ref(), false).await
    }

    /// Like [`Volume::read_dir`], but the same requests also fetch each entry's
    /// [`metadata`](crate::DirEntry::metadata).
    pub async fn read_dir_with_metadata(&self, path: impl AsRef<Path>) -> Result<ReadDir> {
        self.list(path.as_ref(), true).await
    }

    /// Creates a directory with the mode `0o777` less the umask.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::AlreadyExists`].
    pub async fn create_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        let create = |cx: Context, path| async move { cx.create_dir(&path).await };
        self.run("create", path.as_ref(), Effect::Changes, create)
            .await
    }

    /// Creates a directory and its missing parents. It is no error if the directory exists.
    pub async fn create_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let create = |cx: Context, path| async move { cx.create_dir_all(&path).await };
        self.run("create", path.as_ref(), Effect::Changes, create)
            .await
    }

    /// Removes a file or a symbolic link. It goes to the trash if the volume has one. Whoever has
    /// the file open can go on using it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::IsADirectory`].
    pub async fn remove_file(&self, path: impl AsRef<Path>) -> Result<()> {
        let remove = |cx: Context, path| async move { cx.remove(&path, false).await };
        self.run("remove", path.as_ref(), Effect::Changes, remove)
            .await
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::DirectoryNotEmpty`].
    pub async fn remove_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        let remove = |cx: Context, path| async move { cx.remove(&path, true).await };
        self.run("remove", path.as_ref(), Effect::Changes, remove)
            .await
    }

    /// Removes a directory and everything in it, one entry at a time. Symbolic links in it are
    /// removed, and not followed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotADirectory`] for a file or a symbolic link, [`ErrorKind::InvalidInput`] for
    /// the root, and [`ErrorKind::DirectoryNotEmpty`] if entries are added meanwhile.
    pub async fn remove_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let remove = |cx: Context, path| async move { cx.remove_dir_all(&path).await };
        self.run("remove", path.as_ref(), Effect::Changes, remove)
            .await
    }

    /// Renames atomically, and replaces a file or an empty directory at `to`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::IsADirectory`] or [`ErrorKind::DirectoryNotEmpty`] if `to` cannot be replaced,
    /// and [`ErrorKind::InvalidInput`] if it is inside `from`. [`ErrorKind::QuotaExceeded`] if an
    /// open or dropped file at or below `from` has writes that do not fit; remove that file first.
    /// A file also counts as below `from` if it was opened there, or if it has several hard links.
    pub async fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        let verb = format!("rename {} to", from.as_ref().display());
        let from = bytes_of(from.as_ref());
        self.run(&verb, to.as_ref(), Effect::Changes, move |cx, to| {
            let from = from.clone();
            async move { cx.rename(&from, &to).await }
        })
        .await
    }

    /// Gives `original` the additional name `link`. A symbolic link at `original` is not followed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::AlreadyExists`]; [`ErrorKind::PermissionDenied`] for a directory.
    pub async fn hard_link(
        &self,
        original: impl AsRef<Path>,
        link: impl AsRef<Path>,
    ) -> Result<()> {
        let verb = format!("link {} as", original.as_ref().display());
        let original = bytes_of(original.as_ref());
        self.run(&verb, link.as_ref(), Effect::Changes, move |cx, link| {
            let original = original.clone();
            async move { cx.hard_link(&original, &link).await }
        })
        .await
    }

    /// Creates the symbolic link `link`, which points to `target`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::AlreadyExists`].
    pub async fn symlink(&self, target: impl AsRef<Path>, link: impl AsRef<Path>) -> Result<()> {
        let target = bytes_of(target.as_ref());
        self.run("create", link.as_ref(), Effect::Changes, move |cx, link| {
            let target = target.clone();
            async move { cx.symlink(&target, &link).await }
        })
        .await
    }

    /// The target of a symbolic link.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if it is not a symbolic link.
    pub async fn read_link(&self, path: impl AsRef<Path>) -> Result<PathBuf> {
        let read = |cx: Context, path| async move { cx.read_link(&path).await };
        let target = self.run("read the link", path.as_ref(), Effect::Reads, read);
        Ok(OsStr::from_bytes(&target.await?).into())
    }

    /// Sets the permission bits, such as `0o640`, of what `path` leads to.
    pub async fn set_permissions(&self, path: impl AsRef<Path>, mode: u32) -> Result<()> {
        let set = move |cx: Context, path| async move { cx.set_mode(&path, mode).await };
        self.run("change the mode of", path.as_ref(), Effect::Changes, set)
            .await
    }

    /// Sets the access and modification times of what `path` leads to. `None` keeps a time.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] for a time that is more than 292 years away from 1970.
    pub async fn set_times(
        &self,
        path: impl AsRef<Path>,
        accessed: Option<SystemTime>,
        modified: Option<SystemTime>,
    ) -> Result<()> {
        let set =
            move |cx: Context, path| async move { cx.set_times(&path, accessed, modified).await };
        self.run("set the times of", path.as_ref(), Effect::Changes, set)
            .await
    }

    /// The client's metrics in the Prometheus text format, with the same names as a mount's.
    /// A forked child gets an empty text.
    pub fn metrics(&self) -> String {
        if self.driver.is_inherited() {
            return String::new();
        }
        self.driver.client().metrics()
    }

    fn context(&self) -> Context {
        let mut cx = self.driver.context.clone();
        cx.umask = self.umask.unwrap_or(cx.umask);
        cx
    }

    async fn list(&self, path: &Path, with_metadata: bool) -> Result<ReadDir> {
        let find = |cx: Context, path| async move { cx.directory(&path).await };
        let ino = self.run("list", path, Effect::Reads, find).await?;
        let driver = Arc::clone(&self.driver);
        Ok(ReadDir::new(driver, path.to_owned(), ino, with_metadata))
    }

    /// `write` gets the number under which its file counts as unflushed until the caller has the result.
    pub(crate) async fn write_whole<T, F>(
        &self,
        doing: String,
        write: impl FnOnce(Context, u64) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.driver.check_process()?;
        let cx = self.context();
        let id = cx.unflushed.new_id();
        let pending = self
            .driver
            .spawn_ordered(doing, Effect::Changes, write(cx.clone(), id));
        let written = pending.wait().await;
        cx.unflushed.remove(id);
        written
    }

    async fn stat(&self, path: &Path, follow: Follow) -> Result<Metadata> {
        let stat = move |cx: Context, path| async move { cx.stat(&path, follow).await };
        self.run("stat", path, Effect::Reads, stat)
            .await
            .map(Metadata)
    }

    pub(crate) async fn run<T, F>(
        &self,
        verb: &str,
        path: &Path,
        effect: Effect,
        attempt: impl Fn(Context, Bytes) -> F + Send + Sync + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = FsResult<T>> + Send + 'static,
    {
        let doing = format!("{verb} {}", path.display());
        let (cx, path) = (self.context(), bytes_of(path));
        let operation = async move {
            let result = retry_stale(|| attempt(cx.clone(), path.clone())).await;
            result.map_err(|errno| effect.error(errno))
        };
        let pending = self.driver.spawn_ordered(doing, effect, operation);
        pending.wait().await
    }
}

impl fmt::Debug for Volume {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.driver.is_inherited() {
            return formatter.write_str("Volume(inherited)");
        }
        let region = self.driver.context.fs.session().region();
        formatter
            .debug_tuple("Volume")
            .field(&region.volume)
            .finish()
    }
}

fn open(url: String, config: Config) -> BoxFuture<'static, Result<Volume>> {
    Box::pin(async move {
        config.validate()?;
        let regions = locate(&url, &config).await?;
        open_volume(Setup::new(config), regions, "(library)").await
    })
}

/// Opens a volume whose clusters are known. `place` is shown by `heliofs status`.
pub fn open_volume(
    setup: Setup,
    regions: RegionSet,
    place: &'static str,
) -> BoxFuture<'static, Result<Volume>> {
    Box::pin(async move {
        let config = setup.config.clone();
        let attached = internal::attach(setup, regions, Role::Library, place.to_owned());
        let client = attached.await?.start().await?;
        Ok(Volume {
            driver: Arc::new(Driver::new(client, &config)),
            umask: None,
        })
    })
}

/// The volume in every cluster that `url` names.
pub(crate) async fn locate(url: &str, config: &Config) -> Result<RegionSet> {
    let urls = parse_list(url).map_err(|error| Error::new(error).with_kind(ErrorKind::Usage))?;
    let tokens = internal::token_for_each(config.tokens.clone(), urls.len())?;
    let options = internal::cluster_options(config.tls_ca.clone())?;
    let targets = urls.into_iter().zip(tokens).map(|(url, token)| {
        let cluster = Cluster::new(url.peers.clone(), token, options.clone());
        Connected { url, cluster }.target(None)
    });
    let targets: Vec<Target> = targets.collect::<Result<_>>()?;
    let targets = join_all(targets.into_iter().map(Target::located)).await;
    Ok(regions::collect(targets.iter().map(Target::region)))
}
