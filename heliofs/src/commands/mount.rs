//! `heliofs mount`: serves a volume at a directory until it is unmounted.

mod past;
pub(crate) mod worker;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use meta_client::url::show_list;
use meta_client::{ClusterError, MetaUrl, Region};
use serde_json::json;

use crate::service::executor::{runtime, service_threads};
use crate::service::log::{self, Role};
use crate::service::mount::options::{self, Serving, check_mount_point};
use crate::service::mount::{finish, keeper, program, subdir};
use crate::service::signals::Stop;
use crate::service::{background, service_manager};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;
use crate::target::connect::{Access, Target};
use crate::target::control::Control;
use crate::target::mounts::MountNote;
use crate::target::saved;

/// What to mount where, and how.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The volume, as META-URL NAME, as helio://HOST[,HOST…]/NAME, or as a name saved with `heliofs
    /// auth`. With several comma-separated helio://…/NAME, the mount uses the cluster that writes
    /// the volume, also after a promotion. With --at, it can also be BUCKET NAME.
    #[arg(value_name = "META-URL")]
    first: String,
    /// The volume's name, or the mount point if only two arguments are given.
    #[arg(value_name = "NAME")]
    second: String,
    /// The directory to mount on.
    #[arg(value_name = "MOUNTPOINT")]
    third: Option<String>,
    /// Run in the background, and return once the volume is mounted.
    #[arg(short = 'd', long)]
    background: bool,
    /// Mount the volume read-only, as its backup has it at this time or mark. Examples: `14:30`,
    /// `yesterday 14:30`, `2026-11-22T13:30:05Z`, `20m ago`, `latest`.
    #[arg(long, value_name = "TIME|MARK", allow_hyphen_values = true)]
    at: Option<String>,
    #[command(flatten)]
    serving: Serving,
    #[command(flatten)]
    own: Own,
    /// Log to this file [default with -d: /var/log/heliofs.log, or ~/.local/state/heliofs/mount.log
    /// for other users than root].
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
}

/// The options that `up` and `gateway` do not share.
#[derive(Args, Clone, Debug)]
struct Own {
    /// Mount only this directory of the volume. It must exist. This limits what the mount shows,
    /// but not what its access token can reach.
    #[arg(long, value_name = "PATH", value_parser = subdir::parse)]
    subdir: Option<PathBuf>,
    /// Upgrade the mount, as `heliofs upgrade` does, whenever its program file is replaced.
    #[arg(long)]
    auto_upgrade: bool,
    /// Serve the mount in a single process. It can then neither be upgraded nor recover from a crash.
    #[arg(long)]
    no_keeper: bool,
    /// The path by which the parent of a background mount was started.
    #[arg(long, hide = true)]
    installed_as: Option<PathBuf>,
}

impl Own {
    fn take(&mut self, name: &str, value: Option<&str>) -> Option<Result<(), String>> {
        match name {
            "subdir" => {
                return Some(
                    subdir::parse(value.unwrap_or_default()).map(|it| self.subdir = Some(it)),
                );
            }
            "auto-upgrade" | "no-auto-upgrade" => self.auto_upgrade = name == "auto-upgrade",
            "no-keeper" => self.no_keeper = true,
            _ => return None,
        }
        Some(Ok(()))
    }
}

impl Options {
    /// Why the mount runs without a keeper, which is also why it cannot be upgraded.
    fn without_keeper(&self) -> Option<&'static str> {
        if self.at.is_some() {
            return Some("it shows a backup, which is served from inside its process");
        }
        self.own
            .no_keeper
            .then_some("it was mounted with --no-keeper")
    }

    /// Takes what `-o` says.
    ///
    /// Errors: an option that no mount has, or options that contradict each other.
    pub(crate) fn take_options(&mut self) -> Outcome {
        let own = &mut |name: &str, value: Option<&str>| self.own.take(name, value);
        self.serving.take_options_with(&mut self.access, own)?;
        match self.without_keeper() {
            Some(why) if self.own.auto_upgrade => Err(Failure::usage(format!(
                "--auto-upgrade does not work for this mount: {why}"
            ))),
            _ => Ok(()),
        }
    }

    /// Applies the `-o` list of an upgrade.
    fn change(&mut self, list: &str) -> Outcome {
        self.serving.change(list, &mut self.access);
        self.take_options()
    }

    fn mount_point(&self) -> &str {
        self.third.as_ref().unwrap_or(&self.second)
    }

    /// Adds what `heliofs auth` has saved, if the volume is named by a saved name. Returns whether
    /// the token comes from there.
    fn use_saved(&mut self) -> Outcome<bool> {
        let Some(saved) = saved::find(&self.first)?.filter(|_| self.third.is_none()) else {
            return Ok(false);
        };
        self.serving.buckets = self.serving.buckets.clone().or_saved(&self.first)?;
        self.access = self
            .access
            .or_file(Some(saved.token_file))
            .or_ca(saved.tls_ca);
        Ok(self.access.token.is_none())
    }

    fn targets(&self) -> Outcome<Vec<Target>> {
        let name = self.third.as_ref().map(|_| self.second.as_str());
        self.access.targets(&self.first, name)
    }

    fn log_file(&self) -> Option<PathBuf> {
        let default = || background::is_child().then(options::default_log_file);
        self.log_file.clone().or_else(default)
    }

    /// The mount's note, without what is only known once it is mounted.
    fn note(&self, mount_point: PathBuf) -> Outcome<MountNote> {
        Ok(MountNote {
            mount_point,
            pid: std::process::id(),
            token_file: self.access.token_file.clone().map(absolute).transpose()?,
            tls_ca: self.access.tls_ca.clone().map(absolute).transpose()?,
            log_file: self.log_file(),
            subdir: self.own.subdir.clone().filter(|it| it.parent().is_some()),
            ..MountNote::default()
        })
    }
}

pub(crate) fn run(
    mut options: Options,
    bucket_ca: Option<PathBuf>,
    json: bool,
    verbose: u8,
) -> Outcome {
    options.take_options()?;
    let child = background::is_child();
    if child {
        background::leave_directory()?;
    }
    if options.without_keeper().is_none() && (child || !options.background) {
        // The worker reads the secrets, which may come from a pipe, and reports what is wrong.
        log::start(Role::Service, verbose, options.log_file().as_deref())?;
        let program = options
            .own
            .installed_as
            .clone()
            .map_or_else(program::installed, Ok)?;
        return keeper::run(
            program,
            absolute(options.mount_point().into())
                .unwrap_or_default()
                .into(),
        );
    }
    // The background process finds it for itself, so that no secret is in its arguments.
    let typed = options.use_saved()?.then(|| options.first.clone());
    // What is wrong here is said before anything runs.
    let targets = match options.at {
        Some(_) => Vec::new(),
        None => options.targets()?,
    };
    let mount_point = check_mount_point(options.mount_point())?;
    if options.background && !child {
        let place = match &options.at {
            Some(at) => past::child_arguments(&options, at)?,
            None => vec![typed.unwrap_or_else(|| show_urls(&targets)).into()],
        };
        let mut arguments = child_arguments(&options, place, &mount_point, verbose);
        arguments.extend(["--installed-as".into(), program::installed()?.into()]);
        let mut environment = options.serving.buckets.to_environment();
        environment.extend(absolute_cloud_files()?);
        if let Some(file) = bucket_ca {
            environment.push(("HELIOFS_BUCKET_CA", absolute(file)?.into()));
        }
        let token = options.access.token.clone();
        environment.extend(token.map(|token| ("HELIOFS_BACKGROUND_TOKEN", token.into())));
        let (pid, ready) = background::spawn(&arguments, environment)?;
        if json {
            return output::print_json(&ready);
        }
        return output::line(format_args!("{} (process {pid})", show_ready(&ready)));
    }
    log::start(Role::Service, verbose, options.log_file().as_deref())?;
    let note = options.note(mount_point)?;
    let runtime = runtime(service_threads())?;
    if let Some(at) = &options.at {
        return runtime.block_on(past::mount(&options, at, note, json));
    }
    log::name_volume(&targets[0].volume);
    runtime.block_on(serve_alone(&options, targets, note, json))
}

fn show_ready(ready: &serde_json::Value) -> String {
    let text = |field: &str| ready[field].as_str();
    let at = text("at").map(|at| format!(", read-only and as it was after the change of {at}"));
    let [volume, place] = ["volume", "mount_point"].map(|it| text(it).unwrap_or_default());
    format!("mounted {volume} at {place}{}", at.unwrap_or_default())
}

fn show_urls(targets: &[Target]) -> String {
    let urls: Vec<MetaUrl> = targets.iter().map(|target| target.url.clone()).collect();
    show_list(&urls)
}

fn absolute(path: PathBuf) -> Outcome<PathBuf> {
    std::path::absolute(&path).while_(format_args!("resolve {}", path.display()))
}

/// The clouds' variables that name files, for a process that leaves the working directory.
fn absolute_cloud_files() -> Outcome<Vec<(&'static str, OsString)>> {
    let mut variables = Vec::new();
    for name in [
        "AWS_CA_BUNDLE",
        "AWS_CONFIG_FILE",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        "AWS_SHARED_CREDENTIALS_FILE",
        "AWS_WEB_IDENTITY_TOKEN_FILE",
        "AZURE_FEDERATED_TOKEN_FILE",
        "GOOGLE_APPLICATION_CREDENTIALS",
    ] {
        let file = std::env::var_os(name).filter(|file| !file.is_empty());
        // The AWS SDK expands a leading tilde itself.
        if let Some(file) = file.map(PathBuf::from).filter(|it| !it.starts_with("~")) {
            variables.push((name, absolute(file)?.into()));
        }
    }
    Ok(variables)
}

/// As they came, but with paths that do not depend on the working directory.
fn child_arguments(
    options: &Options,
    place: Vec<OsString>,
    mount_point: &std::path::Path,
    verbose: u8,
) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["mount".into(), "-d".into()];
    arguments.extend((0..verbose).map(|_| "-v".into()));
    let path = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
    if let Some(file) = &options.access.token_file
        && options.access.token.is_none()
    {
        arguments.extend(["--token-file".into(), path(file).into()]);
    }
    if let Some(file) = &options.access.tls_ca {
        arguments.extend(["--tls-ca".into(), path(file).into()]);
    }
    if let Some(file) = &options.log_file {
        arguments.extend(["--log-file".into(), path(file).into()]);
    }
    if let Some(path) = &options.own.subdir {
        arguments.extend(["--subdir".into(), path.into()]);
    }
    arguments.extend(options.own.auto_upgrade.then(|| "--auto-upgrade".into()));
    arguments.extend(options.own.no_keeper.then(|| "--no-keeper".into()));
    arguments.extend(options.serving.to_arguments());
    arguments.extend(place);
    arguments.push(mount_point.into());
    arguments
}

/// Serves a mount that has no keeper.
async fn serve_alone(
    options: &Options,
    targets: Vec<Target>,
    mut note: MountNote,
    json: bool,
) -> Outcome {
    let mut stop = Stop::catch()?;
    let volume = targets[0].volume.clone();
    let regions = locate(options, targets, &mut note, &mut stop).await?;
    let (mounted, counts) = options.serving.mount(regions, &note).await?;
    note.device = mounted.device().map(str::to_owned);
    let _noted = note.leave()?;
    let mut control = Control::listen(&note, counts);
    control.reject_upgrades(options.without_keeper().unwrap_or_default());
    announce(&volume, &note, json)?;
    if !background::is_child() {
        service_manager::tell(service_manager::READY);
    }
    let ended = finish(&mounted, &control, &mut stop).await;
    ended.inspect_err(|failure| note.leave_end(failure))
}

/// Finds the meta stores that keep the volume, and puts them into the note.
async fn locate(
    options: &Options,
    targets: Vec<Target>,
    note: &mut MountNote,
    stop: &mut Stop,
) -> Outcome<Vec<Region>> {
    let located = async {
        let (within, begun) = (options.serving.wait_for_cluster, Instant::now());
        wait_for_leaders(&targets, within).await;
        let targets = join_all(targets.into_iter().map(Target::located)).await;
        wait_for_leaders(&targets, within.saturating_sub(begun.elapsed())).await;
        targets
    };
    let targets = tokio::select! {
        targets = located => targets,
        signal = stop.wait() => return Err(Failure::new(format!("interrupted by {signal} before the volume was mounted"))),
    };
    note.url = show_urls(&targets);
    Ok(targets.iter().map(Target::region).collect())
}

/// Tells whoever has started the mount that it is ready.
fn announce(volume: &str, note: &MountNote, json: bool) -> Outcome {
    let mut ready = json!({
        "volume": volume,
        "mount_point": note.mount_point,
        "pid": note.pid,
        "log_file": note.log_file,
    });
    if let Some(at) = &note.at {
        ready["at"] = json!(at);
    }
    tracing::info!(mount_point = %note.mount_point.display(), "mounted");
    match (background::is_child(), json) {
        (true, _) => background::ready(&ready),
        (false, true) => output::line(&ready),
        (false, false) => output::line(show_ready(&ready)),
    }
}

/// Waits until all of the clusters have leaders, for so long at most: after a power cut the first that answers may be one that another
/// has superseded. What else may be wrong is said by whoever uses them then.
async fn wait_for_leaders(clusters: &[Target], within: Duration) {
    if within.is_zero() {
        return;
    }
    let each = clusters.iter().map(async |target| {
        while let Err(ClusterError::NoNode { .. } | ClusterError::NoLeader { .. }) =
            target.cluster.list_volumes().await
        {
            tracing::info!(cluster = %target.url, ?within, "waiting for a leader");
            tokio::time::sleep(LEADER_POLL).await;
        }
    });
    // Late or not, the mount tries.
    let _ = tokio::time::timeout(within, join_all(each)).await;
}

/// Between two looks for a leader.
const LEADER_POLL: Duration = Duration::from_secs(1);
