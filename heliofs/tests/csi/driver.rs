//! The processes of the CSI driver, and blocking calls to them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use heliofs_csi::wire::csi::controller_client::ControllerClient;
use heliofs_csi::wire::csi::node_client::NodeClient;
use heliofs_csi::wire::csi::volume_capability::access_mode::Mode;
use heliofs_csi::wire::csi::volume_capability::{AccessMode, AccessType, MountVolume};
use heliofs_csi::wire::csi::{self, volume_content_source};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::HELIOFS;
use crate::support::health::Monitor;
use crate::support::{Cluster, Process, scratch, wait_for};

pub(super) const VOLUME: &str = "photos";
pub(super) const MIB: i64 = 1 << 20;

pub(super) type Secrets = BTreeMap<String, String>;

pub(super) fn map(entries: &[(&str, &str)]) -> Secrets {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    entries.iter().map(owned).collect()
}

/// A Secret for the cluster, with the token in `token_file`.
pub(super) fn secrets(cluster: &Cluster, token_file: &Path) -> Secrets {
    let token = fs::read_to_string(token_file).unwrap();
    let mut secrets = map(&[("meta", &cluster.url()), ("token", &token)]);
    let ca = cluster
        .tls_ca
        .as_ref()
        .map(|ca| fs::read_to_string(ca).unwrap());
    secrets.extend(ca.map(|ca| ("ca.crt".to_owned(), ca)));
    secrets
}

pub(super) fn capability(options: &[&str], group: &str) -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_type: Some(AccessType::Mount(MountVolume {
            fs_type: String::new(),
            mount_flags: options.iter().map(|it| (*it).to_owned()).collect(),
            volume_mount_group: group.to_owned(),
        })),
        access_mode: Some(AccessMode {
            mode: Mode::MultiNodeMultiWriter.into(),
        }),
    }
}

pub(super) fn range(required_bytes: i64, limit_bytes: i64) -> Option<csi::CapacityRange> {
    Some(csi::CapacityRange {
        required_bytes,
        limit_bytes,
    })
}

pub(super) fn creation(name: &str, bytes: i64, secrets: &Secrets) -> csi::CreateVolumeRequest {
    csi::CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: range(bytes, 0),
        volume_capabilities: vec![capability(&[], "")],
        parameters: map(&[("volume", VOLUME)]),
        secrets: secrets.clone(),
        volume_content_source: None,
    }
}

pub(super) fn clone_of(
    source: &str,
    request: csi::CreateVolumeRequest,
) -> csi::CreateVolumeRequest {
    let volume_id = source.to_owned();
    let source =
        volume_content_source::Type::Volume(volume_content_source::VolumeSource { volume_id });
    csi::CreateVolumeRequest {
        volume_content_source: Some(csi::VolumeContentSource {
            r#type: Some(source),
        }),
        ..request
    }
}

#[track_caller]
pub(super) fn assert_fails<T: Debug>(outcome: Result<T, Status>, code: Code, message: &str) {
    let status = outcome.unwrap_err();
    assert_eq!(status.code(), code, "{status}");
    assert!(
        status.message().contains(message),
        "`{message}` is not in: {status}"
    );
}

/// One of the driver's processes, and a connection to it.
pub(super) struct Service {
    pub(super) process: Process,
    channel: Channel,
    runtime: tokio::runtime::Runtime,
}

impl Service {
    /// Runs `program csi ARGUMENTS` until it listens at `socket`.
    fn start(program: &Path, arguments: &[&str], socket: &Path, log: &Path) -> Self {
        let mut process = Process::start(arguments[0], log, program, |command| {
            command.arg("csi").args(arguments);
        });
        wait_for("the socket", Duration::from_secs(60), || {
            assert!(process.ended().is_none(), "{}", process.log_tail());
            UnixStream::connect(socket).ok()
        });
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let channel = runtime.block_on(connect(socket));
        Self {
            process,
            channel,
            runtime,
        }
    }

    pub(super) fn call<T>(
        &self,
        call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.runtime
            .block_on(call(self.channel.clone()))
            .map(Response::into_inner)
    }

    pub(super) fn stop(&mut self) {
        self.process.signal(Signal::SIGTERM);
        let ended = self.process.wait(Duration::from_secs(60));
        assert!(
            ended.success() || std::thread::panicking(),
            "{}",
            self.process.log_tail()
        );
    }
}

pub(super) async fn connect(socket: &Path) -> Channel {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
    endpoint.unwrap().connect_lazy()
}

pub(super) struct Controller {
    pub(super) service: Service,
    _scratch: tempfile::TempDir,
}

impl Controller {
    pub(super) fn start() -> Self {
        let scratch = scratch();
        let (socket, log) = (
            scratch.path().join("csi.sock"),
            scratch.path().join("controller.log"),
        );
        let arguments = ["controller", "-vv", "--socket", socket.to_str().unwrap()];
        Self {
            service: Service::start(Path::new(HELIOFS), &arguments, &socket, &log),
            _scratch: scratch,
        }
    }

    pub(super) fn create(&self, request: csi::CreateVolumeRequest) -> Result<csi::Volume, Status> {
        let created = self
            .service
            .call(async |it| ControllerClient::new(it).create_volume(request).await);
        created.map(|response| response.volume.unwrap())
    }

    pub(super) fn delete(&self, id: &str, secrets: &Secrets) -> Result<(), Status> {
        let request = csi::DeleteVolumeRequest {
            volume_id: id.to_owned(),
            secrets: secrets.clone(),
        };
        self.service
            .call(async |it| ControllerClient::new(it).delete_volume(request).await)
            .map(drop)
    }

    pub(super) fn snapshot(
        &self,
        name: &str,
        source: &str,
        secrets: &Secrets,
    ) -> Result<csi::Snapshot, Status> {
        let request = csi::CreateSnapshotRequest {
            source_volume_id: source.to_owned(),
            name: name.to_owned(),
            secrets: secrets.clone(),
            ..Default::default()
        };
        self.service
            .call(async |it| ControllerClient::new(it).create_snapshot(request).await)
            .map(|response| response.snapshot.unwrap())
    }

    pub(super) fn delete_snapshot(&self, id: &str, secrets: &Secrets) -> Result<(), Status> {
        let request = csi::DeleteSnapshotRequest {
            snapshot_id: id.to_owned(),
            secrets: secrets.clone(),
        };
        self.service
            .call(async |it| ControllerClient::new(it).delete_snapshot(request).await)
            .map(drop)
    }

    pub(super) fn expand(
        &self,
        id: &str,
        capacity_range: Option<csi::CapacityRange>,
        secrets: &Secrets,
    ) -> Result<i64, Status> {
        let request = csi::ExpandRequest {
            volume_id: id.to_owned(),
            capacity_range,
            secrets: secrets.clone(),
            volume_capability: None,
        };
        let expand = async |it| {
            ControllerClient::new(it)
                .controller_expand_volume(request)
                .await
        };
        self.service
            .call(expand)
            .map(|response| response.capacity_bytes)
    }

    pub(super) fn validate(
        &self,
        id: &str,
        volume_capabilities: Vec<csi::VolumeCapability>,
        secrets: &Secrets,
    ) -> Result<csi::ValidateResponse, Status> {
        let request = csi::ValidateRequest {
            volume_id: id.to_owned(),
            volume_capabilities,
            secrets: secrets.clone(),
            ..Default::default()
        };
        self.service.call(async |it| {
            ControllerClient::new(it)
                .validate_volume_capabilities(request)
                .await
        })
    }
}

/// A node plugin and its mounter.
pub(super) struct Node {
    pub(super) plugin: Service,
    pub(super) mounter: Service,
    pub(super) metrics: Monitor,
    mounts: u64,
    scratch: tempfile::TempDir,
}

impl Node {
    pub(super) fn start() -> Self {
        Self::with_memory_for(3)
    }

    pub(super) fn with_memory_for(mounts: u64) -> Self {
        let scratch = scratch();
        fs::create_dir(scratch.path().join("pods")).unwrap();
        let metrics = Monitor::on_free_port();
        Self {
            mounter: Self::start_mounter(scratch.path(), &metrics, mounts),
            metrics,
            mounts,
            plugin: Self::start_plugin(scratch.path(), Path::new(HELIOFS)),
            scratch,
        }
    }

    fn start_mounter(root: &Path, metrics: &Monitor, mounts: u64) -> Service {
        // A mount counts as twice its buffer plus 100 MiB.
        let limit = format!("--memory-limit={}M", mounts * 164);
        let directories =
            ["state", "secrets", "cache"].map(|it| format!("--{it}-dir={}/{it}", root.display()));
        let mut arguments = vec!["mounter", "-vv", &limit, "--idle-cache-size=3M"];
        arguments.extend(metrics.flags());
        arguments.extend(directories.iter().map(String::as_str));
        let socket = root.join("state/mounter.sock");
        Service::start(
            Path::new(HELIOFS),
            &arguments,
            &socket,
            &root.join("mounter.log"),
        )
    }

    fn start_plugin(root: &Path, program: &Path) -> Service {
        let state = format!("--state-dir={}/state", root.display());
        let registration = format!("--registration-dir={}", root.display());
        let options = "--mount-options=buffer-size=32M,free-space-ratio=0";
        let arguments = [
            "node",
            "-vv",
            "--node-id=worker",
            &state,
            &registration,
            options,
        ];
        let log = root.join("plugin.log");
        fs::write(&log, "").unwrap();
        Service::start(program, &arguments, &root.join("state/csi.sock"), &log)
    }

    /// Kills the plugin, and starts `program` in its place.
    pub(super) fn replace_plugin(&mut self, program: &Path) {
        self.plugin.process.kill();
        self.plugin = Self::start_plugin(self.scratch.path(), program);
    }

    pub(super) fn restart_mounter(&mut self) {
        self.mounter.stop();
        self.mounter = Self::start_mounter(self.scratch.path(), &self.metrics, self.mounts);
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    pub(super) fn target(&self, pod: &str) -> PathBuf {
        self.path("pods").join(pod)
    }

    /// The entries of one of the node's directories.
    pub(super) fn list(&self, name: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path(name)).into_iter().flatten();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    pub(super) fn publication(
        &self,
        id: &str,
        pod: &str,
        secrets: &Secrets,
    ) -> csi::PublishRequest {
        csi::PublishRequest {
            volume_id: id.to_owned(),
            target_path: self.target(pod).display().to_string(),
            volume_capability: Some(capability(&[], "")),
            secrets: secrets.clone(),
            ..Default::default()
        }
    }

    pub(super) fn publish(&self, request: csi::PublishRequest) -> Result<PathBuf, Status> {
        let target = PathBuf::from(&request.target_path);
        let publish = async |it| NodeClient::new(it).node_publish_volume(request).await;
        self.plugin.call(publish).map(|_| target)
    }

    pub(super) fn unpublish(&self, id: &str, target: &Path) -> Result<(), Status> {
        let request = csi::UnpublishRequest {
            volume_id: id.to_owned(),
            target_path: target.display().to_string(),
        };
        self.plugin
            .call(async |it| NodeClient::new(it).node_unpublish_volume(request).await)
            .map(drop)
    }

    pub(super) fn stats(&self, id: &str, path: &Path) -> Result<Vec<csi::VolumeUsage>, Status> {
        let request = csi::StatsRequest {
            volume_id: id.to_owned(),
            volume_path: path.display().to_string(),
        };
        let stats = async |it| NodeClient::new(it).node_get_volume_stats(request).await;
        self.plugin.call(stats).map(|response| response.usage)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for target in self.list("pods") {
            // It fails for a directory that is not mounted.
            umount2(&target, MntFlags::MNT_DETACH).ok();
        }
        self.mounter.stop();
    }
}
