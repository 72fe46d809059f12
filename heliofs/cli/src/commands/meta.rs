//! `heliofs meta`: runs a metadata node, or one for each of several meta stores, until it is told to stop.

mod mirror;
mod peers;
mod settings;
mod several;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use heliofs_proto::task::SpawnBoxed;
use meta_client::{Dial, Token};
use meta_server::raft::formation::Formation;
use meta_server::{Node, NodeConfig};
use serde_json::json;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::settings::FileSettings;
use crate::locate::connect::{self, Access};
use crate::service::executor::{runtime, service_threads};
use crate::service::health_metrics::HealthMetrics;
use crate::service::listen::Listen;
use crate::service::log::{self, Role};
use crate::service::node::seal_key::SealKey;
use crate::service::node::{form, hint, keep_private, start};
use crate::service::serve_metrics::{self, Exposed};
use crate::service::signals::Stop;
use crate::service::verify_mirrors::{self, Verifier};
use crate::service::{service_manager, tls};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};

/// The node's settings; flags override the file.
#[derive(Args, Clone)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// A TOML configuration file. The guide to metadata nodes lists its keys. Repeat it to run one
    /// node per file, each of a different meta store.
    #[arg(long, value_name = "FILE")]
    config: Vec<PathBuf>,
    /// The node's ID in its cluster. It must not be 0, and must never be reused with another disk.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// The directory for the Raft log and the state. Use a fast, durable disk.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The address to listen on: HOST[:PORT], or :PORT for all IPv4 addresses [default:
    /// 127.0.0.1:7870].
    #[arg(long, value_name = "ADDR")]
    listen: Option<Listen>,
    /// The address at which clients and other nodes reach this node [default: --listen].
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Serve /metrics and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<SocketAddr>,
    /// Form a single-node cluster unless this node already belongs to a cluster. Add more nodes
    /// with `heliofs raft add`.
    #[arg(long)]
    init: bool,
    /// The addresses of all nodes, including this one, separated by commas. The nodes form their
    /// cluster once all of them run, and a node with an empty data directory replaces the member at
    /// its address. Nodes then choose their own IDs.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    peers: Vec<String>,
    /// The interval between the leader's heartbeats [default: 150ms].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    heartbeat: Option<Duration>,
    /// The minimum election timeout. It starts once a node has not heard from the leader for
    /// --election-max [default: 500ms].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    election_min: Option<Duration>,
    /// The maximum election timeout [default: 800ms].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    election_max: Option<Duration>,
    /// Expire a client's session after it has been silent for this long [default: 30s].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    session_timeout: Option<Duration>,
    /// How often all records are reread and checked against their digests. 0s disables it [default:
    /// 10m].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    scrub_interval: Option<Duration>,
    /// How often the leader checks in a volume's buckets whether another cluster has taken the
    /// volume over [default: 5s].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    lineage_interval: Option<Duration>,
    /// The bytes per second of small writes that all clients together may commit through the Raft
    /// log. They upload to the bucket beyond that. 0 disables it [default: 16M].
    #[arg(long, env = "HELIOFS_INLINE_RATE", value_parser = units::parse_large_size, value_name = "SIZE")]
    inline_rate: Option<u64>,
    /// Do not raise the feature version of volumes automatically. Nodes can then roll back to the
    /// previous release, and mirrors that run it can be added.
    #[arg(long, env = "HELIOFS_KEEP_CORE_LEVEL")]
    keep_core_level: bool,
    /// For tests: stamps advance this much faster than time, so that horizons of hours are over in minutes.
    #[arg(long, hide = true, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
    stamp_speed: Option<u32>,
    /// For tests of rolling upgrades: the node takes itself for one of an earlier release, which knows core levels up to N and no
    /// fence stores. It stops where that would.
    #[arg(long, hide = true, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pretend_core_level: Option<u32>,
    #[command(flatten)]
    tls: tls::Options,
    #[command(flatten)]
    seal: SealKey,
    #[command(flatten)]
    mirror: mirror::Options,
    /// How often each mirrored volume is compared with its source, as by `mirror verify`. 0s
    /// disables it [default: 1d].
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    mirror_verify_interval: Option<Duration>,
}

/// What a node is started with.
struct Resolved {
    config: NodeConfig,
    token: Token,
    /// Empty: an operator forms the cluster.
    peers: Vec<String>,
    metrics: Option<SocketAddr>,
    mirror: Vec<mirror::Source>,
    verify_interval: Duration,
    lineage_interval: Duration,
    inline_rate: Option<u64>,
}

impl Options {
    /// File, then flags, then checks. The token comes from the flag, the file's token_file, or the environment.
    fn resolve(mut self) -> Outcome<Resolved> {
        let mut file = match self.config.first() {
            Some(path) => FileSettings::read(path)?,
            None => FileSettings::default(),
        };
        self.access = self.access.or_file(file.token_file.clone());
        let token = self.access.token()?;
        if let Some(speed) = self.stamp_speed {
            meta_server::hasten_stamps(speed);
        }
        if let Some(level) = self.pretend_core_level {
            meta_core::limits::pretend_core_level(level);
        }
        let missing = |flag: &str| {
            Failure::usage(format!("{flag} is missing")).hint(format!(
                "for example: heliofs meta --id 1 --data-dir /var/lib/heliofs --token-file token --init \
                 (give {flag}, or set it in the --config file)"
            ))
        };
        let id = self.id.or(file.id);
        if self.peers.is_empty() {
            self.peers = std::mem::take(&mut file.peers);
        }
        if self.peers.is_empty() && id.is_none() {
            return Err(missing("--id"));
        }
        if !self.peers.is_empty() && (id.is_some() || self.init) {
            return Err(Failure::usage("--peers cannot be combined with --id or --init")
                .hint("remove them: with --peers, a node keeps the id in its data directory, and an empty directory gets a new one"));
        }
        let data_dir = self
            .data_dir
            .take()
            .or_else(|| file.data_dir.clone())
            .ok_or_else(|| missing("--data-dir"))?;
        let loopback = SocketAddr::from(([127, 0, 0, 1], meta_client::url::PORT_DEFAULT));
        let listen = self.listen.take().or(file.listen.take());
        let listen = listen.unwrap_or(Listen::Address(loopback));
        let advertise = match self.advertise.take().or_else(|| file.advertise.clone()) {
            Some(address) => Some(meta_client::url::parse_peer(&address)?),
            None => listen.by_name(),
        };
        let listen = listen.resolve()?;
        let address = advertise.clone().unwrap_or_else(|| listen.to_string());
        if address
            .parse()
            .is_ok_and(|it: SocketAddr| it.ip().is_unspecified())
        {
            tracing::warn!(
                "other hosts cannot reach this node at {address}; set --advertise to its name or address"
            );
        }
        let (peers, id) = match id {
            Some(id) => (Vec::new(), id.into()),
            None => peers::resolve(&self.peers, &address, &data_dir)?,
        };
        let mut config = NodeConfig::new(id, data_dir, connect::secret_of(&token));
        (config.listen, config.advertise) = (listen, advertise);
        config.seal = self.seal.read(file.seal_key_file.take())?;
        let of_file = std::mem::take(&mut file.tls);
        config.tls = self.tls.resolve(of_file, self.access.tls_ca.clone())?;
        let metrics = self.metrics.or(file.metrics);
        let mirror = self.mirror.or_file(std::mem::take(&mut file.mirror))?;
        config.raises_core_levels = !(self.keep_core_level || file.keep_core_level);
        let verify_interval = self
            .mirror_verify_interval
            .or(file.mirror_verify_interval());
        let lineage_interval = self.lineage_interval.or(file.lineage_interval());
        if lineage_interval.is_some_and(|it| it < Duration::from_secs(1)) {
            return Err(Failure::usage("--lineage-interval must be at least 1s"));
        }
        let inline_rate = self.inline_rate.or(file.inline_rate);
        file.apply(&mut config)?;
        let raft = &mut config.raft;
        for (flag, setting) in [
            (self.heartbeat, &mut raft.heartbeat),
            (self.election_min, &mut raft.election_min),
            (self.election_max, &mut raft.election_max),
            (self.session_timeout, &mut config.sessions.timeout),
            (self.scrub_interval, &mut config.scrub_interval),
        ] {
            if let Some(value) = flag {
                *setting = value;
            }
        }
        settings::check(&config)?;
        Ok(Resolved {
            lineage_interval: lineage_interval.unwrap_or(heliofs_backup::upload::CHECK_EVERY),
            verify_interval: verify_interval.unwrap_or(verify_mirrors::INTERVAL_DEFAULT),
            mirror: mirror::resolve(mirror, &token, &Dial::new(config.tls.clone()))?,
            config,
            token,
            peers,
            metrics,
            inline_rate,
        })
    }
}

pub(crate) fn run(options: Options, json: bool, verbose: u8) -> Outcome {
    keep_private();
    log::start(Role::Service, verbose, None)?;
    if options.config.len() > 1 {
        return several::run(&options, json);
    }
    let init = options.init;
    let resolved = options.resolve()?;
    let main = runtime(service_threads())?;
    let commits = runtime(1)?;
    main.block_on(async {
        let mut signals = Stop::catch()?;
        let ready = || service_manager::tell(service_manager::READY);
        let stop = told_to_stop(&mut signals);
        serve(resolved, commits.handle().clone(), init, json, ready, stop).await
    })
}

async fn told_to_stop(signals: &mut Stop) {
    let signal = signals.wait().await;
    service_manager::tell(service_manager::STOPPING);
    tracing::info!(signal, "stopping");
}

/// Runs one node until `stop`; `ready` is called when it answers.
async fn serve(
    resolved: Resolved,
    commits: Handle,
    init: bool,
    json: bool,
    ready: impl FnOnce(),
    stop: impl Future<Output = ()>,
) -> Outcome {
    let Resolved {
        config,
        token,
        peers,
        metrics,
        mirror,
        verify_interval,
        lineage_interval,
        inline_rate,
    } = resolved;
    let (id, tls) = (config.node_id, config.tls.clone());
    let node = start(config, lineage_interval, commits).await?;
    if let Some(rate) = inline_rate {
        node.shown().hub.set_inline_rate(rate);
    }
    let address = node.local_addr();
    let cancel = CancellationToken::new();
    let sources = mirror::follow(&node, &token, mirror);
    let verifier = Verifier::start(node.context(), sources, token.clone(), verify_interval);
    let metrics = match metrics {
        Some(listen) => {
            let (shown, asked) = (node.shown().clone(), node.shown().clone());
            let health = HealthMetrics::start(node.context(), token.clone());
            let verifier = verifier.clone();
            let exposed = Exposed {
                metrics: Box::new(move || {
                    let parts = [shown.text(), health.text()]
                        .into_iter()
                        .chain(verifier.as_deref().map(Verifier::metrics));
                    parts
                        .map(|part| part.unwrap_or_else(|error| format!("# {error}\n")))
                        .collect()
                }),
                unready: Box::new(move || asked.not_ready()),
            };
            Some(serve_metrics::start(listen, tls, exposed, cancel.clone()).await?)
        }
        None => None,
    };
    // This handle would keep the databases open at shutdown.
    drop(verifier);
    if init {
        form(&node).await?;
    }
    if !peers.is_empty() {
        let (context, formation) = (node.context(), Formation::new(node.raft().clone(), peers));
        context
            .tasks
            .spawn_boxed(formation.run(context.cancel.clone()));
    }
    if json {
        output::ready(json!({
            "ready": { "node": id.0, "listen": address.to_string(), "metrics": metrics.map(|m| m.to_string()) }
        }));
    } else {
        output::ready(format_args!("ready: node {id} at {address}"));
    }
    ready();
    let ended = tokio::select! {
        () = stop => Ok(()),
        never = follow_token(&node, token) => match never {},
        why = node.failed() => Err(Failure::new(format!("the node stopped: {why}")).hint(hint(&why.to_string()))),
    };
    cancel.cancel();
    let stopped = node.shutdown().await;
    ended.and(stopped.while_("shut down the node cleanly"))
}

/// How often a node looks whether its token file holds another token.
const TOKEN_LOOK: Duration = Duration::from_secs(2);

/// Calls the other nodes with whatever token lies in the node's token file, once the cluster knows it.
async fn follow_token(node: &Node, mut token: Token) -> Infallible {
    let mut told = String::new();
    loop {
        tokio::time::sleep(TOKEN_LOOK).await;
        let changed = match token.changed() {
            Ok(None) => continue,
            Ok(Some(another)) => node.change_token(another.secret()).map(|()| another),
            Err(error) => Err(error.to_string()),
        };
        match changed {
            Ok(another) => {
                tracing::info!("the node now uses the new token to call other nodes");
                (token, told) = (another, String::new());
            }
            Err(why) if why != told => {
                tracing::warn!(
                    why,
                    "cannot use the changed token file; the previous token stays in use"
                );
                told = why;
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(config: PathBuf) -> Options {
        Options {
            access: Access::default(),
            config: vec![config],
            id: None,
            data_dir: None,
            listen: None,
            advertise: None,
            metrics: None,
            init: false,
            peers: Vec::new(),
            heartbeat: None,
            election_min: None,
            election_max: None,
            session_timeout: Some(Duration::from_secs(7)),
            scrub_interval: None,
            lineage_interval: None,
            inline_rate: None,
            keep_core_level: false,
            stamp_speed: None,
            pretend_core_level: None,
            tls: tls::Options::default(),
            seal: SealKey::default(),
            mirror: mirror::Options::default(),
            mirror_verify_interval: None,
        }
    }

    #[test]
    fn the_file_is_read_and_flags_override_it() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let token = directory.path().join("token");
        std::fs::write(&token, "0123456789abcdef").unwrap();
        std::fs::set_permissions(&token, std::fs::Permissions::from_mode(0o600)).unwrap();
        let file = directory.path().join("meta.toml");
        let text = format!(
            "id = 3\ninline_rate = \"2M\"\ndata_dir = \"/x\"\ntoken_file = {token:?}\n[sessions]\ntimeout = \"20s\"\nlease = \"500ms\"\n\
             [cache]\nblock_cache = \"64M\"\n[mirror]\nof = \"helio://source\"\nvolumes = [\"photos\"]\nlog_cap = \"2G\"\n"
        );
        std::fs::write(&file, text).unwrap();
        let resolved = options(file).resolve().unwrap();
        assert_eq!(resolved.mirror.len(), 1);
        assert_eq!(resolved.inline_rate, Some(2 << 20));
        let config = resolved.config;
        assert_eq!(config.node_id.0, 3);
        assert_eq!(config.sessions.timeout, Duration::from_secs(7));
        assert_eq!(config.sessions.lease, Duration::from_millis(500));
        assert_eq!(config.cache.block_cache_bytes, 64 << 20);
    }

    #[test]
    fn an_inline_rate_needs_a_unit() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("meta.toml");
        for (rate, is_valid) in [("64", false), ("64M", true), ("64B", true), ("0", true)] {
            std::fs::write(&file, format!("inline_rate = {rate:?}\n")).unwrap();
            assert_eq!(FileSettings::read(&file).is_ok(), is_valid, "{rate}");
            let command = <Options as clap::Args>::augment_args(clap::Command::new("meta"));
            let parsed = command.try_get_matches_from(["meta", "--inline-rate", rate]);
            assert_eq!(parsed.is_ok(), is_valid, "{rate}");
        }
    }

    #[test]
    fn an_unknown_setting_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("meta.toml");
        std::fs::write(&file, "idd = 3\n").unwrap();
        assert!(FileSettings::read(&file).is_err());
    }
}
