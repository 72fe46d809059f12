//! The CSI Controller service.

mod provisioned;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use heliofs_admin::volume::format::is_name;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

pub(crate) use self::provisioned::MARKER;
use self::provisioned::{Capacity, DATA};
use crate::backend::Backend;
use crate::capability::{Usage, check_attributes, is_from_kubernetes};
use crate::claims;
use crate::credentials::{Credentials, Secrets};
use crate::identity::Plugin;
use crate::serve::{Readiness, listen, serve};
use crate::status::{Outcome, Reply, require};
use crate::turns::Turns;
use crate::volume_id::{VolumeId, fingerprint, is_component};
use crate::wire::csi::controller_capability::{Rpc, rpc};
use crate::wire::csi::controller_server::{Controller, ControllerServer};
use crate::wire::csi::identity_server::IdentityServer;
use crate::wire::csi::{self, Empty, volume_content_source};

/// The specification's limit on the length of a string.
const ID_BYTES_MAX: usize = 128;

/// The settings of the controller.
pub struct Config {
    /// The driver's name in Kubernetes.
    pub driver: String,
    /// The socket for CSI calls.
    pub socket: PathBuf,
    /// A directory with the credentials for requests that have no secrets.
    pub credentials: Option<PathBuf>,
    /// Whether to watch PersistentVolumeClaims in place of the standard sidecars.
    pub watch_claims: bool,
}

/// Runs the controller until `cancel`.
///
/// # Errors
///
/// Fails if it cannot listen, or is to watch claims outside a Kubernetes pod.
pub async fn run(
    config: Config,
    ready: Readiness,
    cancel: CancellationToken,
) -> heliofs_sdk::Result {
    let service = Arc::new(Service {
        credentials: config.credentials,
        turns: Turns::default(),
    });
    let socket = (listen(&config.socket).await?, config.socket.as_path());
    let name = config.driver.clone();
    let routes = Routes::new(IdentityServer::new(Plugin { name }))
        .add_service(ControllerServer::from_arc(Arc::clone(&service)));
    if !config.watch_claims {
        ready.set(None);
        return serve(socket, routes, &cancel).await;
    }
    let watcher = claims::Watcher::new(config.driver, service)?;
    let watching = watcher.run(ready, cancel.clone()).map(Ok);
    tokio::try_join!(serve(socket, routes, &cancel), watching).map(drop)
}

pub(crate) struct Service {
    credentials: Option<PathBuf>,
    turns: Turns,
}

impl Service {
    fn credentials(&self, secrets: Secrets) -> Outcome<Credentials> {
        Credentials::new(secrets, self.credentials.as_deref())
    }
}

/// The id of the volume `name` in a StorageClass with these parameters.
fn new_id(name: &str, parameters: &BTreeMap<String, String>) -> Outcome<VolumeId> {
    let invalid = |why: String| Err(Status::invalid_argument(why));
    let is_known = |key: &str| matches!(key, "volume" | "directory") || is_from_kubernetes(key);
    if let Some(key) = parameters.keys().find(|key| !is_known(key)) {
        return invalid(format!(
            "the parameter `{key:.80}` is unknown: use `volume` and `directory`"
        ));
    }
    let Some(volume) = parameters.get("volume").filter(|it| is_name(it)) else {
        return invalid("the parameter `volume` must be the name of a heliofs volume".to_owned());
    };
    let directory = parameters
        .get("directory")
        .map_or("kubernetes", String::as_str);
    let names = directory.split('/').filter(|it| !it.is_empty());
    let mut path: Vec<String> = names.map(str::to_owned).collect();
    // Names that start with a dot include the trash and the snapshots.
    if !path
        .iter()
        .all(|it| is_component(it) && !it.starts_with('.'))
    {
        return invalid(
            "the parameter `directory` must not contain `#` or names that start with a dot".into(),
        );
    }
    // A name may be any text. No plain name starts with `_`, so the two forms cannot collide.
    let is_plain = name.len() <= 48
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    path.push(match is_plain {
        true => name.to_owned(),
        false => format!("_{}", fingerprint(name)),
    });
    path.push(DATA.to_owned());
    let volume = volume.clone();
    let id = VolumeId { volume, path };
    match id.to_string().len() <= ID_BYTES_MAX {
        true => Ok(id),
        false => invalid(format!(
            "the volume handle would exceed {ID_BYTES_MAX} bytes: shorten the parameter `directory`"
        )),
    }
}

fn capacity(range: csi::CapacityRange) -> Outcome<Capacity> {
    match (
        range.required_bytes.try_into(),
        range.limit_bytes.try_into(),
    ) {
        (Ok(min), Ok(max)) if max == 0 || min <= max => Ok(Capacity { min, max }),
        _ => Err(Status::invalid_argument(
            "the capacity must not be negative or exceed its limit",
        )),
    }
}

/// The volume that `id` is to be cloned from.
fn source(id: &VolumeId, source: &csi::VolumeContentSource) -> Outcome<VolumeId> {
    let Some(volume_content_source::Type::Volume(source)) = &source.r#type else {
        return Err(Status::invalid_argument(
            "only another volume can be the source of a volume",
        ));
    };
    let source = VolumeId::parse(&source.volume_id).map_err(Status::not_found)?;
    match source.volume == id.volume {
        true => Ok(source),
        false => Err(Status::invalid_argument(format!(
            "a clone shares its source's data, so it must be in the heliofs volume {}",
            source.volume
        ))),
    }
}

#[tonic::async_trait]
impl Controller for Service {
    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Reply<csi::CreateVolumeResponse> {
        let request = request.into_inner();
        require("the name", &request.name)?;
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("the capabilities are missing"));
        }
        for capability in &request.volume_capabilities {
            Usage::of(capability)?;
        }
        let id = new_id(&request.name, &request.parameters)?;
        let capacity = capacity(request.capacity_range.unwrap_or_default())?;
        let content_source = request.volume_content_source;
        let source = content_source
            .as_ref()
            .map(|it| source(&id, it))
            .transpose()?;
        let credentials = self.credentials(request.secrets)?;
        let volume_id = id.to_string();
        let source_id = source.as_ref().map(VolumeId::to_string);
        let work = async move {
            let backend = Backend::open(&credentials, &id.volume).await?;
            let created = provisioned::create(&backend, &id, capacity, source.as_ref()).await;
            backend.close(created).await
        };
        let bytes = self
            .turns
            .run_reading(&volume_id, source_id.as_deref(), work)
            .await?;
        tracing::info!(volume = volume_id, bytes, "created a volume");
        let volume = Some(csi::Volume {
            capacity_bytes: bytes.try_into().unwrap_or(i64::MAX),
            volume_id,
            content_source,
        });
        Ok(Response::new(csi::CreateVolumeResponse { volume }))
    }

    async fn delete_volume(&self, request: Request<csi::DeleteVolumeRequest>) -> Reply<Empty> {
        let request = request.into_inner();
        require("the volume id", &request.volume_id)?;
        // The specification requires success for a volume that does not exist.
        let Ok(id) = VolumeId::parse(&request.volume_id) else {
            return Ok(Response::new(Empty {}));
        };
        let credentials = self.credentials(request.secrets)?;
        let key = id.to_string();
        let work = async move {
            let backend = match Backend::open(&credentials, &id.volume).await {
                Err(status) if status.code() == Code::NotFound => {
                    tracing::warn!(volume = %id, "nothing to delete: the cluster has no such volume");
                    return Ok(());
                }
                opened => opened?,
            };
            let deleted = provisioned::delete(&backend, &id).await;
            backend.close(deleted).await
        };
        self.turns.run(&key, work).await?;
        tracing::info!(volume = key, "deleted a volume");
        Ok(Response::new(Empty {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateRequest>,
    ) -> Reply<csi::ValidateResponse> {
        let request = request.into_inner();
        require("the volume id", &request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("the capabilities are missing"));
        }
        let id = VolumeId::parse(&request.volume_id).map_err(Status::not_found)?;
        let backend = Backend::open(&self.credentials(request.secrets)?, &id.volume).await?;
        let found = backend.require(&id).await;
        backend.close(found).await?;
        let mut capabilities = request.volume_capabilities.iter();
        let checked = capabilities.try_for_each(|it| Usage::of(it).map(drop));
        let mut response = csi::ValidateResponse::default();
        match checked.and_then(|()| check_attributes(&request.volume_context)) {
            Ok(()) => {
                response.confirmed = Some(csi::validate_response::Confirmed {
                    volume_context: request.volume_context,
                    volume_capabilities: request.volume_capabilities,
                });
            }
            Err(status) => response.message = status.message().to_owned(),
        }
        Ok(Response::new(response))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<Empty>,
    ) -> Reply<csi::ControllerCapabilities> {
        use rpc::Type::{CloneVolume, CreateDeleteVolume, ExpandVolume};
        let all = [CreateDeleteVolume, CloneVolume, ExpandVolume].map(|it| {
            let rpc = Some(Rpc { r#type: it.into() });
            csi::ControllerCapability { rpc }
        });
        let capabilities = all.to_vec();
        Ok(Response::new(csi::ControllerCapabilities { capabilities }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ExpandRequest>,
    ) -> Reply<csi::ExpandResponse> {
        let request = request.into_inner();
        require("the volume id", &request.volume_id)?;
        let capacity = capacity(request.capacity_range.unwrap_or_default())?;
        if (capacity.min, capacity.max) == (0, 0) {
            return Err(Status::invalid_argument("the capacity is missing"));
        }
        request
            .volume_capability
            .as_ref()
            .map(Usage::of)
            .transpose()?;
        let id = VolumeId::parse(&request.volume_id).map_err(Status::not_found)?;
        let credentials = self.credentials(request.secrets)?;
        let key = id.to_string();
        let work = async move {
            let backend = Backend::open(&credentials, &id.volume).await?;
            let expanded = provisioned::expand(&backend, &id, capacity).await;
            backend.close(expanded).await
        };
        let bytes = self.turns.run(&key, work).await?;
        tracing::info!(volume = key, bytes, "expanded a volume");
        Ok(Response::new(csi::ExpandResponse {
            capacity_bytes: bytes.try_into().unwrap_or(i64::MAX),
            node_expansion_required: false,
        }))
    }
}
