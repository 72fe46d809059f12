//! What a run works on and breaks: three or five metadata nodes, an S3 server behind a relay that can fail, and two mounts; on demand
//! disks, proxies, a gateway, a fence store and mirror regions.

use std::any::Any;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_jepsen::Verdict;
use heliofs_jepsen::absences::Absences;
use heliofs_jepsen::report::Fault;
use nix::sys::pthread::Pthread;
use nix::sys::signal::Signal;
use parking_lot::RwLock;

use super::crew::Gate;
use super::gateway::Gateway;
use super::hosts::{Hosts, MOUNTS, thread_on};
use super::metrics::{METRICS_PORT, Target};
use super::mirror::Mirror;
use super::mode::Mode;
use super::nemesis::{Excuse, Strike};
use super::profile::{Feature, Features, Profile};
use super::programs::Programs;
use super::run::Plan;
use super::secrets::{Secrets, operate};
use super::tokens::Role;
use super::user::User;
use super::{proxies, volume};
use crate::support::mirror::catch_up;
use crate::support::{Cluster, Disk, FaultyS3, Mount, Proxy, S3, scratch, wait_for};

/// The volume that everybody works in.
pub(crate) const VOLUME: &str = "chaos";

/// Quick elections, and logs so short that followers are often behind them and get snapshots.
const LOG_ENTRIES_MAX: u64 = 400;
const TIMINGS: &str = "--heartbeat 100ms --election-min 500ms --election-max 1s";

const DISK_MIB: u64 = 256;

/// Where the volume is mounted now: a mount that was killed comes back elsewhere.
pub(crate) type Roots = Arc<[RwLock<PathBuf>]>;

/// What a run ends with when the cluster does not come back.
pub(crate) struct Broken(pub(crate) String);

/// What a workload or a nemesis needs beyond nodes, bucket and mounts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    Nothing,
    /// A loop device for each node, and so root.
    Disks,
    Proxies,
    Gateway,
    Mirror,
    /// A mirror, and clients that follow the volume there.
    Failover,
    Backup,
    /// Objects whose content the relay can recognize.
    Plaintext,
    /// The nodes begin with it, as those that are upgraded later: the volume is one that both builds know.
    OtherBuild,
}

/// Dropped in this order.
pub(crate) struct Site {
    pub(crate) mounts: Vec<Option<Mount>>,
    pub(crate) gateway: Option<Gateway>,
    pub(crate) mirrors: Vec<Mirror>,
    pub(crate) proxies: Vec<Proxy>,
    pub(crate) cluster: Cluster,
    pub(crate) bucket: FaultyS3,
    /// A second relay to the S3 server, which does not fail with the bucket.
    pub(crate) fence_store: Option<FaultyS3>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) hosts: Hosts,
    pub(crate) programs: Programs,
    pub(crate) s3: S3,
    pub(crate) secrets: Secrets,
    pub(crate) mode: Mode,
    pub(crate) profile: Profile,
    pub(crate) features: Features,
    /// Who runs the workloads.
    pub(crate) user: User,
    /// The first mirror may be promoted while the workloads run.
    pub(crate) may_fail_over: bool,
    _settings: tempfile::TempDir,
    roots: Roots,
    began: Instant,
    pub(crate) faults: Vec<Fault>,
    /// The most that any of those faults excuses.
    pub(crate) excused: Excuse,
    pub(crate) absences: Absences,
    /// The number of faults when an operator action last found every client working.
    pub(crate) served_after: Option<usize>,
    /// What is to strike while the next fault lasts.
    pub(crate) meanwhile: Option<Strike>,
    /// The threads that use the mounts.
    pub(crate) workers: Vec<Pthread>,
    /// Brings the workloads to rest.
    pub(crate) gate: Gate,
    /// Whether the volume has a backup.
    pub(crate) has_backup: bool,
    directory: PathBuf,
}

/// What a panic said.
pub(crate) fn said(panic: &(dyn Any + Send)) -> String {
    if let Some(Broken(what)) = panic.downcast_ref() {
        return what.clone();
    }
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("for no known reason")
        .to_owned()
}

impl Site {
    /// Logs are left in `directory`, however a run ends.
    pub(crate) fn build(plan: &Plan, directory: &Path, needs: &[Needs]) -> Self {
        let (programs, seed) = (Programs::here(), plan.seed);
        if needs.contains(&Needs::OtherBuild) {
            (1..=plan.nodes as u64).for_each(|node| {
                programs.swap(node);
            });
        }
        let settings = scratch();
        let file = settings.path().join("meta.toml");
        let log = format!("[log]\nentries_min = 100\nentries_max = {LOG_ENTRIES_MAX}\n");
        fs::write(&file, log).expect("a new directory takes a file");
        let hosts = Hosts::new(plan.nodes);
        // It gets ready while the nodes do. It listens on its host's loopback: there is no way past the relay.
        let host = hosts.bucket();
        let features = &plan.features;
        let secrets = Secrets::new(features);
        let s3 = host.runs(|| S3::spawn_accepting(&secrets.bucket.0));
        let disks: Vec<_> = (0..plan.nodes)
            .filter(|_| needs.contains(&Needs::Disks))
            .map(|_| Disk::new(DISK_MIB))
            .collect();
        let file = file.to_str().expect("scratch directories are text");
        let flags = format!("{TIMINGS} --config {file} --metrics 0.0.0.0:{METRICS_PORT}");
        let place = |id: u64| Some(disks.get(id as usize - 1)?.path().join("node"));
        let cluster = secrets.start_cluster(&hosts.nodes, place, &flags);
        let s3 = host.runs(|| s3.ready());
        let relay = || thread_on(host, || FaultyS3::at(host.address(), &s3.url, seed));
        let (bucket, fence_store) = (relay(), features.has(Feature::FenceStore).then(relay));
        // Clients that can fail over do not use proxy writeback, so they are set up that way only
        // in runs that promote.
        let is_combined = plan.nemeses.iter().any(|it| it == "combined");
        let may_fail_over =
            needs.contains(&Needs::Failover) || (is_combined && features.has(Feature::TwoMirrors));
        let mirrors = match features.has(Feature::TwoMirrors) {
            true => 2,
            false => usize::from(may_fail_over || needs.contains(&Needs::Mirror)),
        };
        let mut site = Self {
            mounts: (0..MOUNTS).map(|_| None).collect(),
            gateway: None,
            mirrors: Vec::new(),
            proxies: Vec::new(),
            cluster,
            bucket,
            fence_store,
            disks,
            hosts,
            programs,
            s3,
            secrets,
            mode: plan.mode,
            profile: plan.profile,
            features: features.clone(),
            user: match features.has(Feature::NonRoot) {
                true => User::WORKER,
                false => User::ROOT,
            },
            may_fail_over,
            _settings: settings,
            roots: (0..MOUNTS).map(|_| RwLock::default()).collect(),
            began: Instant::now(),
            faults: Vec::new(),
            excused: Excuse::Nothing,
            absences: Absences::default(),
            served_after: None,
            meanwhile: None,
            workers: Vec::new(),
            gate: Gate::default(),
            // Nodes of the other build may not know backups.
            has_backup: (features.has(Feature::Backup) || needs.contains(&Needs::Backup))
                && !needs.contains(&Needs::OtherBuild),
            directory: directory.to_owned(),
        };
        volume::format(&site, seed);
        if let Some(tokens) = &site.secrets.tokens {
            tokens.issue(&site.cluster, &[]);
        }
        site.mirrors = (0..mirrors).map(|it| Mirror::of(&site, it, seed)).collect();
        site.start_clients(needs);
        site.began = Instant::now();
        site
    }

    fn start_clients(&mut self, needs: &[Needs]) {
        if needs.contains(&Needs::Proxies) || self.features.has(Feature::Proxies) {
            self.proxies = proxies::start_group(self);
        }
        (0..MOUNTS).for_each(|slot| self.mount(slot));
        volume::prepare(self);
        if needs.contains(&Needs::Gateway) || self.features.has(Feature::Gateway) {
            self.gateway = Some(Gateway::start(self));
        }
        for mirror in &self.mirrors {
            catch_up(&self.cluster, &mirror.cluster, VOLUME);
        }
    }

    /// The source, followed by its mirrors.
    pub(crate) fn clusters(&self) -> impl Iterator<Item = &Cluster> {
        std::iter::once(&self.cluster).chain(self.mirrors.iter().map(|it| &it.cluster))
    }

    /// The clusters that may write the volume while the workloads run.
    pub(crate) fn writers(&self) -> impl Iterator<Item = &Cluster> {
        self.clusters().take(1 + usize::from(self.may_fail_over))
    }

    /// The META-URL that names the volume in all [`Self::writers`].
    pub(crate) fn client_url(&self) -> String {
        let urls: Vec<_> = self.writers().map(|it| it.volume_url(VOLUME)).collect();
        urls.join(",")
    }

    /// The last entry that a node has applied; 0 if it does not say.
    pub(crate) fn applied(&self, node: usize) -> u64 {
        let status = self
            .cluster
            .run(&["raft", "status", &self.cluster.url(), "--json"])
            .success()
            .json();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let own = nodes.find(|it| it["node"] == self.cluster.nodes[node].id);
        own.and_then(|it| it["applied_index"].as_u64()).unwrap_or(0)
    }

    /// Waits until the running nodes have trimmed all that `node` has applied so far. The workloads
    /// must first fill the log, so the time limit is for each part of it.
    pub(crate) fn wait_for_trimmed(&self, node: usize) {
        let index = self.applied(node);
        for part in 1..=10 {
            wait_for("further entries", Duration::from_secs(60), || {
                (self.applied(node) >= index + part * LOG_ENTRIES_MAX / 10).then_some(())
            });
        }
        self.cluster.wait_for_trimmed(index);
    }

    /// Waits until a node has what the leader has now.
    pub(crate) fn wait_for_node(&self, node: usize) {
        let now = self.applied(self.cluster.leader());
        wait_for("a node's catching up", Duration::from_secs(60), || {
            (self.applied(node) >= now).then_some(())
        });
    }

    /// Mounts again what is not mounted.
    pub(crate) fn mount(&mut self, slot: usize) {
        // The second one has no disk cache: most of what it reads comes from the bucket.
        let cache = ["1G", "0"][slot];
        let mode = self.programs.mount_flags(self.mode);
        let flags = format!(
            "--io-timeout 20s --compact-interval 2s --cache-size {cache} {mode} \
             --metrics 0.0.0.0:{METRICS_PORT}"
        );
        // The second one has to learn the new source's address from the former source.
        let (url, flags) = match self.may_fail_over && slot == 1 {
            true => (
                self.cluster.volume_url(VOLUME),
                flags + " --follow-promotion",
            ),
            false => (self.client_url(), flags),
        };
        let token = self.secrets.token_file(Role::Writer, &self.cluster);
        let host = self.hosts.mount(slot);
        let mount = host.runs(|| self.secrets.mount(&url, &token, &flags));
        // Not the mount point itself: without the mount that is a directory like any other.
        let root = mount.join("work");
        fs::create_dir_all(&root).expect("a new mount takes a directory");
        *self.roots[slot].write() = root;
        self.mounts[slot] = Some(mount);
    }

    pub(crate) fn roots(&self) -> Roots {
        Arc::clone(&self.roots)
    }

    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Excuses the closes that a mount may have lost since `from_ms`, but only if it defers them.
    pub(crate) fn excuse_absence(&mut self, from_ms: u64) {
        if self.mode.defers() {
            let period = from_ms..=self.now();
            self.absences.add(period);
        }
    }

    /// Breaks something for as long as `during` lasts, and remembers when.
    pub(crate) fn broken<T>(&mut self, what: String, during: impl FnOnce(&mut Self) -> T) -> T {
        println!("    {:6.1} s  {what}", self.began.elapsed().as_secs_f64());
        // At once: the run may end with it.
        let (from_ms, at) = (self.now(), self.faults.len());
        self.faults.push(Fault {
            from_ms,
            to_ms: from_ms,
            what,
        });
        let result = during(self);
        self.faults[at].to_ms = self.now();
        result
    }

    /// Waits for something that must come back by itself once nothing is broken. If it doesn't, that is a broken promise, while
    /// whatever else fails in the harness makes the run void.
    pub(crate) fn comes_back<T>(&mut self, wait: impl FnOnce(&mut Self) -> T) -> T {
        catch_unwind(AssertUnwindSafe(|| wait(self)))
            .unwrap_or_else(|panic| resume_unwind(Box::new(Broken(said(&*panic)))))
    }

    /// Which node leads, by index.
    pub(crate) fn leader(&mut self) -> usize {
        self.comes_back(|site| site.cluster.leader())
    }

    /// For those who need it.
    pub(crate) fn mirror(&mut self) -> &mut Mirror {
        self.mirrors.first_mut().expect("it was asked for")
    }

    /// How many there are.
    pub(crate) fn nodes(&self) -> usize {
        self.cluster.nodes.len()
    }

    /// Who serves metrics, and where.
    pub(crate) fn metrics(&self) -> Vec<Target> {
        let mirrors = self.mirrors.iter();
        let mirrors = mirrors.map(|it| {
            (
                format!("{}-host", it.name),
                it.nodes.hosts(),
                self.secrets.ca(),
            )
        });
        let mounts = (0..MOUNTS).map(|slot| self.hosts.mount(slot)).collect();
        let kinds = mirrors.chain([
            (
                "host".to_owned(),
                self.hosts.nodes.hosts(),
                self.secrets.ca(),
            ),
            ("mount".to_owned(), mounts, None),
        ]);
        let targets = kinds.flat_map(|(kind, hosts, ca)| {
            hosts
                .into_iter()
                .enumerate()
                .map(move |(number, host)| Target {
                    name: format!("{kind}-{number}"),
                    address: SocketAddr::new(host.address(), METRICS_PORT),
                    ca: ca.clone(),
                })
        });
        targets.collect()
    }

    /// Removes a node for good and adds an empty one in its place.
    pub(crate) fn replace_node(&mut self, index: usize) {
        let url = self.cluster.url();
        let old = self.cluster.nodes[index].id;
        let remove = ["raft", "remove", &url, &old.to_string()];
        // Another node may still be starting after the previous fault.
        let removed = wait_for(
            "a majority without the node",
            Duration::from_secs(60),
            || Some(self.cluster.run(&remove)).filter(|it| !it.err.contains("no majority")),
        );
        removed.success();
        self.cluster.kill_node(index);
        let new = self
            .cluster
            .nodes
            .iter()
            .map(|node| node.id)
            .max()
            .unwrap_or(0)
            + 1;
        let node = &mut self.cluster.nodes[index];
        fs::remove_dir_all(&node.data_dir).expect("nobody uses it any more");
        node.id = new;
        let address = node.address();
        self.cluster.spawn_node(index);
        wait_for(
            "the new node to be taken in",
            Duration::from_secs(60),
            || {
                let ran = self
                    .cluster
                    .run(&["raft", "add", &url, &new.to_string(), &address]);
                (ran.code == 0).then_some(())
            },
        );
    }

    /// Starts nodes that ended, as a service manager does.
    pub(crate) fn restart(&mut self) {
        for node in 0..self.cluster.nodes.len() {
            let process = self.cluster.nodes[node].process.as_mut();
            if process.is_none_or(|process| process.ended().is_some()) {
                self.cluster.start_node(node);
            }
        }
    }

    /// Nothing is broken any more, and everybody is told.
    pub(crate) fn heal(&mut self) {
        self.bucket.set(None);
        self.hosts.heal();
        self.restart();
        self.cluster.leader();
        for slot in 0..self.mounts.len() {
            if self.mounts[slot].is_none() {
                self.mount(slot);
            }
        }
    }

    /// Unmounts, and looks at what is left: every node has the same, and the bucket has every byte that files need. Unless uploads were
    /// broken off, it has nothing else.
    pub(crate) fn examine(&mut self) -> Verdict {
        let mut cases = volume::exposed_secrets(self);
        if let Some(mut gateway) = self.gateway.take() {
            gateway.process.signal(Signal::SIGTERM);
            gateway.process.wait(Duration::from_secs(60));
        }
        for slot in 0..self.mounts.len() {
            if let Some(mut mount) = self.mounts[slot].take() {
                let point = mount.path.to_string_lossy();
                let unmounted = operate(&self.cluster, &format!("umount --timeout 240s {point}"));
                cases.extend(unmounted.err().filter(|why| !self.excuses_unmount(why)));
                self.keep_log(slot, &mount);
                self.comes_back(|_| mount.process.wait(Duration::from_secs(60)));
            }
        }
        self.comes_back(|site| {
            wait_for("the proxies' uploads", Duration::from_secs(60), || {
                (site.cluster.volume(VOLUME)["dirty_segments"] == 0).then_some(())
            });
        });
        let replicas = self
            .cluster
            .compare_replicas(VOLUME, Duration::from_secs(60));
        cases.extend(replicas.err());
        let url = self.cluster.volume_url(VOLUME);
        let leaks = &self
            .cluster
            .run(&["gc", &url, "--delete", "--json"])
            .success()
            .json()["leaks"];
        // A proxy may upload what its mount has given up and deleted.
        if self.excused == Excuse::Nothing && self.proxies.is_empty() && !leaks[0].is_null() {
            cases.push(format!("objects have leaked: {leaks}"));
        }
        cases.extend(self.secrets.fsck(&self.cluster, "data").err());
        cases.extend(volume::verify_backup(self).err());
        // The first mirror comes last, because its promotion ends the replication.
        for (number, mirror) in self.mirrors.iter().enumerate().rev() {
            let examined = mirror.examine(self).and_then(|()| match number {
                0 => mirror.take_over(self),
                _ => self.secrets.fsck(&mirror.cluster, "data"),
            });
            cases.extend(examined.err());
        }
        Verdict::of(cases)
    }

    /// Whether the faults explain the lost files that an unmount reports in `error`.
    fn excuses_unmount(&self, error: &str) -> bool {
        let named = |prefix| error.matches(prefix).count();
        error.contains("not stored as they were left")
            && match self.excused {
                Excuse::Nothing => false,
                // A write under a lock whose flush has failed gives way to the next lock holder.
                // Its program got the error, so no successful close is lost. The end of a ledger is
                // lost with the cluster, and its nemesis has checked how much.
                Excuse::Leaks => {
                    named("/work/counter-") + named("/work/ledger-") == named("/work/").max(1)
                }
                // In either mode, writes that were never closed may be lost. Only the workloads
                // know which closes succeeded, and their checkers judge those.
                Excuse::Writes | Excuse::Closes => true,
            }
    }

    pub(crate) fn keep_log(&self, slot: usize, mount: &Mount) {
        let name = format!("mount-{slot}-{}.log", mount.process.pid());
        if let Err(error) = fs::write(self.directory.join(name), mount.process.log()) {
            eprintln!("the log of mount {slot} can't be kept: {error}");
        }
    }

    /// What nodes, proxies and mounts said.
    fn keep_logs(&self) -> io::Result<()> {
        let mirrors = self
            .mirrors
            .iter()
            .map(|it| (format!("{}-", it.name), &it.cluster));
        for (prefix, cluster) in mirrors.chain([(String::new(), &self.cluster)]) {
            for file in fs::read_dir(&cluster.directory)? {
                let file = file?;
                let name = format!("{prefix}{}", file.file_name().display());
                if name.ends_with(".log") {
                    fs::copy(file.path(), self.directory.join(name))?;
                }
            }
        }
        let mounts = self
            .mounts
            .iter()
            .map(Option::as_ref)
            .chain(self.mirrors.iter().map(|it| Some(&it.mount)));
        for (slot, mount) in mounts.enumerate() {
            mount.inspect(|mount| self.keep_log(slot, mount));
        }
        Ok(())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if let Err(error) = self.keep_logs() {
            eprintln!("the logs can't be kept: {error}");
        }
    }
}
