//! The CSI Node service.

mod fs_group;
mod publish;
mod registration;

use std::path::{Path, PathBuf};
use std::time::Duration;

use heliofs_sdk::Error;
use heliofs_sdk::internal::While;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response, Status};

use self::publish::{Publication, Publisher, from_mounter};
use self::registration::Registrar;
use crate::capability::{Usage, check_attributes, is_access_mode, split_options};
use crate::controller::is_in_snapshot;
use crate::credentials::Credentials;
use crate::identity::Plugin;
use crate::mount_table::{self, MountTable};
use crate::serve::{Readiness, listen, serve};
use crate::state_dir::StateDir;
use crate::status::{Outcome, Reply, require};
use crate::turns::Turns;
use crate::volume_id::VolumeId;
use crate::wire::csi::identity_server::IdentityServer;
use crate::wire::csi::node_capability::{Rpc, rpc};
use crate::wire::csi::node_server::{Node, NodeServer};
use crate::wire::csi::volume_usage::Unit;
use crate::wire::csi::{self, Empty};
use crate::wire::mounter::UpgradeRequest;
use crate::wire::mounter::mounter_client::MounterClient;
use crate::wire::registration::registration_server::RegistrationServer;

/// The pause between two checks of the mounter.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// The pause before a failed hand-off is tried again. Each attempt makes a mount flush.
const UPGRADE_PAUSE: Duration = Duration::from_secs(60);

/// The settings of the node plugin.
pub struct Config {
    /// The driver's name in Kubernetes.
    pub driver: String,
    /// The node's name in Kubernetes.
    pub node_id: String,
    /// The directory that is shared with the mounter. It has the socket for CSI calls, `csi.sock`.
    pub state_dir: PathBuf,
    /// The directory in which the kubelet looks for plugins.
    pub registration_dir: Option<PathBuf>,
    /// A directory with the credentials for requests that have no secrets.
    pub credentials: Option<PathBuf>,
    /// Comma-separated lists of options for every mount.
    pub mount_options: Vec<String>,
    /// The `heliofs` program that the node's mounts should run.
    pub program: PathBuf,
}

/// Runs the node plugin until `cancel`. Mounts keep running after that.
///
/// # Errors
///
/// Fails if a mount option is not allowed, or if the directories cannot be used.
pub async fn run(
    config: Config,
    ready: Readiness,
    cancel: CancellationToken,
) -> heliofs_sdk::Result {
    let options = split_options(&config.mount_options).map_err(|it| Error::usage(it.message()))?;
    if options.iter().any(|it| is_access_mode(it)) {
        return Err(Error::usage(
            "`ro` and `rw` are options of a volume, not of the plugin",
        ));
    }
    let state = StateDir::open(&config.state_dir)?;
    let path = state.csi_socket();
    let socket = (listen(&path).await?, path.as_path());
    let installed = state.install(&config.program);
    installed.while_(format_args!("install {}", state.program().display()))?;
    let mounter = Endpoint::from_shared(format!("unix://{}", state.mounter_socket().display()));
    let publisher = Publisher {
        mounter: MounterClient::new(mounter.while_("address the mounter")?.connect_lazy()),
        state,
        options,
    };
    let unregistered = "not registered with the kubelet yet".to_owned();
    let (problem, registration) =
        watch::channel(config.registration_dir.as_ref().map(|_| unregistered));
    let (limit, mut limits) = watch::channel(None);
    let upkeep = async {
        let both = futures::future::join(
            upgrade(&publisher),
            check(&publisher, registration, &limit, ready),
        );
        cancel.run_until_cancelled(both).await;
        Ok(())
    };
    let register = async {
        let Some(directory) = &config.registration_dir else {
            return Ok(());
        };
        let registrar = Registrar {
            driver: config.driver.clone(),
            endpoint: path.display().to_string(),
            problem,
        };
        // The kubelet sends the socket's percent-encoded path as the HTTP/2 authority. The server
        // accepts percent signs only in user information, which is what precedes an `@`.
        let own = directory.join(format!("{}@registration.sock", config.driver));
        let routes = Routes::new(RegistrationServer::new(registrar));
        // The kubelet asks for the volume limit only when it finds a new socket, so the socket
        // appears once the limit is known, and is replaced when a new mounter has another.
        cancel.run_until_cancelled(limits.changed()).await;
        while !cancel.is_cancelled() {
            let outdated = cancel.child_token();
            let expire = async {
                outdated.run_until_cancelled(limits.changed()).await;
                outdated.cancel();
                Ok::<(), Error>(())
            };
            let socket = (listen(&own).await?, own.as_path());
            tokio::try_join!(serve(socket, routes.clone(), &outdated), expire)?;
        }
        Ok::<(), Error>(())
    };
    let name = config.driver.clone();
    let service = Service {
        node_id: config.node_id.clone(),
        credentials: config.credentials.clone(),
        publisher: publisher.clone(),
        turns: Turns::default(),
    };
    let routes =
        Routes::new(IdentityServer::new(Plugin { name })).add_service(NodeServer::new(service));
    tokio::try_join!(serve(socket, routes, &cancel), register, upkeep).map(drop)
}

/// Has the mounter hand the node's mounts over to this plugin's program, and retries until it has.
async fn upgrade(publisher: &Publisher) {
    while let Err(status) = publisher.mounter.clone().upgrade(UpgradeRequest {}).await {
        let status = from_mounter(status);
        if status.code() == Code::Unavailable {
            tokio::time::sleep(CHECK_PAUSE).await;
        } else {
            tracing::warn!(
                why = status.message(),
                "some mounts still run an earlier program"
            );
            tokio::time::sleep(UPGRADE_PAUSE).await;
        }
    }
    tracing::info!("all mounts run this plugin's program");
}

/// The plugin is ready while it is registered and its mounter responds.
async fn check(
    publisher: &Publisher,
    registration: watch::Receiver<Option<String>>,
    limit: &watch::Sender<Option<i64>>,
    ready: Readiness,
) {
    loop {
        match publisher.volumes_max().await {
            Ok(volumes) => {
                limit.send_if_modified(|known| known.replace(volumes) != Some(volumes));
                ready.set(registration.borrow().clone());
            }
            Err(status) => ready.set(Some(status.message().to_owned())),
        }
        tokio::time::sleep(CHECK_PAUSE).await;
    }
}

struct Service {
    node_id: String,
    credentials: Option<PathBuf>,
    publisher: Publisher,
    turns: Turns,
}

/// The path as the mount table spells it. The last component is left alone, because a dead mount
/// cannot be examined.
fn resolve(path: &str) -> Outcome<PathBuf> {
    require("the path", path)?;
    let path = Path::new(path);
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if path.is_absolute() => {
            // Nothing is mounted below a parent that cannot be resolved.
            Ok(parent
                .canonicalize()
                .unwrap_or_else(|_| parent.to_owned())
                .join(name))
        }
        _ => Err(Status::invalid_argument("the path must be absolute")),
    }
}

#[tonic::async_trait]
impl Node for Service {
    async fn node_publish_volume(&self, request: Request<csi::PublishRequest>) -> Reply<Empty> {
        let request = request.into_inner();
        require("the volume id", &request.volume_id)?;
        let target = resolve(&request.target_path)?;
        let mut usage = Usage::of(&request.volume_capability.unwrap_or_default())?;
        check_attributes(&request.volume_context)?;
        let id = VolumeId::parse(&request.volume_id).map_err(Status::not_found)?;
        let credentials = Credentials::new(request.secrets, self.credentials.as_deref())?;
        // A snapshot is a clone, which only this keeps unchanged.
        usage.read_only =
            usage.read_only || request.readonly || is_in_snapshot(&credentials, &id).await?;
        let wanted = Publication {
            id,
            handle: request.volume_id.clone(),
            target,
            usage,
            credentials,
        };
        let publisher = self.publisher.clone();
        let work = async move { publisher.publish(&wanted).await };
        self.turns.run(&request.volume_id, work).await?;
        Ok(Response::new(Empty {}))
    }

    async fn node_unpublish_volume(&self, request: Request<csi::UnpublishRequest>) -> Reply<Empty> {
        let request = request.into_inner();
        require("the volume id", &request.volume_id)?;
        let target = resolve(&request.target_path)?;
        let (publisher, handle) = (self.publisher.clone(), request.volume_id.clone());
        let work = async move { publisher.unpublish(&handle, &target).await };
        self.turns.run(&request.volume_id, work).await?;
        Ok(Response::new(Empty {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::StatsRequest>,
    ) -> Reply<csi::StatsResponse> {
        let csi::StatsRequest {
            volume_id,
            volume_path,
        } = request.into_inner();
        require("the volume id", &volume_id)?;
        require("the path", &volume_path)?;
        let absent = || Status::not_found(format!("{volume_id} is not mounted at {volume_path}"));
        let path = resolve(&volume_path).map_err(|_| absent())?;
        let source = self
            .publisher
            .source(&MountTable::read()?, &volume_id, &path)?;
        source.ok_or_else(absent)?;
        let found = mount_table::usage(&path).await.map_err(|errno| {
            Status::unavailable(format!(
                "the mount of {volume_id} does not respond: {errno}"
            ))
        })?;
        let entry = |unit: Unit, size: u64, [total, free, available]: [u64; 3]| {
            let scale = |count: u64| count.saturating_mul(size).try_into().unwrap_or(i64::MAX);
            csi::VolumeUsage {
                available: scale(available),
                total: scale(total),
                used: scale(total.saturating_sub(free)),
                unit: unit.into(),
            }
        };
        let blocks = [
            found.blocks(),
            found.blocks_free(),
            found.blocks_available(),
        ];
        let inodes = [found.files(), found.files_free(), found.files_free()];
        let usage = vec![
            entry(Unit::Bytes, found.fragment_size(), blocks),
            entry(Unit::Inodes, 1, inodes),
        ];
        Ok(Response::new(csi::StatsResponse { usage }))
    }

    async fn node_get_capabilities(&self, _: Request<Empty>) -> Reply<csi::NodeCapabilities> {
        let all = [rpc::Type::GetVolumeStats, rpc::Type::VolumeMountGroup].map(|it| {
            let rpc = Some(Rpc { r#type: it.into() });
            csi::NodeCapability { rpc }
        });
        let capabilities = all.to_vec();
        Ok(Response::new(csi::NodeCapabilities { capabilities }))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Reply<csi::NodeInfo> {
        Ok(Response::new(csi::NodeInfo {
            node_id: self.node_id.clone(),
            max_volumes_per_node: self.publisher.volumes_max().await?,
        }))
    }
}
