//! `heliofs init cluster`: prepares the secrets and certificates for a list of hosts.

use std::slice;

use clap::Args;
use meta_client::ClusterError;
use meta_client::url::parse_peer;
use meta_transport::Refusal;
use meta_transport::certificate::is_host;

use super::bundle::{Bundle, Node, Source, host_of};
use super::issue::Request;
use super::secrets::{Layout, Secrets, parse_name};
use super::{Report, shell_word};
use crate::commands::cert;
use crate::show::failure::{Failure, Outcome};

/// Which cluster, on which hosts.
#[derive(Args)]
pub(crate) struct Options {
    /// A name for the cluster, such as that of its region.
    #[arg(value_parser = parse_name)]
    name: String,
    /// The name or address at which all nodes and clients reach each node. Three nodes tolerate one
    /// failure, and five tolerate two.
    #[arg(required = true, value_name = "HOST[:PORT]", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Mirror all volumes of this cluster. It must be running, and be prepared in the same directory.
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    mirror_of: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
    /// Change the hosts or the source of a cluster that is already prepared. Its secrets stay.
    #[arg(long)]
    force: bool,
}

impl Options {
    fn layout(&self) -> Outcome<Layout> {
        let mut nodes: Vec<String> = Vec::new();
        for typed in &self.hosts {
            let address = parse_peer(typed)?;
            let host = host_of(&address);
            // The CA has the files of a host named `ca`.
            if !is_host(host) || host == "ca" {
                return Err(
                    Failure::usage(format!("`{host}` cannot be the name of a node"))
                        .hint("use its full host name or its address"),
                );
            }
            if nodes
                .iter()
                .any(|other| host_of(other).eq_ignore_ascii_case(host))
            {
                return Err(Failure::usage(format!("{host} is named twice"))
                    .hint("each node needs its own host"));
            }
            nodes.push(address);
        }
        if self.mirror_of.as_ref() == Some(&self.name) {
            return Err(Failure::usage("a cluster cannot mirror itself"));
        }
        Ok(Layout {
            nodes,
            mirror_of: self.mirror_of.clone(),
        })
    }

    fn bundle_name(&self, address: &str) -> String {
        format!("{}-{}.node", self.name, host_of(address))
    }

    /// Makes sure that the source has this cluster's replication token.
    async fn source(&self, source: &String, json: bool, report: &mut Report) -> Outcome<Source> {
        let secrets = &self.secrets;
        let url = secrets.layout(source)?.url();
        let request = Request {
            name: &format!("mirror-{}", self.name),
            file: &format!("{}.{source}.replication-token", self.name),
            volume: None,
            read_only: false,
            regions: slice::from_ref(source),
        };
        // The certificates of a mirror must be renewable while its source is down, or has expired
        // certificates itself.
        if let Some(token) = secrets.find(request.file)?
            && let Err(
                error @ (ClusterError::NoNode { .. }
                | ClusterError::NoLeader { .. }
                | ClusterError::Untrusted {
                    why: Refusal::Expired(_),
                    ..
                }),
            ) = secrets.connect(source)?.list_volumes().await
        {
            report.done.push(format!(
                "cannot check the replication token at {source}: {error}"
            ));
            return Ok(Source {
                url,
                token: token.trim().to_owned(),
            });
        }
        let token = request.issue(secrets, json, report).await?;
        Ok(Source { url, token })
    }
}

pub(super) async fn run(options: &Options, json: bool, report: &mut Report) -> Outcome {
    let (name, secrets, layout) = (&options.name, &options.secrets, options.layout()?);
    let _lock = secrets.lock()?;
    secrets.check_ca()?;
    let record = format!("{name}.cluster");
    let is_prepared = secrets.find(&record)?.is_some();
    if is_prepared && !options.force && secrets.layout(name)? != layout {
        return Err(Failure::new(format!(
            "{name} was prepared with other hosts or another source, as {} shows",
            secrets.path(&record).display()
        ))
        .hint("choose another name for a new cluster, or use --force to change this one"));
    }
    let source = match &options.mirror_of {
        Some(source) => Some(options.source(source, json, report).await?),
        None => None,
    };
    // New secrets would not fit the nodes that may run already.
    let mut secret = |file: String| {
        if is_prepared {
            secrets.read(&file)?;
        }
        secrets.secret(&file, report)
    };
    let (token, seal_key) = (
        secret(format!("{name}.token"))?,
        secret(format!("{name}.seal-key"))?,
    );
    for address in &layout.nodes {
        let (host, file) = (host_of(address), options.bundle_name(address));
        cert::ensure(secrets.directory(), host)?;
        let node = Node {
            cluster: name.clone(),
            address: address.clone(),
            peers: layout.nodes.clone(),
            token: token.clone(),
            seal_key: seal_key.clone(),
            ca: secrets.read("ca.pem")?,
            certificate: secrets.read(&format!("{host}.pem"))?,
            key: secrets.read(&format!("{host}.key"))?,
            source: source.clone(),
        };
        node.check_certificate()?;
        secrets.write_json(&file, &Bundle::Node(node), report)?;
        let file = secrets.path(&file);
        report.next.push(format!(
            "ssh root@{host} heliofs init node - < {}",
            shell_word(file)
        ));
    }
    secrets.write_json(&record, &layout, report)?;
    report.next.push(format!(
        "heliofs status {} --token-file {} --tls-ca {}",
        shell_word(layout.url()),
        shell_word(secrets.path(&format!("{name}.token"))),
        shell_word(secrets.path("ca.pem"))
    ));
    report.next.push(
        "keep a copy of this directory in a safe place: its files control the cluster".to_owned(),
    );
    Ok(())
}
