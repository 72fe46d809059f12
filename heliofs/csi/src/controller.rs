//! The CSI Controller service.

mod provisioned;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use heliofs_admin::volume::format::is_name;
use heliofs_sdk::internal::VolumePath;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use self::provisioned::{Capacity, DATA};
pub(crate) use self::provisioned::{MARKER, is_in_snapshot};
use crate::backend::Backend;
use crate::capability::{Usage, check_attributes, is_from_kubernetes};
use crate::claims;
use crate::credentials::{Credentials, Secrets};
use crate::identity::Plugin;
use crate::serve::{Readiness, listen, serve};
use crate::status::{Outcome, Reply, require};
use crate::turns::Turns;
use crate::volume_id::{SNAPSHOT_SUFFIX, VolumeId, fingerprint, is_component};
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

    /// Deletes a volume or a snapshot once nothing is being copied from it.
    async fn delete(&self, id: VolumeId, secrets: Secrets) -> Outcome {
        let credentials = self.credentials(secrets)?;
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
        Ok(())
    }

    /// Looks up an existing snapshot.
    pub(crate) async fn find_snapshot(&self, id: &str, secrets: Secrets) -> Outcome<csi::Snapshot> {
        let id = parse_snapshot(id)?;
        let backend = Backend::open(&self.credentials(secrets)?, &id.volume).await?;
        let found = provisioned::describe(&backend, &id).await;
        backend.close(found).await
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
    let Ok(directory) = VolumePath::parse(directory) else {
        return invalid("the parameter `directory` must not contain `..`".to_owned());
    };
    let names = directory.names().map(String::from_utf8_lossy);
    let path: Vec<String> = names.map(String::from).collect();
    // Names that start with a dot include the trash and the snapshots.
    if !path
        .iter()
        .all(|it| is_component(it) && !it.starts_with('.'))
    {
        return invalid(
            "the parameter `directory` must not contain `#` or names that start with a dot".into(),
        );
    }
    id_below(volume, path, name, "")
}

/// The id of the snapshot `name`, which is stored beside its source.
pub(crate) fn snapshot_id(name: &str, source: &VolumeId) -> Outcome<VolumeId> {
    let parent = &source.path[..source.path.len().saturating_sub(2)];
    id_below(&source.volume, parent.to_vec(), name, SNAPSHOT_SUFFIX)
}

fn id_below(volume: &str, mut path: Vec<String>, name: &str, suffix: &str) -> Outcome<VolumeId> {
    // A name may be any text. No plain name starts with `_`, so the two forms cannot collide.
    // A snapshot's id must not be longer than that of a claim, so its name is always hashed.
    let is_plain = suffix.is_empty()
        && name.len() <= 48
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    path.push(match is_plain {
        true => name.to_owned(),
        false => format!("_{}{suffix}", fingerprint(name)),
    });
    path.push(DATA.to_owned());
    let volume = volume.to_owned();
    let id = VolumeId { volume, path };
    match id.to_string().len() <= ID_BYTES_MAX {
        true => Ok(id),
        false => Err(Status::invalid_argument(format!(
            "the volume handle would exceed {ID_BYTES_MAX} bytes: shorten the parameter `directory`"
        ))),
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

/// A call for volumes never finds a snapshot, and the reverse, so neither can delete the other.
fn parse_volume(text: &str) -> Outcome<VolumeId> {
    let id = VolumeId::parse(text).map_err(Status::not_found)?;
    if id.is_snapshot() {
        return Err(Status::not_found(format!(
            "{id} is a snapshot, not a volume"
        )));
    }
    Ok(id)
}

fn parse_snapshot(text: &str) -> Outcome<VolumeId> {
    let id = VolumeId::parse(text).ok().filter(VolumeId::is_snapshot);
    id.ok_or_else(|| Status::not_found(format!("`{text:.200}` is not a snapshot handle")))
}

/// The volume or snapshot that a new volume is to be cloned from.
fn source(source: &csi::VolumeContentSource) -> Outcome<VolumeId> {
    match &source.r#type {
        Some(volume_content_source::Type::Volume(it)) => parse_volume(&it.volume_id),
        Some(volume_content_source::Type::Snapshot(it)) => parse_snapshot(&it.snapshot_id),
        None => Err(Status::invalid_argument("the content source is empty")),
    }
}

/// Rejects a source in another heliofs volume. It is NOT_FOUND if it does not exist there either.
async fn check_source(credentials: &Credentials, id: &VolumeId, source: &VolumeId) -> Outcome {
    if source.volume == id.volume {
        return Ok(());
    }
    let backend = Backend::open(credentials, &source.volume).await?;
    let found = backend.require(source).await;
    backend.close(found).await?;
    Err(Status::invalid_argument(format!(
        "a clone shares its source's data, so it must be in the heliofs volume {}",
        source.volume
    )))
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
        let source = content_source.as_ref().map(source).transpose()?;
        let credentials = self.credentials(request.secrets)?;
        if let Some(source) = &source {
            check_source(&credentials, &id, source).await?;
        }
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
        if let Ok(id) = parse_volume(&request.volume_id) {
            self.delete(id, request.secrets).await?;
        }
        Ok(Response::new(Empty {}))
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Reply<csi::CreateSnapshotResponse> {
        let request = request.into_inner();
        require("the name", &request.name)?;
        require("the source volume id", &request.source_volume_id)?;
        if let Some(key) = request.parameters.keys().find(|it| !is_from_kubernetes(it)) {
            return Err(Status::invalid_argument(format!(
                "the parameter `{key:.80}` is unknown: snapshots have no parameters"
            )));
        }
        let source = parse_volume(&request.source_volume_id)?;
        let id = snapshot_id(&request.name, &source)?;
        let credentials = self.credentials(request.secrets)?;
        let (key, source_key) = (id.to_string(), source.to_string());
        let work = async move {
            let backend = Backend::open(&credentials, &id.volume).await?;
            let created = provisioned::snapshot(&backend, &id, &source).await;
            backend.close(created).await
        };
        let snapshot = Some(
            self.turns
                .run_reading(&key, Some(&source_key), work)
                .await?,
        );
        tracing::info!(snapshot = key, "created a snapshot");
        Ok(Response::new(csi::CreateSnapshotResponse { snapshot }))
    }

    async fn delete_snapshot(&self, request: Request<csi::DeleteSnapshotRequest>) -> Reply<Empty> {
        let request = request.into_inner();
        require("the snapshot id", &request.snapshot_id)?;
        if let Ok(id) = parse_snapshot(&request.snapshot_id) {
            self.delete(id, request.secrets).await?;
        }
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
        use rpc::Type::{CloneVolume, CreateDeleteSnapshot, CreateDeleteVolume, ExpandVolume};
        let all = [
            CreateDeleteVolume,
            CreateDeleteSnapshot,
            CloneVolume,
            ExpandVolume,
        ]
        .map(|it| {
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
        let id = parse_volume(&request.volume_id)?;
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
