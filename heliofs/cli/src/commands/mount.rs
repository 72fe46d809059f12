//! `heliofs mount`: serves a volume at a directory until it is unmounted.

mod past;
#[cfg(test)]
mod tests;
pub(crate) mod worker;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use heliofs_admin::backup::time;
use heliofs_sdk::internal::mount_options::{Settings, direct_path};
use meta_client::url::show_list;
use meta_client::{ClusterError, MetaUrl, Region};
use serde_json::json;

use crate::locate::buckets::BucketAccess;
use crate::locate::connect::{Access, Target};
use crate::locate::control::Control;
use crate::locate::mounts::MountNote;
use crate::locate::saved;
use crate::service::executor::{runtime, service_threads};
use crate::service::log::{self, Role};
use crate::service::mount::identity::Identity;
use crate::service::mount::options::{self, Scope, Serving, check_mount_point, mount_only_flags};
use crate::service::mount::units::Units;
use crate::service::mount::{finish, keeper, program};
use crate::service::signals::Stop;
use crate::service::{background, service_manager};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;

const EXAMPLES: &str = "\
Examples:
  # Mount a volume in the background.
  heliofs mount helio://10.0.0.1,10.0.0.2,10.0.0.3/photos /mnt/photos -d

  # Mount one directory read-only with a larger cache, first with flags and then with -o.
  heliofs mount helio://10.0.0.1/photos /mnt/2024 --subdir /2024 --read-only --cache-size 100G
  heliofs mount helio://10.0.0.1/photos /mnt/2024 -o subdir=/2024,ro,cache-size=100G

  # Look at the volume as it was 20 minutes ago.
  heliofs mount helio://10.0.0.1/photos /mnt/before --at '20m ago'

  # Add the volume to fstab, and change an option of a running mount.
  heliofs init fstab helio://10.0.0.1/photos /mnt/photos -o cache-size=100G --write
  heliofs upgrade /mnt/photos -o cache-size=200G";

/// Tells a background mount of a saved name which bucket options were typed, as JSON. They override
/// the saved ones, which HELIOFS_BUCKET and the like do not.
const TYPED_BUCKETS: &str = "HELIOFS_BACKGROUND_BUCKETS";

/// What to mount where, and how.
#[derive(Args, Clone, Debug)]
#[command(args = mount_only_flags(), after_help = EXAMPLES)]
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
    #[command(flatten)]
    serving: Serving,
    /// The path by which the parent of a background mount was started.
    #[arg(long, hide = true)]
    installed_as: Option<PathBuf>,
    /// mount(8) has started this mount.
    #[arg(long, hide = true)]
    from_fstab: bool,
}

impl Options {
    pub(crate) fn settings(&self) -> &Settings {
        &self.serving.settings
    }

    /// Whether the mount has `--writeback`.
    pub(crate) fn stages(&self) -> bool {
        self.settings().deferral.writeback
    }

    /// Rejects a cache that the mount would cover, and then fill with copies of itself.
    pub(crate) fn check_caches(&self, mount_point: &Path) -> Outcome {
        for cache in &self.settings().config.cache_dirs {
            if absolute(cache.clone())?.starts_with(mount_point) {
                let why = format!(
                    "the cache directory {} is below the mount point",
                    cache.display()
                );
                return Err(Failure::usage(why).hint("set --cache-dir to a place on a local disk"));
            }
        }
        Ok(())
    }

    /// Why the mount runs without a keeper, which is also why it cannot be upgraded.
    fn without_keeper(&self) -> Option<&'static str> {
        if self.settings().at.is_some() {
            return Some("it shows a backup, which is served from inside its process");
        }
        self.settings()
            .no_keeper
            .then_some("it was mounted with --no-keeper")
    }

    /// Keeps the mode of a running mount. `identity` is empty for a new one.
    fn inherit_mode(&mut self, identity: &[u8]) -> Outcome {
        if !identity.is_empty() && Identity::read(identity)?.defers_by_default() {
            self.serving.given.add_list("deferred", Scope::Mount)?;
        }
        Ok(())
    }

    /// Applies the flags, `-o`, and the `-o` lists of the mount's `upgrades`.
    ///
    /// Errors: an option that no mount has, or options that contradict each other.
    pub(crate) fn take_options(&mut self, upgrades: &[String]) -> Outcome {
        self.serving
            .take_options(&mut self.access, Scope::Mount, upgrades)?;
        // At boot, one early `mkdir` would otherwise leave all programs writing to the local disk.
        self.serving.may_hide_files = self.from_fstab;
        if let Some(at) = &self.settings().at {
            time::parse(at)?;
        }
        match self.without_keeper() {
            Some(why) if self.settings().auto_upgrade => Err(Failure::usage(format!(
                "--auto-upgrade does not work for this mount: {why}"
            ))),
            _ => Ok(()),
        }
    }

    fn mount_point(&self) -> &str {
        self.third.as_ref().unwrap_or(&self.second)
    }

    /// Adds what `heliofs auth` has saved, if the volume is named by a saved name. Returns whether
    /// the token comes from there. Only a mount that `is_new` may fail because of an unused flag.
    fn use_saved(&mut self, is_new: bool) -> Outcome<bool> {
        let saved = saved::find(&self.first)?.filter(|_| self.third.is_none());
        if let Ok(typed) = std::env::var(TYPED_BUCKETS) {
            let typed: BucketAccess = serde_json::from_str(&typed)
                .map_err(|error| Failure::usage(format!("{TYPED_BUCKETS} is invalid: {error}")))?;
            if saved.is_some() {
                self.serving.buckets = typed;
            } else if is_new {
                // Its variables have the same values, but do not say that they were typed.
                self.serving.buckets = typed.or(self.serving.buckets.clone());
            }
        }
        let Some(saved) = saved else {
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
        self.settings().log_file.clone().or_else(default)
    }

    /// The mount's note, without what is only known once it is mounted.
    fn note(&self, mount_point: PathBuf) -> MountNote {
        // The working directory may be gone when a worker restarts.
        let located = |file: &PathBuf| absolute(file.clone()).unwrap_or_else(|_| file.clone());
        MountNote {
            mount_point,
            pid: std::process::id(),
            token_file: self.access.token_file.as_ref().map(located),
            tls_ca: self.access.tls_ca.as_ref().map(located),
            log_file: self.log_file(),
            subdir: self
                .settings()
                .subdir
                .clone()
                .filter(|it| it.parent().is_some()),
            ..MountNote::default()
        }
    }
}

pub(crate) fn run(mut options: Options, json: bool, verbose: u8) -> Outcome {
    options.take_options(&[])?;
    let child = background::is_child();
    if child {
        background::leave_directory()?;
    }
    if options.without_keeper().is_none() && (child || !options.settings().background) {
        // The worker reads the secrets, which may come from a pipe, and reports what is wrong.
        log::start(Role::Service, verbose, options.log_file().as_deref())?;
        let program = options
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
    let typed_buckets = json!(options.serving.buckets).to_string();
    // The background process finds it for itself, so that no secret is in its arguments.
    let typed = options.use_saved(true)?.then(|| options.first.clone());
    // What is wrong here is said before anything runs.
    let targets = match options.settings().at {
        Some(_) => Vec::new(),
        None => options.targets()?,
    };
    let mount_point = check_mount_point(options.mount_point(), options.from_fstab)?;
    options.check_caches(&mount_point)?;
    if options.settings().background && !child {
        let place = match &options.settings().at {
            Some(at) => past::child_arguments(&options, at)?,
            None => vec![typed.unwrap_or_else(|| show_urls(&targets)).into()],
        };
        let mut arguments = child_arguments(&options, place, &mount_point, verbose)?;
        arguments.extend(["--installed-as".into(), program::installed()?.into()]);
        arguments.extend(options.from_fstab.then(|| "--from-fstab".into()));
        let mut environment = options.serving.buckets.to_environment();
        environment.extend(absolute_cloud_files()?);
        environment.push((TYPED_BUCKETS, typed_buckets.into()));
        let token = options.access.token.clone();
        environment.extend(token.map(|token| ("HELIOFS_BACKGROUND_TOKEN", token.into())));
        let (pid, ready) = start_in_background(&options, &mount_point, &arguments, environment)?;
        if json {
            return output::print_json(&ready);
        }
        let warnings = ready["warnings"].as_array().into_iter().flatten();
        for warning in warnings.filter_map(serde_json::Value::as_str) {
            output::note(format_args!("warning: {warning}"));
        }
        return output::line(format_args!("{} (process {pid})", show_ready(&ready)));
    }
    log::start(Role::Service, verbose, options.log_file().as_deref())?;
    let note = options.note(mount_point);
    let runtime = runtime(service_threads())?;
    if let Some(at) = &options.settings().at {
        return runtime.block_on(past::mount(&options, at, note, json));
    }
    log::name_volume(&targets[0].volume);
    runtime.block_on(serve_alone(&options, targets, note, json))
}

/// Returns what [`background::spawn`] does.
fn start_in_background(
    options: &Options,
    mount_point: &Path,
    arguments: &[OsString],
    environment: Vec<(&'static str, OsString)>,
) -> Outcome<(u32, serde_json::Value)> {
    let hides_files = std::fs::read_dir(mount_point).is_ok_and(|mut it| it.next().is_some());
    let units = Units::plan(mount_point, options.from_fstab).unwrap_or_else(|failure| {
        output::note(format_args!(
            "warning: a shutdown may end this mount before its programs: {failure}"
        ));
        None
    });
    let launcher = units.as_ref().map(Units::launcher).unwrap_or_default();
    let started = background::spawn(launcher, arguments, environment)?;
    if let Some(Err(failure)) = units.map(|it| it.order_shutdown()) {
        output::note(format_args!(
            "warning: a shutdown may not wait for this mount: {failure}"
        ));
    }
    if hides_files {
        output::note(format_args!(
            "warning: the mount hides local files in {}; unmount it to move them",
            mount_point.display()
        ));
    }
    Ok(started)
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
    direct_path(&path).while_(format_args!("resolve {}", path.display()))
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
    mount_point: &Path,
    verbose: u8,
) -> Outcome<Vec<OsString>> {
    let (mut given, access) = (options.serving.given.clone(), &options.access);
    // These may come from a saved name.
    given.set(
        "token-file",
        access
            .token_file
            .as_ref()
            .filter(|_| access.token.is_none()),
    );
    given.set("tls-ca", &access.tls_ca);
    // `place` has the time.
    given.remove("at");
    let mut arguments: Vec<OsString> = vec!["mount".into()];
    arguments.extend((0..verbose).map(|_| "-v".into()));
    arguments.extend(given.to_flags()?);
    arguments.extend(place);
    arguments.push(mount_point.into());
    Ok(arguments)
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
    note.require_flags_of(&mounted.fs().session());
    let _noted = note.leave()?;
    let mut control = Control::listen(&note, counts);
    control.reject_upgrades(options.without_keeper().unwrap_or_default());
    announce(&volume, mounted.fs(), &note, json)?;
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
        let (within, begun) = (options.settings().wait_for_cluster, Instant::now());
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
fn announce(volume: &str, fs: &fuse_client::Fs, note: &MountNote, json: bool) -> Outcome {
    let mut ready = json!({
        "volume": volume,
        "mount_point": note.mount_point,
        "pid": note.pid,
        "log_file": note.log_file,
    });
    if let Some(at) = &note.at {
        ready["at"] = json!(at);
    }
    let states = fs.store().bucket_states();
    let warnings: Vec<_> = states.iter().filter_map(|it| it.problem()).collect();
    if !warnings.is_empty() {
        ready["warnings"] = json!(warnings);
    }
    tracing::info!(mount_point = %note.mount_point.display(), "mounted");
    match (background::is_child(), json) {
        (true, _) => return background::ready(&ready),
        (false, true) => output::ready(&ready),
        (false, false) => output::ready(show_ready(&ready)),
    }
    Ok(())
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
