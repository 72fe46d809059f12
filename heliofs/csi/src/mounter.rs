//! Starts, upgrades and ends the mounts of one node, at the request of the node plugin.
//!
//! Mounts die with the mounter's container, so it is replaced rarely and decides as little as
//! possible. The mounts themselves run the plugin's program, and are upgraded with it.

mod caches;
mod files;
mod metrics;
mod program;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::join_all;
use heliofs_sdk::internal::units::show_size;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use self::metrics::Losses;
use self::program::{Program, Version};
use crate::mount_table::{self, MountTable, is_dead};
use crate::serve::{Readiness, ignore_missing, listen, serve};
use crate::state_dir::StateDir;
use crate::status::{Outcome, Reply, blocking, internal};
use crate::turns::Turns;
use crate::wire::mounter::mounter_server::{Mounter, MounterServer};
use crate::wire::mounter::{
    Done, Limits, LimitsRequest, MountRequest, UnmountRequest, UpgradeRequest,
};

/// The settings of the mounter.
pub struct Config {
    /// The directory that is shared with the node plugin.
    pub state_dir: PathBuf,
    /// Where the mounts' secrets are kept. It should be in memory.
    pub secrets_dir: PathBuf,
    /// Where each mount gets a directory for its disk cache.
    pub cache_dir: PathBuf,
    /// The memory of all mounts together, in bytes. 0 means no limit.
    pub memory_limit: u64,
    /// The `heliofs` program to use if that of the plugin does not run here.
    pub program: PathBuf,
}

/// The settings of a [`Server`] beside its [`Config`].
#[doc(hidden)]
pub struct Options {
    /// The size of the caches of all ended mounts together.
    pub idle_cache_bytes: u64,
    /// Returns the metrics of each mount at or below a path that responds, by its mount point.
    pub read_metrics: fn(&Path) -> HashMap<PathBuf, String>,
}

/// Runs the mounter until `cancel`, and then flushes and ends all mounts. It keeps no cache of an
/// ended mount.
///
/// # Errors
///
/// Fails if the state directory cannot be used.
pub async fn run(config: Config, cancel: CancellationToken) -> heliofs_sdk::Result {
    let options = Options {
        idle_cache_bytes: 0,
        read_metrics: |_| HashMap::new(),
    };
    Server::new(config, options)?
        .run(Readiness::default(), cancel)
        .await
}

/// A mounter. Clones share their state.
#[doc(hidden)]
#[derive(Clone)]
pub struct Server(Arc<Mounts>);

impl Server {
    /// Fails if the state directory cannot be used.
    pub fn new(config: Config, options: Options) -> heliofs_sdk::Result<Self> {
        Ok(Self(Arc::new(Mounts {
            state: StateDir::open(&config.state_dir)?,
            config,
            options,
            running: Mutex::default(),
            turns: Turns::default(),
            ended: Notify::new(),
            losses: Mutex::default(),
        })))
    }

    /// The metrics of all mounts in the Prometheus text format. It blocks while it asks them.
    pub fn metrics(&self) -> String {
        metrics::render(&self.0)
    }

    /// Serves until `cancel`, and then flushes and ends all mounts.
    pub async fn run(self, ready: Readiness, cancel: CancellationToken) -> heliofs_sdk::Result {
        let path = self.0.state.mounter_socket();
        let socket = (listen(&path).await?, path.as_path());
        let routes = Routes::new(MounterServer::new(self.clone()));
        ready.set(None);
        let served = tokio::select! {
            served = serve(socket, routes, &cancel) => served,
            () = caches::bound(&self.0) => Ok(()),
        };
        let ended = self.0.end_all().await;
        served.and(ended.map_err(|status| heliofs_sdk::Error::new(status.message())))
    }
}

struct Mounts {
    config: Config,
    options: Options,
    state: StateDir,
    running: Mutex<HashMap<String, Running>>,
    turns: Turns,
    /// Notified when a mount has ended.
    ended: Notify,
    losses: Mutex<Losses>,
}

struct Running {
    handle: String,
    memory_bytes: u64,
    version: Version,
}

impl Mounts {
    async fn program(&self) -> Outcome<Program> {
        match Program::at(self.state.program()).await {
            Ok(program) => Ok(program),
            Err(status) => {
                tracing::warn!(
                    why = status.message(),
                    "cannot use the node plugin's program"
                );
                Program::at(self.config.program.clone()).await
            }
        }
    }

    /// Whether the mount is running. A dead one is removed.
    async fn is_alive(&self, name: &str) -> Outcome<bool> {
        let mount_point = self.state.mount_point(name);
        if MountTable::read()?.at(&mount_point).is_some() {
            if !is_dead(&mount_point).await {
                return Ok(true);
            }
            tracing::error!(name, "a mount has died: restart the pods that use it");
            mount_table::detach(&mount_point)?;
        }
        self.running.lock().remove(name);
        Ok(false)
    }

    /// Rejecting one more mount is better than having the kernel kill those that run.
    fn admit(&self, name: &str, mount: Running) -> Outcome {
        let (mut running, limit) = (self.running.lock(), self.config.memory_limit);
        let used: u64 = running.values().map(|it| it.memory_bytes).sum();
        if limit != 0 && mount.memory_bytes > limit.saturating_sub(used) {
            return Err(Status::resource_exhausted(format!(
                "the mount may need {} of memory, but this node's {} other mounts may need {} of \
                 the mounter's {}: raise its memory limit, or lower the mount option buffer-size",
                show_size(mount.memory_bytes),
                running.len(),
                show_size(used),
                show_size(limit)
            )));
        }
        running.insert(name.to_owned(), mount);
        Ok(())
    }

    async fn mount(&self, request: MountRequest) -> Outcome {
        let name = &request.name;
        let secrets = self.config.secrets_dir.join(name);
        files::write_secrets(&secrets, &request.files).map_err(internal("store the secrets"))?;
        if request.refresh_only || self.is_alive(name).await? {
            return Ok(());
        }
        let (mount_point, cache) = (
            self.state.mount_point(name),
            self.config.cache_dir.join(name),
        );
        for directory in [&mount_point, &cache] {
            let created = files::create_private(directory);
            created.map_err(internal(format!("create {}", directory.display())))?;
        }
        let program = self.program().await?;
        let mut command = program.command("mount");
        // The mounts log where the mounter does, so that `kubectl logs` shows them.
        command.args([
            "-d",
            "--log-file",
            &format!("/proc/{}/fd/2", std::process::id()),
        ]);
        command.arg("--cache-dir").arg(cache);
        for flag in request.files.keys() {
            command.arg(format!("--{flag}")).arg(secrets.join(flag));
        }
        command
            .args(&request.flags)
            .arg(&request.url)
            .arg(mount_point);
        command.envs(&request.environment);
        let mount = Running {
            handle: request.handle.clone(),
            memory_bytes: request.memory_bytes,
            version: program.version,
        };
        self.admit(name, mount)?;
        let started = program::run(&mut command).await;
        if started.is_err() {
            self.running.lock().remove(name);
        }
        started
    }

    /// Flushes and ends a running mount that no pod uses. If it cannot flush, it keeps running.
    async fn end(&self, name: &str) -> Outcome {
        let mount_point = self.state.mount_point(name);
        let (read, path) = (self.options.read_metrics, mount_point.clone());
        let last = blocking(move || Ok(read(&path).remove(&path).unwrap_or_default())).await?;
        // The connection is aborted after the flush, because others can keep it open for good: a
        // node agent with a private copy of the mount, or a `statfs` that waits for the cluster.
        // After a rollback, the plugin's program may not accept these two flags together.
        let mut command = Program::at(self.config.program.clone())
            .await?
            .command("umount");
        let ended = program::run(command.args(["--flush", "--force"]).arg(&mount_point)).await;
        if MountTable::read()?.at(&mount_point).is_none() {
            self.running.lock().remove(name);
            self.losses.lock().add(&last, ended.is_err());
        }
        ended
    }

    async fn unmount(&self, name: &str) -> Outcome {
        let mount_point = self.state.mount_point(name);
        // A cache is kept only after a clean end. What exceeds the claim's capacity is garbage.
        let mut cache_bytes = 0;
        let (is_alive, usage) = tokio::join!(self.is_alive(name), mount_table::usage(&mount_point));
        if is_alive? {
            let capacity = usage.map_or(u64::MAX, |it| {
                it.blocks().saturating_mul(it.fragment_size())
            });
            cache_bytes = capacity.min(self.options.idle_cache_bytes);
            self.end(name).await?;
        }
        ignore_missing(fs::remove_dir_all(self.config.secrets_dir.join(name)))
            .map_err(internal("remove the secrets"))?;
        let cache = self.config.cache_dir.join(name);
        blocking(move || {
            caches::retire(&cache, cache_bytes)
                .map_err(internal(format!("trim {}", cache.display())))
        })
        .await?;
        // Last, because the plugin repeats the call for as long as the mount point exists.
        ignore_missing(fs::remove_dir(&mount_point))
            .map_err(internal(format!("remove {}", mount_point.display())))?;
        self.ended.notify_one();
        Ok(())
    }

    async fn upgrade(&self, name: &str, program: &Program) -> Outcome {
        let version = self.running.lock().get(name).map(|it| it.version);
        if version == Some(program.version) || !self.is_alive(name).await? {
            return Ok(());
        }
        let mut command = program.command("upgrade");
        command.arg("--binary").arg(&program.path);
        program::run(command.arg(self.state.mount_point(name))).await?;
        if let Some(running) = self.running.lock().get_mut(name) {
            running.version = program.version;
        }
        tracing::info!(name, "handed a mount over to the node plugin's program");
        Ok(())
    }

    /// The container is about to be killed, so mounts must flush now although pods still use them.
    async fn end_all(&self) -> Outcome {
        let (names, program) = (self.state.names()?, self.program().await?);
        let program = &program;
        let each = names.iter().map(|name| async move {
            if !self.is_alive(name).await? {
                return Ok(());
            }
            tracing::warn!(name, "ending a mount: restart the pods that still use it");
            let mut command = program.command("umount");
            program::run(command.arg("--force").arg(self.state.mount_point(name))).await
        });
        join_all(each).await.into_iter().collect()
    }
}

/// Names become paths and flags.
fn check_name(name: &str) -> Outcome {
    match !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        true => Ok(()),
        false => Err(Status::invalid_argument(
            "a name has only letters, digits and dashes",
        )),
    }
}

#[tonic::async_trait]
impl Mounter for Server {
    async fn get_limits(&self, _: Request<LimitsRequest>) -> Reply<Limits> {
        let memory_bytes = self.0.config.memory_limit;
        Ok(Response::new(Limits { memory_bytes }))
    }

    async fn mount(&self, request: Request<MountRequest>) -> Reply<Done> {
        let (mounts, request) = (Arc::clone(&self.0), request.into_inner());
        let name = request.name.clone();
        request
            .files
            .keys()
            .chain([&name])
            .try_for_each(|it| check_name(it))?;
        let work = async move { mounts.mount(request).await };
        self.0.turns.run(&name, work).await?;
        Ok(Response::new(Done {}))
    }

    async fn unmount(&self, request: Request<UnmountRequest>) -> Reply<Done> {
        let (mounts, name) = (Arc::clone(&self.0), request.into_inner().name);
        check_name(&name)?;
        let key = name.clone();
        let work = async move { mounts.unmount(&name).await };
        self.0.turns.run(&key, work).await?;
        Ok(Response::new(Done {}))
    }

    async fn upgrade(&self, _: Request<UpgradeRequest>) -> Reply<Done> {
        let program = Arc::new(Program::at(self.0.state.program()).await?);
        let mut outcome = Ok(Response::new(Done {}));
        // One at a time, because a hand-off needs the memory of two processes.
        for name in self.0.state.names()? {
            let (mounts, program, key) = (Arc::clone(&self.0), Arc::clone(&program), name.clone());
            let work = async move { mounts.upgrade(&name, &program).await };
            if let Err(status) = self.0.turns.run(&key, work).await {
                outcome = Err(status);
            }
        }
        outcome
    }
}
