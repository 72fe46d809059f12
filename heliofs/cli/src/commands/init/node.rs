//! `heliofs init node`: installs a node's bundle, and starts the node.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use heliofs_admin::cluster::nodes::{self, Nodes};
use heliofs_sdk::internal::cluster_options;
use heliofs_sdk::internal::whole_file::PRIVATE;
use meta_client::{Cluster, MetaUrl, Token};
use serde::Deserialize;
use serde_json::json;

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
    listen: Option<Listen>,
    #[command(flatten)]
    place: Place,
}

/// The settings that a bundle decides. The operator may have changed the others.
#[derive(Deserialize, PartialEq)]
struct Membership {
    advertise: String,
    peers: Vec<String>,
    mirror: Option<Mirror>,
}

#[derive(Deserialize, PartialEq)]
struct Mirror {
    of: String,
}

impl Options {
    fn listen(&self, node: &Node) -> Outcome<Listen> {
        let own: Listen = node.address.parse().map_err(Failure::usage)?;
        if let Some(listen) = &self.listen {
            return Ok(listen.clone());
        }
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

    /// The text of node.toml, or `None` if the present one stays.
    fn configuration(&self, node: &Node) -> Outcome<Option<String>> {
        let place = &self.place;
        let found = place
            .read(CONFIGURATION)?
            .filter(|it| it != SETTINGS.as_bytes());
        let wanted = Membership {
            advertise: node.address.clone(),
            peers: node.peers.clone(),
            mirror: node.source.as_ref().map(|it| Mirror { of: it.url.clone() }),
        };
        let fits =
            |text: &Vec<u8>| toml::from_slice::<Membership>(text).is_ok_and(|it| it == wanted);
        if found.as_ref().is_some_and(fits) && self.listen.is_none() {
            return Ok(None);
        }
        let text = render(node, &self.listen(node)?);
        if found.is_some() {
            place.check(CONFIGURATION, text.as_bytes())?;
        }
        Ok(Some(text))
    }

    /// Changes nothing unless all files may be written.
    fn install(&self, node: &Node, report: &mut Report) -> Outcome {
        let place = &self.place;
        let (token, seal_key) = (format!("{}\n", node.token), format!("{}\n", node.seal_key));
        if place
            .read(SEAL_KEY)?
            .is_some_and(|found| found != seal_key.as_bytes())
        {
            let file = place.at(SEAL_KEY);
            return Err(Failure::new(format!("{} has another seal key, without which a node's data is lost", file.display()))
                .hint("if this host has left that cluster for good, move that file and /var/lib/heliofs/node away"));
        }
        let configuration = self.configuration(node)?;
        place.check(TOKEN, token.as_bytes())?;
        place.check(CA, node.ca.as_bytes())?;
        let owner = Some(place.service_user()?);
        let source_token = node.source.as_ref().map(|it| format!("{}\n", it.token));
        for (path, text, mode, owner) in [
            (TOKEN, Some(&token), PRIVATE, owner),
            (SEAL_KEY, Some(&seal_key), PRIVATE, owner),
            (SOURCE_TOKEN, source_token.as_ref(), PRIVATE, owner),
            (CA, Some(&node.ca), PUBLIC, None),
            (KEY, Some(&node.key), PRIVATE, owner),
            (CERTIFICATE, Some(&node.certificate), PUBLIC, None),
            (CONFIGURATION, configuration.as_ref(), PUBLIC, None),
        ] {
            if let Some(text) = text {
                place.replace(path, text.as_bytes(), mode, owner, report)?;
            }
        }
        put_unit(place, NODE_UNIT, report)
    }
}

/// A JSON string or array of strings is also one in TOML.
fn render(node: &Node, listen: &Listen) -> String {
    let (peers, advertise) = (json!(node.peers), json!(node.address));
    let mut text = format!(
        "# Run `systemctl restart {UNIT}` after a change.
data_dir = \"/var/lib/heliofs/node\"
listen = \"{listen}\"
advertise = {advertise}
peers = {peers}
token_file = \"{TOKEN}\"
seal_key_file = \"{SEAL_KEY}\"
# Serves /metrics and /ready.
#metrics = \"127.0.0.1:7880\"

[tls]
ca = \"{CA}\"
cert = \"{CERTIFICATE}\"
required = true
"
    );
    if let Some(source) = &node.source {
        text += &format!(
            "\n[mirror]\nof = {}\ntoken_file = \"{SOURCE_TOKEN}\"\n",
            json!(source.url)
        );
    }
    text
}

fn connect(peers: Vec<String>, token: &str) -> Outcome<Cluster> {
    Ok(Cluster::new(
        peers,
        Token::new(token)?,
        cluster_options(Some(CA.into()))?,
    ))
}

/// Returns the nodes that do not respond. If all do, it returns once they have a leader.
async fn await_leader(cluster: &Cluster) -> Outcome<Vec<String>> {
    let deadline = Instant::now() + FORMED_WITHIN;
    loop {
        let state = Nodes::from_answers(&nodes::ask_each(cluster).await);
        let silent = state.nodes.iter().filter_map(|it| match it {
            nodes::Node::Unreachable { address, cause, .. } => Some(format!("{address} ({cause})")),
            nodes::Node::Responding(_) => None,
        });
        let silent: Vec<String> = silent.collect();
        if !silent.is_empty() || state.leader.is_some() && state.cluster_id.is_some() {
            return Ok(silent);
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
            .hint("the node keeps trying; check the network between the regions")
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
    let silent = await_leader(&cluster).await?;
    if !silent.is_empty() {
        report.done.push(format!(
            "the cluster {name} is waiting for {}",
            silent.join(" and ")
        ));
        return Ok(());
    }
    report.done.push(format!("the cluster {name} is running"));
    if let Some(source) = &node.source {
        report.done.push(await_mirror(&cluster, source).await?);
    }
    Ok(())
}
