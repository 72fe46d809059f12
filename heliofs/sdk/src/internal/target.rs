//! A cluster, one of its volumes, and short sessions with it.

use std::path::PathBuf;
use std::time::Duration;

use meta_client::{Cluster, ClusterOptions, Dial, MetaUrl, Region, Session, SessionOptions, Token};
use meta_transport::{Files, Tls};

use crate::error::{Error, Result};

/// What nodes and clients call themselves in `heliofs status`.
pub const BUILD: &str = concat!("heliofs ", env!("CARGO_PKG_VERSION"));

/// A cluster and how it was named.
#[derive(Clone)]
pub struct Connected {
    /// What was typed, parsed.
    pub url: MetaUrl,
    /// Calls without a session.
    pub cluster: Cluster,
}

/// A cluster and one of its volumes.
#[derive(Clone)]
pub struct Target {
    /// Calls without a session.
    pub cluster: Cluster,
    /// The peers as typed, with the volume's name.
    pub url: MetaUrl,
    /// The volume's name.
    pub volume: String,
}

/// How clusters are reached: with TLS if a CA file is named.
pub fn cluster_options(tls_ca: Option<PathBuf>) -> Result<ClusterOptions> {
    let tls = tls_ca.map(|ca| {
        let files = Files { ca, own: None };
        Tls::load(files, false)
    });
    Ok(ClusterOptions {
        dial: Dial::new(tls.transpose()?),
        ..ClusterOptions::default()
    })
}

/// Another meta store of the deployment of `first`, reached in the same way.
pub fn meta_store_at(first: &Cluster, addresses: Vec<String>) -> Cluster {
    Cluster::new(addresses, first.token(), first.options().clone())
}

/// The further meta store that keeps a volume.
pub async fn locate(first: &Cluster, volume: &str) -> Option<Cluster> {
    match first.meta_store_of(volume).await {
        Ok(store) => store,
        // Whoever uses the cluster waits for it, and says what is wrong.
        Err(error) => {
            tracing::debug!(%error, "the cluster does not say which meta store keeps the volume");
            None
        }
    }
}

/// A token for each of `count` clusters: one may be for all.
pub fn token_for_each(tokens: Vec<Token>, count: usize) -> Result<Vec<Token>> {
    match tokens.len() {
        1 => Ok(vec![tokens[0].clone(); count]),
        given if given == count => Ok(tokens),
        given => Err(
            Error::usage(format!("{given} tokens were given for {count} clusters")).hint(
                "give one token for all clusters, or one per line in the order of the clusters",
            ),
        ),
    }
}

impl Connected {
    /// The volume that the URL names, or `name`, in just this cluster.
    pub fn target(self, name: Option<&str>) -> Result<Target> {
        let Self { mut url, cluster } = self;
        let volume = match (name, &url.volume) {
            (Some(name), None) => name.to_owned(),
            (None, Some(name)) => name.clone(),
            (Some(name), Some(other)) if name == other => name.to_owned(),
            (Some(name), Some(other)) => {
                return Err(Error::usage(format!(
                    "the volume is named twice: {other} and {name}"
                )));
            }
            (None, None) => {
                return Err(Error::usage("no volume is named")
                    .hint(format!("write META-URL NAME, or {url}/NAME")));
            }
        };
        url.volume = Some(volume.clone());
        Ok(Target {
            cluster,
            url,
            volume,
        })
    }
}

impl Target {
    /// The volume in the meta store that keeps it, if the cluster knows of one.
    pub async fn located(self) -> Self {
        match locate(&self.cluster, &self.volume).await {
            Some(cluster) => Self {
                url: MetaUrl {
                    peers: cluster.peers(),
                    ..self.url
                },
                cluster,
                ..self
            },
            None => self,
        }
    }

    /// For sessions that follow the volume.
    pub fn region(&self) -> Region {
        Region {
            cluster: self.cluster.clone(),
            volume: self.volume.clone(),
        }
    }

    /// A session for a command.
    pub async fn session(&self, read_only: bool) -> Result<Session> {
        self.attach(self.options(read_only)).await
    }

    /// A session for a command whose questions take minutes to answer.
    pub async fn patient_session(&self, read_only: bool) -> Result<Session> {
        let options = SessionOptions {
            op_deadline: Duration::from_secs(300),
            ..self.options(read_only)
        };
        self.attach(options).await
    }

    fn options(&self, read_only: bool) -> SessionOptions {
        SessionOptions {
            volume: self.volume.clone(),
            host: host_name(),
            build: BUILD.to_owned(),
            read_only,
            short_lived: true,
            ..SessionOptions::default()
        }
    }

    async fn attach(&self, options: SessionOptions) -> Result<Session> {
        Ok(Session::attach(self.cluster.clone(), options).await?)
    }
}

/// This machine's name, for `heliofs status`.
pub fn host_name() -> String {
    nix::unistd::gethostname().map_or_else(
        |_| "unknown".to_owned(),
        |name| name.to_string_lossy().into_owned(),
    )
}
