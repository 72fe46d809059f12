//! From what a user types to a cluster, a volume, a session.

use std::path::PathBuf;

use clap::Args;
use futures::future::join_all;
pub(crate) use heliofs_sdk::internal::{Connected, Target, host_name};
use heliofs_sdk::internal::{cluster_options, locate, token_for_each};
use meta_client::url::parse_list;
use meta_client::{Cluster, ClusterOptions, Region, Token};

use crate::locate::known_nodes;
use crate::locate::resolve::{Intent, Name, Resolved};
use crate::show::failure::{Failure, Outcome};

/// How a cluster is reached.
#[derive(Args, Clone, Default, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    /// The access token. It overrides all other sources. Prefer --token-file or HELIOFS_TOKEN,
    /// because every user of this machine can read the process list.
    // By the variable a mount tells the process in the background.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "HELIOFS_BACKGROUND_TOKEN",
        hide_env = true
    )]
    pub(crate) token: Option<String>,
    /// File with the access token, with mode 0600, 0400 or 0440. For several clusters it may hold
    /// one token per line. Otherwise HELIOFS_TOKEN, ~/.config/heliofs/token and /etc/heliofs/token
    /// are tried in this order.
    #[arg(long, value_name = "FILE", env = "HELIOFS_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// File with the CA certificates (PEM) of all named clusters. Connections then use TLS only and
    /// verify the server.
    #[arg(long, value_name = "FILE", env = "HELIOFS_TLS_CA")]
    pub(crate) tls_ca: Option<PathBuf>,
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

    /// How clusters are reached: with TLS if a CA is named.
    pub(crate) fn options(&self) -> Outcome<ClusterOptions> {
        cluster_options(self.tls_ca.clone())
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
        token_for_each(self.find_tokens()?, count)
    }

    /// What a META-URL, a saved name or a path in a mount stands for.
    pub(crate) fn resolve(&self, word: &str) -> Outcome<Resolved> {
        Name::of_volume(word)?.resolve(self, Intent::Manage)
    }

    /// The cluster that `word` stands for. Of several, it is the one that writes the volume.
    pub(crate) fn connect(&self, word: &str) -> Outcome<Connected> {
        self.connect_by(word, Resolved::target)
    }

    /// The same, with the choice of [`Resolved::surviving_target`].
    pub(crate) fn connect_to_survivor(&self, word: &str) -> Outcome<Connected> {
        self.connect_by(word, Resolved::surviving_target)
    }

    fn connect_by(
        &self,
        word: &str,
        choose: fn(&Resolved, Option<&str>) -> Outcome<Target>,
    ) -> Outcome<Connected> {
        let resolved = self.resolve(word)?;
        let mut all = resolved.connect_all()?;
        if all.len() > 1 {
            let Target { url, cluster, .. } = choose(&resolved, None)?;
            return Ok(Connected { url, cluster });
        }
        Ok(all.remove(0))
    }

    /// [`Resolved::targets`] for a mount. Each of its workers resolves `word` again, so it must not
    /// be a path in another mount, which may be gone by then.
    pub(crate) fn targets(&self, word: &str, name: Option<&str>) -> Outcome<Vec<Target>> {
        let named = Name::of_volume(word)?;
        let resolved = named.resolve(self, Intent::Manage)?;
        if matches!(named, Name::Path(_)) {
            return Err(Failure::usage(format!(
                "a mount needs a META-URL or a saved name, but {word} is a path"
            ))
            .hint(format!("write {}, or use `mount --bind`", resolved.url)));
        }
        resolved.targets(name)
    }

    /// [`Resolved::target`] of what `word` stands for.
    pub(crate) fn target(&self, word: &str, name: Option<&str>) -> Outcome<Target> {
        self.resolve(word)?.target(name)
    }

    /// As [`Access::connect_to_survivor`]; if a volume is named, the meta store that keeps it.
    pub(crate) fn connect_for(&self, url: &str, name: Option<&str>) -> Outcome<Connected> {
        let mut connected = self.connect_to_survivor(url)?;
        if let Some(name) = name.or(connected.url.volume.as_deref()) {
            let found = wait(locate(&connected.cluster, name));
            if let Some(store) = found {
                (connected.url.peers, connected.cluster) = (store.peers(), store);
            }
        }
        Ok(connected)
    }
}

impl Resolved {
    /// Returns at least one cluster.
    fn connect_all(&self) -> Outcome<Vec<Connected>> {
        const OTHER_FORMS: &str =
            "a name saved with `heliofs auth`, or an existing path in a mount, works too";
        let (urls, tokens) = match (parse_list(&self.url), self.access.find_tokens()) {
            (Ok(urls), tokens) => (urls, tokens?),
            (Err(error), Ok(_)) => return Err(Failure::from(error).hint(OTHER_FORMS)),
            // A mistyped name or path would have supplied the token too.
            (Err(error), Err(failure)) => {
                return Err(Failure::new(format!("{failure}, and {error}")).hint(OTHER_FORMS));
            }
        };
        let tokens = token_for_each(tokens, urls.len())?;
        let options = self.access.options()?;
        let connected = urls.into_iter().zip(tokens).map(|(url, token)| {
            let cluster = Cluster::new(url.peers.clone(), token, options.clone());
            Connected { url, cluster }
        });
        let connected: Vec<_> = connected.collect();
        if let Some(file) = &self.nodes_file {
            let clusters = connected.iter().map(|it| it.cluster.clone()).collect();
            known_nodes::keep(file.clone(), &self.url, clusters);
        }
        Ok(connected)
    }

    /// The volume that the URL or `name` names, in each of the clusters.
    pub(crate) fn targets(&self, name: Option<&str>) -> Outcome<Vec<Target>> {
        let all = self.connect_all()?.into_iter();
        all.map(|connected| connected.target(name)).collect()
    }

    /// The volume in the meta store that writes it in the highest epoch. Waits for the clusters.
    /// A mirror or a former source never stands in for a cluster that does not respond.
    pub(crate) fn target(&self, name: Option<&str>) -> Outcome<Target> {
        self.choose(name, async |regions| {
            meta_client::current(regions).await.map_err(|error| {
                let is_silent = matches!(error, meta_client::AttachError::Cluster(_));
                let failure = Failure::from(error);
                if is_silent {
                    return failure.hint("to use a certain region, name only its META-URL");
                }
                failure
            })
        })
    }

    /// Like [`Resolved::target`], for commands that report or repair the loss of a region.
    pub(crate) fn surviving_target(&self, name: Option<&str>) -> Outcome<Target> {
        self.choose(
            name,
            async |regions| Ok(meta_client::newest(regions).await?),
        )
    }

    fn choose(
        &self,
        name: Option<&str>,
        index: impl AsyncFn(&[Region]) -> Outcome<usize>,
    ) -> Outcome<Target> {
        let all = self.targets(name)?;
        wait(async {
            let mut all = join_all(all.into_iter().map(Target::located)).await;
            let regions: Vec<Region> = all.iter().map(Target::region).collect();
            Ok(all.swap_remove(index(&regions).await?))
        })
    }
}

/// Commands ask for their target once, when nothing else is under way, so they can block.
pub(super) fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(future))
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
