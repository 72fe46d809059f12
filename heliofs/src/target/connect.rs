//! From what a user types to a cluster, a volume, a session.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use meta_client::url::parse_list;
use meta_client::{Cluster, ClusterOptions, Dial, MetaUrl, Region, Session, SessionOptions, Token};
use meta_transport::{Files, Tls};

use crate::show::build;
use crate::show::failure::{Failure, Outcome};
use crate::target::mounts::MountNote;
use crate::target::{known_nodes, saved};

/// How a cluster is reached.
#[derive(Args, Clone, Default, Debug)]
pub(crate) struct Access {
    /// The cluster's token, before any other; better --token-file or HELIOFS_TOKEN, since everybody on this machine can read the process list.
    // By the variable a mount tells the process in the background.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "HELIOFS_BACKGROUND_TOKEN",
        hide_env = true
    )]
    pub(crate) token: Option<String>,
    /// File with the cluster token (for several clusters: or one a line), readable by its owner only. Else: HELIOFS_TOKEN, ~/.config/heliofs/token, /etc/heliofs/token.
    #[arg(long, value_name = "FILE", env = "HELIOFS_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// File with the CAs of all clusters that are named, in PEM: connects with TLS only, and checks who answers.
    #[arg(long, value_name = "FILE", env = "HELIOFS_TLS_CA")]
    pub(crate) tls_ca: Option<PathBuf>,
}

/// A cluster and how it was named.
pub(crate) struct Connected {
    /// What was typed, parsed.
    pub(crate) url: MetaUrl,
    /// Calls without a session.
    pub(crate) cluster: Cluster,
}

/// A cluster and one of its volumes.
pub(crate) struct Target {
    /// Calls without a session.
    pub(crate) cluster: Cluster,
    /// The peers as typed, with the volume's name.
    pub(crate) url: MetaUrl,
    /// The volume's name.
    pub(crate) volume: String,
}

impl Access {
    /// The token, from the first place that has one.
    pub(crate) fn token(&self) -> Outcome<Token> {
        Ok(self.tokens(1)?.remove(0))
    }

    fn find_tokens(&self) -> Outcome<Vec<Token>> {
        if let Some(text) = &self.token {
            return Ok(Token::list(text)?);
        }
        if let Some(file) = &self.token_file {
            return Ok(Token::list_from_file(file)?);
        }
        if let Some(text) = std::env::var_os("HELIOFS_TOKEN") {
            let text = text
                .into_string()
                .map_err(|_| Failure::new("HELIOFS_TOKEN is not text"))?;
            return Ok(Token::list(&text)?);
        }
        for file in default_token_files() {
            if file.exists() {
                return Ok(Token::list_from_file(&file)?);
            }
        }
        Err(Failure::new("no cluster token was given").hint(
            "nodes and clients share one: (umask 077; openssl rand -hex 32 > token), then --token-file token, \
             or HELIOFS_TOKEN in the environment",
        ))
    }

    /// Whether the command line, or HELIOFS_TOKEN_FILE, says which token it is.
    pub(crate) fn is_given(&self) -> bool {
        self.token.is_some() || self.token_file.is_some()
    }

    /// As given; the token in `file` if none is.
    pub(crate) fn or_file(&self, file: Option<PathBuf>) -> Self {
        match self.is_given() {
            true => self.clone(),
            false => Self {
                token: None,
                token_file: file,
                tls_ca: self.tls_ca.clone(),
            },
        }
    }

    /// As given; the CA in `file` if none is.
    pub(crate) fn or_ca(self, file: Option<PathBuf>) -> Self {
        Self {
            tls_ca: self.tls_ca.or(file),
            ..self
        }
    }

    /// As given; what the mount goes by if nothing is.
    pub(crate) fn or_mount(&self, note: &MountNote) -> Self {
        self.or_file(note.token_file.clone())
            .or_ca(note.tls_ca.clone())
    }

    /// How clusters are reached: with TLS if a CA is named.
    pub(crate) fn options(&self) -> Outcome<ClusterOptions> {
        let tls = self.tls_ca.clone().map(|ca| {
            let files = Files { ca, own: None };
            Tls::load(files, false)
        });
        Ok(ClusterOptions {
            dial: Dial::new(tls.transpose()?),
            ..ClusterOptions::default()
        })
    }

    /// With the token in `file` if there is one; else as given.
    pub(crate) fn with_file(&self, file: Option<PathBuf>) -> Self {
        match file {
            None => self.clone(),
            file => Self {
                token: None,
                token_file: file,
                tls_ca: self.tls_ca.clone(),
            },
        }
    }

    /// For the cluster that this one mirrors, or is to mirror: with the token in `file`, else with the one that the nodes here would use
    /// for it.
    pub(crate) fn for_source(&self, file: Option<PathBuf>) -> Self {
        self.with_file(file.or_else(source_token_file))
    }

    /// A token for each of `count` clusters, from the first place that has some.
    pub(crate) fn tokens(&self, count: usize) -> Outcome<Vec<Token>> {
        each(self.find_tokens()?, count)
    }

    /// The clusters at a META-URL, or of a name that was saved with `heliofs auth`; at least one.
    fn connect_all(&self, url: &str) -> Outcome<Vec<Connected>> {
        let (url, access, nodes_file) = match saved::find(url)? {
            Some(saved) => {
                let access = self.or_file(Some(saved.token_file));
                (
                    saved.meta,
                    access.or_ca(saved.tls_ca),
                    Some(saved.nodes_file),
                )
            }
            None => (url.to_owned(), self.clone(), None),
        };
        let tokens = access.find_tokens()?;
        let urls = parse_list(&url)?;
        let tokens = each(tokens, urls.len())?;
        let options = access.options()?;
        let connected = urls.into_iter().zip(tokens).map(|(url, token)| {
            let cluster = Cluster::new(url.peers.clone(), token, options.clone());
            Connected { url, cluster }
        });
        let connected: Vec<_> = connected.collect();
        if let Some(file) = nodes_file {
            let clusters = connected.iter().map(|it| it.cluster.clone()).collect();
            known_nodes::keep(file, &url, clusters);
        }
        Ok(connected)
    }

    /// The cluster at a META-URL, or of a name that was saved with `heliofs auth`. Of several the one that writes the volume.
    pub(crate) fn connect(&self, url: &str) -> Outcome<Connected> {
        let mut all = self.connect_all(url)?;
        if all.len() > 1 {
            let Target { url, cluster, .. } = self.target(url, None)?;
            return Ok(Connected { url, cluster });
        }
        Ok(all.remove(0))
    }

    /// The volume at `META-URL NAME` or `helio://…/NAME`, in all clusters that are named; at least one.
    pub(crate) fn targets(&self, url: &str, name: Option<&str>) -> Outcome<Vec<Target>> {
        let all = self.connect_all(url)?.into_iter();
        all.map(|connected| connected.target(name)).collect()
    }

    /// As [`Access::targets`], [`Target::located`]; of several the one where the volume is written in the highest epoch. Waits for their answers.
    pub(crate) fn target(&self, url: &str, name: Option<&str>) -> Outcome<Target> {
        let all = self.targets(url, name)?;
        let chosen = async {
            let mut all = join_all(all.into_iter().map(Target::located)).await;
            let regions: Vec<Region> = all.iter().map(Target::region).collect();
            Ok(all.swap_remove(meta_client::newest(&regions).await?))
        };
        // Commands ask for their target once, when nothing else is under way: not worth a future in each of them.
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(chosen))
    }

    /// As [`Access::connect`]; if a volume is named, the meta store that keeps it.
    pub(crate) fn connect_for(&self, url: &str, name: Option<&str>) -> Outcome<Connected> {
        let mut connected = self.connect(url)?;
        if let Some(name) = name.or(connected.url.volume.as_deref()) {
            let found = locate(&connected.cluster, name);
            let found =
                tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(found));
            if let Some(store) = found {
                (connected.url.peers, connected.cluster) = (store.peers(), store);
            }
        }
        Ok(connected)
    }
}

/// Another meta store of the deployment of `first`, reached in the same way.
pub(crate) fn meta_store_at(first: &Cluster, addresses: Vec<String>) -> Cluster {
    Cluster::new(addresses, first.token(), first.options().clone())
}

/// The further meta store that keeps a volume.
async fn locate(first: &Cluster, volume: &str) -> Option<Cluster> {
    match first.locate(volume).await {
        Ok(addresses) => (!addresses.is_empty()).then(|| meta_store_at(first, addresses)),
        // Whoever uses the cluster waits for it, and says what is wrong.
        Err(error) => {
            tracing::debug!(%error, "the cluster does not say which meta store keeps the volume");
            None
        }
    }
}

/// A token for each of `count` clusters: one may be for all.
fn each(tokens: Vec<Token>, count: usize) -> Outcome<Vec<Token>> {
    match tokens.len() {
        1 => Ok(vec![tokens[0].clone(); count]),
        given if given == count => Ok(tokens),
        given => Err(
            Failure::usage(format!("{given} tokens were given for {count} clusters"))
                .hint("one for all, or one a line in the order of the clusters"),
        ),
    }
}

impl Connected {
    /// The volume that the URL names, or `name`, in just this cluster.
    pub(crate) fn target(self, name: Option<&str>) -> Outcome<Target> {
        let Self { mut url, cluster } = self;
        let volume = match (name, &url.volume) {
            (Some(name), None) => name.to_owned(),
            (None, Some(name)) => name.clone(),
            (Some(name), Some(other)) if name == other => name.to_owned(),
            (Some(name), Some(other)) => {
                return Err(Failure::usage(format!(
                    "the volume is named twice: {other} and {name}"
                )));
            }
            (None, None) => {
                return Err(Failure::usage("no volume is named")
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
    pub(crate) async fn located(self) -> Self {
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
    pub(crate) fn region(&self) -> Region {
        Region {
            cluster: self.cluster.clone(),
            volume: self.volume.clone(),
        }
    }

    /// A session for a command.
    pub(crate) async fn session(&self, read_only: bool) -> Outcome<Session> {
        self.attach(self.options(read_only)).await
    }

    /// A session for a command whose questions take minutes to answer.
    pub(crate) async fn patient_session(&self, read_only: bool) -> Outcome<Session> {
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
            build: build::BUILD.to_owned(),
            read_only,
            short_lived: true,
            ..SessionOptions::default()
        }
    }

    async fn attach(&self, options: SessionOptions) -> Outcome<Session> {
        Ok(Session::attach(self.cluster.clone(), options).await?)
    }
}

/// This machine's name, for `heliofs status`.
pub(crate) fn host_name() -> String {
    nix::unistd::gethostname().map_or_else(
        |_| "unknown".to_owned(),
        |name| name.to_string_lossy().into_owned(),
    )
}

/// This user's settings. Also without HOME, which mount(8) and systemd don't set.
pub(crate) fn config_directory() -> Option<PathBuf> {
    let config = match std::env::var_os("XDG_CONFIG_HOME") {
        Some(config) => PathBuf::from(config),
        None => std::env::home_dir()?.join(".config"),
    };
    Some(config.join("heliofs"))
}

fn default_token_files() -> Vec<PathBuf> {
    in_config_directories("token")
}

/// Where the token of a mirror's source is, if no flag says it; for nodes and commands alike.
pub(crate) fn source_token_file() -> Option<PathBuf> {
    let named = std::env::var_os("HELIOFS_MIRROR_TOKEN_FILE").filter(|file| !file.is_empty());
    let files = in_config_directories("mirror-token").into_iter();
    named
        .map(PathBuf::from)
        .or_else(|| { files }.find(|file| file.exists()))
}

fn in_config_directories(name: &str) -> Vec<PathBuf> {
    let directories = config_directory()
        .into_iter()
        .chain([PathBuf::from("/etc/heliofs")]);
    directories.map(|directory| directory.join(name)).collect()
}

/// The token as the server wants it.
pub(crate) fn secret_of(token: &Token) -> String {
    token.secret().to_owned()
}
