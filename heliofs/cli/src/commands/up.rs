//! `heliofs up`: everything in one process: a metadata node, a directory as bucket, a mount, a console.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use heliofs_admin::backup;
use heliofs_admin::volume::{ClusterAccess, format};
use heliofs_console::{ClusterConfig, Console};
use heliofs_proto::ids::NodeId;
use heliofs_proto::v1::{StorageConfig, VolumeCreate, VolumeSettings};
use meta_client::{Cluster, ClusterError, ClusterOptions, MetaUrl, Region, Token};
use meta_server::NodeConfig;
use serde_json::json;

use crate::directories::data_home;
use crate::locate::connect::{self, Access, Target};
use crate::locate::control::Control;
use crate::locate::mounts::MountNote;
use crate::locate::storage;
use crate::service::console::{self, Bound, Served};
use crate::service::executor::{runtime, service_threads};
use crate::service::listen::Listen;
use crate::service::log::{self, Role};
use crate::service::mount::finish;
use crate::service::mount::options::{Scope, Serving, check_mount_point};
use crate::service::node;
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};

/// The volume's name.
const VOLUME: &str = "local";

// Names in the data directory.
const BUCKET: &str = "bucket";
const TOKEN: &str = "token";

/// Everything has a default.
#[derive(Args)]
pub(crate) struct Options {
    /// Directory for the metadata, the objects and the access token [default:
    /// ~/.local/share/heliofs].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The mount point. It is created if it is missing.
    #[arg(long, default_value = "heliofs", value_name = "DIR")]
    mount: PathBuf,
    /// Address of the metadata node, which other mounts can use too: HOST[:PORT] or :PORT. Port 0
    /// picks a free port.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "ADDR")]
    listen: Listen,
    /// Loopback address of the web console. Port 0 picks a free port.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "ADDR")]
    console: SocketAddr,
    /// Do not start the web console.
    #[arg(long, conflicts_with = "console")]
    no_console: bool,
    #[command(flatten)]
    serving: Serving,
}

pub(crate) fn run(options: &Options, json: bool, verbose: u8) -> Outcome {
    node::keep_private();
    let data_dir = match &options.data_dir {
        Some(directory) => {
            std::path::absolute(directory).while_(format_args!("use {}", directory.display()))?
        }
        None => data_home()?,
    };
    std::fs::create_dir_all(&data_dir).while_(format_args!("create {}", data_dir.display()))?;
    let log_file = data_dir.join("heliofs.log");
    log::start(Role::Service, verbose, Some(&log_file))?;
    // A dead mount gives another error, and the new one replaces it.
    let created = matches!(options.mount.try_exists(), Ok(false));
    if created {
        std::fs::create_dir_all(&options.mount)
            .while_(format_args!("create {}", options.mount.display()))?;
    }
    let commits = runtime(1)?;
    let serving = serve(options, &data_dir, log_file, commits.handle().clone(), json);
    let outcome = runtime(service_threads())?.block_on(serving);
    if created && let Err(error) = std::fs::remove_dir(&options.mount) {
        tracing::debug!(%error, "cannot remove the mount point");
    }
    outcome
}

/// The token in the data directory; made at the first start.
fn token(data_dir: &Path) -> Outcome<(Token, PathBuf)> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let path = data_dir.join(TOKEN);
    match std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
    {
        Ok(mut file) => {
            let written = writeln!(file, "{}", units::random_hex()).and_then(|()| file.sync_all());
            written.while_(format_args!("write {}", path.display()))?;
        }
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error).while_(format_args!("create {}", path.display())),
    }
    Ok((Token::from_file(&path)?, path))
}

/// The default mount point is not on the command line, so the user may not know how to change it.
fn suggest_flag(failure: Failure) -> Failure {
    let flag = "`--mount DIR` names another mount point";
    let hint = failure
        .hint_text()
        .map_or(flag.to_owned(), |first| format!("{first}; {flag}"));
    failure.hint(hint)
}

async fn serve(
    options: &Options,
    data_dir: &Path,
    log_file: PathBuf,
    commits: tokio::runtime::Handle,
    json: bool,
) -> Outcome {
    let mut stop = Stop::catch()?;
    let (token, token_file) = token(data_dir)?;
    let mount_point =
        check_mount_point(&options.mount.to_string_lossy(), false).map_err(suggest_flag)?;
    let console = match options.no_console {
        true => None,
        false => Some(console::bind(options.console, None).await?),
    };
    let mut config = NodeConfig::new(NodeId(1), data_dir.join("meta"), connect::secret_of(&token));
    config.raises_core_levels = true;
    config.listen = options.listen.resolve()?;
    // Alone in its cluster: nobody to wait for.
    config.raft.heartbeat = std::time::Duration::from_millis(50);
    config.raft.election_min = std::time::Duration::from_millis(150);
    config.raft.election_max = std::time::Duration::from_millis(300);
    let node = node::start(config, heliofs_backup::upload::CHECK_EVERY, commits).await?;
    node::regions::stand_by(&node, &token);
    let outcome = async {
        let address = node.local_addr().to_string();
        node::form(&node).await?;
        let peers = vec![address];
        let cluster = Cluster::new(peers.clone(), token.clone(), ClusterOptions::default());
        let url = MetaUrl { peers, volume: Some(VOLUME.to_owned()) };
        let target = Target { cluster: cluster.clone(), url: url.clone(), volume: VOLUME.to_owned() };
        ensure_volume(&target, data_dir).await?;
        let console = console.map(|it| start_console(it, &url.peers, token)).transpose()?;
        let link = console.as_ref().map(|(_, link)| link);
        let mut note = MountNote {
            mount_point,
            url: url.to_string(),
            pid: std::process::id(),
            token_file: Some(token_file.clone()),
            tls_ca: None,
            log_file: Some(log_file),
            ..MountNote::default()
        };
        let mut serving = options.serving.clone();
        serving.take_options(&mut Access::default(), Scope::Common, &[])?;
        if serving.passphrase.passphrase_file.is_some() || serving.passphrase.encrypt_key.is_some() {
            return Err(Failure::usage("the volume of `heliofs up` is not encrypted")
                .hint("create an encrypted volume with `heliofs format --encrypt`"));
        }
        if serving.settings.config.cache_dirs.is_empty() {
            serving.settings.config.cache_dirs.push(data_dir.join("cache"));
        }
        let volume = VOLUME.to_owned();
        let (mounted, counts) = serving.mount(vec![Region { cluster, volume }], &note).await?;
        note.device = mounted.device().map(str::to_owned);
        note.require_flags_of(&mounted.fs().session());
        let _noted = note.leave()?;
        let control = Control::listen(&note, counts);
        if json {
            output::line(json!({ "ready": { "mount_point": note.mount_point, "url": note.url, "token_file": token_file, "console": link } }))?;
        } else {
            output::line(format_args!(
                "heliofs is mounted at {}\ndata is stored in {}; Ctrl-C unmounts and stops\n\
                 other mounts join with: heliofs mount {} DIRECTORY --token-file {}",
                note.mount_point.display(),
                data_dir.display(),
                note.url,
                token_file.display()
            ))?;
            if let Some(link) = link {
                output::line(format_args!("the web console is at {link}"))?;
            }
        }
        tokio::select! {
            ended = finish(&mounted, &control, &mut stop) => ended.inspect_err(|failure| note.leave_end(failure)),
            // The mount goes with the future that held it: without its node it could only hang.
            why = node.failed() => Err(Failure::new(format!("the metadata node stopped: {why}"))
                .hint("synced data is in the data directory; the log says which record or file is damaged")),
        }
    }
    .await;
    let stopped = node.shutdown().await;
    outcome.and(stopped.while_("stop the metadata node cleanly"))
}

/// Returns the console, and a link that signs in without revealing the token.
fn start_console(bound: Bound, peers: &[String], token: Token) -> Outcome<(Served, String)> {
    let url = MetaUrl {
        peers: peers.to_vec(),
        volume: None,
    };
    let access = ClusterAccess {
        token,
        options: ClusterOptions::default(),
    };
    let mut console = Console::start(vec![ClusterConfig::new(Some("localhost"), url, access)?])?;
    let path = console.enable_link();
    let served = bound.serve(console);
    let link = format!("{}{path}", served.url);
    Ok((served, link))
}

/// Fails for a data directory that was copied or moved, because its volume would go on using the
/// bucket of the original.
fn expect_in_place(storage: &StorageConfig, data_dir: &Path) -> Outcome {
    let (recorded, own) = (Path::new(&storage.bucket), data_dir.join(BUCKET));
    let is_local = storage.storage == storage::Storage::File.name() && recorded.ends_with(BUCKET);
    let (Some(original), Ok(own)) = (recorded.parent().filter(|_| is_local), own.canonicalize())
    else {
        return Ok(());
    };
    let is_misplaced = match recorded.canonicalize() {
        // `config --bucket` may have moved the objects to a directory of that name.
        Ok(recorded) => recorded != own && original.join(TOKEN).exists(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    if !is_misplaced {
        return Ok(());
    }
    let (original, data_dir) = (original.display(), data_dir.display());
    Err(Failure::new(format!(
        "the volume in {data_dir} stores its objects in {}",
        recorded.display()
    ))
    .hint(format!(
        "if you have copied or moved {original}, put a symbolic link to {data_dir} in its place"
    )))
}

/// Creates the volume at the first start.
async fn ensure_volume(target: &Target, data_dir: &Path) -> Outcome {
    let cluster = &target.cluster;
    match cluster.get_volume(VOLUME).await {
        Ok(volume) => return expect_in_place(&volume.storage.unwrap_or_default(), data_dir),
        Err(ClusterError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let volume = VolumeCreate {
        name: VOLUME.to_owned(),
        storage: Some(StorageConfig {
            storage: storage::Storage::File.name().to_owned(),
            bucket: data_dir.join(BUCKET).to_string_lossy().into_owned(),
            uuid: units::random_hex(),
            segment_bytes: 4 << 20,
            ..StorageConfig::default()
        }),
        settings: Some(VolumeSettings {
            core_level: meta_core::limits::CORE_LEVEL_MAX,
            deletion_grace_seconds: 600,
            ..VolumeSettings::default()
        }),
        ..Default::default()
    };
    format::create(cluster, volume, false).await?;
    backup::settings::create(target, &Default::default())
        .await
        .map(drop)
}
