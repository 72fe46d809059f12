//! `heliofs init node`: installs a node's bundle, and starts the node.

mod settings;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use heliofs_admin::cluster::nodes::{self, Nodes};
use heliofs_sdk::internal::cluster_options;
use heliofs_sdk::internal::whole_file::PRIVATE;
use meta_client::{Cluster, MetaUrl, Token};

use self::settings::Settings;
use super::Report;
use super::bundle::{Bundle, Node, Source};
use super::creds::TOKEN;
use super::place::{PUBLIC, Place};
use super::systemd::{NODE_UNIT, SETTINGS, put_unit};
use crate::service::listen::Listen;
use crate::service::systemd;
use crate::show::failure::{Failure, Outcome};

const UNIT: &str = "heliofs-meta@node";
const CONFIGURATION: &str = "/etc/heliofs/node.toml";
const SEAL_KEY: &str = "/etc/heliofs/seal-key";
const SOURCE_TOKEN: &str = "/etc/heliofs/source-token";
const CA: &str = "/etc/heliofs/ca.pem";
const CERTIFICATE: &str = "/etc/heliofs/node.pem";
const KEY: &str = "/etc/heliofs/node.key";

/// How long nodes that all respond may take to elect a leader.
const FORMED_WITHIN: Duration = Duration::from_secs(60);
/// A large volume takes longer to load, which is no error.
const MIRRORED_WITHIN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

/// From which file.
#[derive(Args)]
pub(crate) struct Options {
    /// This host's .node file, or `-` for standard input.
    file: PathBuf,
    /// The address to listen on, if this host does not have the one that others use, as behind NAT
    /// [default: the node's address, or all addresses for a host name].
    #[arg(long, value_name = "ADDR")]
    listen: Option<Listen<0>>,
    #[command(flatten)]
    place: Place,
}

impl Options {
    /// `--listen`, with the node's port unless it has one.
    fn given_listen(&self, own: &Listen) -> Option<Listen> {
        self.listen.clone().map(|it| it.or_port(own.port()))
    }

    /// Errors: `own` is not an address of this host.
    fn default_listen(&self, own: Listen) -> Outcome<Listen> {
        let mut local = Vec::new();
        if self.place.is_this_machine() {
            let hint = "use this host's own file, or give --listen if it is behind NAT";
            local = own.addresses().map_err(|it| it.hint(hint))?;
            local.retain(|it| UdpSocket::bind((it.ip(), 0)).is_ok());
            if local.is_empty() {
                return Err(Failure::new(format!(
                    "this file is for {own}, which is not this host"
                ))
                .hint(hint));
            }
        }
        // Other hosts may resolve a name differently.
        Ok(match own {
            Listen::Name(_, port) if !local.is_empty() && local.iter().all(SocketAddr::is_ipv6) => {
                Listen::Address((Ipv6Addr::UNSPECIFIED, port).into())
            }
            Listen::Name(_, port) => Listen::Address((Ipv4Addr::UNSPECIFIED, port).into()),
            Listen::Address(_) => own,
        })
    }

    /// The text of node.toml.
    fn configuration(&self, node: &Node) -> Outcome<String> {
        let (place, own) = (&self.place, node.address.parse().map_err(Failure::usage)?);
        let listen = self.given_listen(&own);
        let Some(found) = place
            .read(CONFIGURATION)?
            .filter(|it| it != SETTINGS.as_bytes())
        else {
            let listen = listen.map_or_else(|| self.default_listen(own), Ok)?;
            return Ok(Settings::new(node).updated(node, Some(&listen)).text());
        };
        let file = place.at(CONFIGURATION);
        let settings = Settings::parse(&found).map_err(|why| {
            Failure::new(format!("cannot read {}: {why}", file.display()))
                .hint("correct it, and repeat this command")
        })?;
        if !settings.is_of(node) {
            return Err(Failure::new(format!("{} is not the configuration of the node {own} with `peers`", file.display()))
                .hint("use this host's own file; if its former node is gone for good, move that configuration and its data_dir away"));
        }
        let before = settings.text();
        let text = settings.updated(node, listen.as_ref()).text();
        if text == before {
            // An editor may have saved it with other line ends.
            return Ok(String::from_utf8_lossy(&found).into_owned());
        }
        if !place.may_replace() {
            return Err(Failure::new(
                "this would change the node's peers, source or listening address",
            )
            .hint("use --force to do so and restart the node; its other settings stay"));
        }
        Ok(text)
    }

    /// Returns the text of the seal key's file, unless that exists. It is never replaced.
    fn seal_key(&self, node: &Node) -> Outcome<Option<String>> {
        let Some(found) = self.place.read(SEAL_KEY)? else {
            return Ok(Some(format!("{}\n", node.seal_key)));
        };
        // During a rotation, the file has several keys.
        let is_known = |key: &str| node.seal_key.split_whitespace().any(|it| it == key);
        if String::from_utf8_lossy(&found)
            .split_whitespace()
            .any(is_known)
        {
            return Ok(None);
        }
        let file = self.place.at(SEAL_KEY);
        Err(Failure::new(format!("{} has another seal key, without which a node's data is lost", file.display())).hint(format!(
            "if the host has the newer key, put it into {}.seal-key and repeat `init cluster`, and if it has the older one, rotate it there; if it has left its former cluster for good, move that file and the node's data directory away",
            node.cluster
        )))
    }

    /// Changes nothing unless all files may be written.
    fn install(&self, node: &Node, report: &mut Report) -> Outcome {
        let (place, token) = (&self.place, format!("{}\n", node.token));
        let (seal_key, configuration) = (self.seal_key(node)?, self.configuration(node)?);
        for (path, text, original) in [
            (TOKEN, &token, &format!("{}.token", node.cluster)),
            (CA, &node.ca, &"ca.pem".to_owned()),
        ] {
            place.check(path, text.as_bytes()).map_err(|failure| {
                failure.hint(format!("if the host's file is the newer one, copy it to {original} and repeat `init cluster`; otherwise use --force"))
            })?;
        }
        let owner = Some(place.service_user()?);
        let source_token = node.source.as_ref().map(|it| format!("{}\n", it.token));
        for (path, text, mode, owner) in [
            (TOKEN, Some(&token), PRIVATE, owner),
            (SEAL_KEY, seal_key.as_ref(), PRIVATE, owner),
            (SOURCE_TOKEN, source_token.as_ref(), PRIVATE, owner),
            (CA, Some(&node.ca), PUBLIC, None),
            (KEY, Some(&node.key), PRIVATE, owner),
            (CERTIFICATE, Some(&node.certificate), PUBLIC, None),
            (CONFIGURATION, Some(&configuration), PUBLIC, None),
        ] {
            if let Some(text) = text {
                place.replace(path, text.as_bytes(), mode, owner, report)?;
            }
        }
        put_unit(place, NODE_UNIT, report)
    }
}

fn connect(peers: Vec<String>, token: &str) -> Outcome<Cluster> {
    Ok(Cluster::new(
        peers,
        Token::new(token)?,
        cluster_options(Some(CA.into()))?,
    ))
}

fn is_running(state: &Nodes) -> bool {
    state.leader.is_some() && state.cluster_id.is_some()
}

/// Waits until a node does not respond, or all have a leader.
async fn await_leader(cluster: &Cluster) -> Outcome<Nodes> {
    let deadline = Instant::now() + FORMED_WITHIN;
    loop {
        let state = Nodes::from_answers(&nodes::ask_each(cluster).await);
        if state.responding().count() < state.nodes.len() || is_running(&state) {
            return Ok(state);
        }
        if Instant::now() >= deadline {
            return Err(Failure::new("all nodes respond, but they have no leader")
                .hint(format!("check that each node can reach the others; `journalctl -u {UNIT}` says what it waits for")));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits a while for the volumes of the source, and says how far the mirror is.
async fn await_mirror(cluster: &Cluster, source: &Source) -> Outcome<String> {
    let url: MetaUrl = source.url.parse()?;
    let listed = connect(url.peers, &source.token)?.list_volumes().await;
    let mut missing = listed.map_err(|error| {
        Failure::from(error)
            .context("reach the mirror's source")
            .hint("this node is set up, and follows the source once that responds; check that it runs and can be reached, or repeat `init cluster` and `init node` if it was rebuilt")
    })?;
    let deadline = Instant::now() + MIRRORED_WITHIN;
    loop {
        let own = cluster.list_volumes().await?;
        missing.retain(|volume| !own.iter().any(|it| it.name == volume.name));
        match missing.first() {
            None => return Ok(format!("it mirrors {}", source.url)),
            Some(volume) if Instant::now() >= deadline => {
                return Ok(format!(
                    "it has not loaded {} yet; `heliofs mirror status` shows why",
                    volume.name
                ));
            }
            Some(_) => tokio::time::sleep(POLL).await,
        }
    }
}

pub(super) async fn run(options: &Options, report: &mut Report) -> Outcome {
    let Bundle::Node(node) = Bundle::read(&options.file)? else {
        return Err(
            Failure::usage("this file is for a client").hint("use it with `heliofs init mount`")
        );
    };
    node.check_certificate()?;
    let place = &options.place;
    place.require_systemd()?;
    let before = place.read(CONFIGURATION)?;
    options.install(&node, report)?;
    if !place.is_this_machine() {
        report.next.push(place.enable(UNIT));
        return Ok(());
    }
    // A running node reloads its tokens and certificates, but not its settings.
    let verb = if place.read(CONFIGURATION)? == before {
        "start"
    } else {
        "restart"
    };
    for verb in ["enable", verb] {
        systemd::run("systemctl", [verb, UNIT])
            .map_err(|it| it.hint(format!("see `journalctl -u {UNIT}`")))?;
    }
    report
        .done
        .push(format!("{UNIT} is running, and starts at boot"));
    let (name, cluster) = (&node.cluster, connect(node.peers.clone(), &node.token)?);
    let state = await_leader(&cluster).await?;
    for other in &state.nodes {
        if let nodes::Node::Unreachable { address, cause, .. } = other {
            if *address == node.address && options.listen.is_none() {
                return Err(Failure::new(format!(
                    "this node cannot be used at {address}: {cause}"
                ))
                .hint(format!(
                    "check the firewall, and that {name}.token has the cluster's present token"
                )));
            }
            report
                .done
                .push(format!("{address} does not respond: {cause}"));
        }
    }
    if !is_running(&state) {
        report
            .done
            .push(format!("the cluster {name} is waiting for its other nodes"));
        return Ok(());
    }
    report.done.push(format!("the cluster {name} is running"));
    if let Some(source) = &node.source {
        report.done.push(await_mirror(&cluster, source).await?);
    }
    Ok(())
}
