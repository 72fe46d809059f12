//! Creates, changes and lists access tokens. [`super::objects::delete`] revokes one.

mod enclosure;

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use heliofs_proto::v1::{
    AccessToken, AdminObject, MountFlags, TokenKind, Volume, admin_object::Is,
};
use heliofs_sdk::internal::units::show_time;
use heliofs_sdk::internal::{Target, meta_store_at};
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, Token};
use serde::Serialize;

use super::nodes;
use super::objects::{Kind, find, store};
use crate::progress::Progress;
use crate::volume::{Lazy, deployment};

/// What an access token is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Purpose {
    /// The files of one volume.
    #[default]
    Volume,
    /// Full access.
    Admin,
    /// Reading the state of nodes, volumes and mirrors.
    Metrics,
    /// Reading where all volumes store their data, including the bucket credentials.
    Proxy,
    /// What a mirror needs at its source, for one volume or for all.
    Replication,
}

impl Purpose {
    /// Its name in commands and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Volume => "volume",
            Self::Admin => "admin",
            Self::Metrics => "metrics",
            Self::Proxy => "proxy",
            Self::Replication => "replication",
        }
    }
}

/// When a token expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expiry {
    /// It is valid until it is deleted.
    #[default]
    Never,
    /// This long from now, by this machine's clock.
    After(Duration),
}

impl Expiry {
    fn stored(self) -> i64 {
        match self {
            Self::Never => 0,
            Self::After(wait) => time_after(wait),
        }
    }
}

/// A token to create.
#[derive(Clone, Default)]
pub struct CreateOptions {
    /// What it is for.
    pub purpose: Purpose,
    /// The volume. A volume token needs one, and a replication token may have one.
    pub volume: Option<String>,
    /// Its name. The cluster derives one from the purpose by default.
    pub name: Option<String>,
    /// Register this secret instead of generating one, so that it is valid in a second region.
    pub secret: Option<Token>,
    /// Restrict a volume token to one directory.
    pub directory: Option<Directory>,
    /// Allow only reading.
    pub read_only: bool,
    /// Force `noexec` on its mounts.
    pub noexec: bool,
    /// Force `nosuid` on its mounts.
    pub nosuid: bool,
    /// Force `nodev` on its mounts.
    pub nodev: bool,
    /// The networks from which it is accepted, such as `10.1.0.0/16`. Empty means all.
    pub from: Vec<String>,
    /// When it expires.
    pub expires: Expiry,
    /// A note for operators.
    pub note: String,
}

/// The directory that the mounts of a token see as their root.
#[derive(Clone, Debug)]
pub struct Directory {
    /// Its path in the volume. It is created, unless it was created for an earlier token.
    pub path: PathBuf,
    /// The token's volume, in the meta store that keeps it.
    pub target: Lazy<Target>,
}

/// What to change about a token. `None` keeps a setting.
#[derive(Clone, Debug, Default)]
pub struct UpdateOptions {
    /// Whether it allows only reading.
    pub read_only: Option<bool>,
    /// The networks from which it is accepted. Empty means all.
    pub from: Option<Vec<String>>,
    /// When it expires.
    pub expires: Option<Expiry>,
    /// A note for operators.
    pub note: Option<String>,
}

/// An access token without its secret.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct TokenInfo {
    /// Its name.
    pub name: String,
    /// What it is for.
    #[serde(rename = "for")]
    pub purpose: Purpose,
    /// The volume that it is limited to, or `ID (destroyed)` if that no longer exists.
    pub volume: Option<String>,
    /// The directory that it is limited to.
    pub directory: Option<String>,
    /// Whether it allows only reading.
    pub read_only: bool,
    /// Whether its mounts are `noexec`.
    pub noexec: bool,
    /// Whether its mounts are `nosuid`.
    pub nosuid: bool,
    /// Whether its mounts are `nodev`.
    pub nodev: bool,
    /// The networks from which it is accepted. Empty means all.
    pub from: Vec<String>,
    /// When it was created, in UTC.
    pub created: String,
    /// When it expires, in UTC.
    pub expires: Option<String>,
    /// The note for operators.
    pub note: String,
}

/// The result of [`create`]. It contains secrets that cannot be read again.
#[derive(Clone, Serialize)]
#[non_exhaustive]
pub struct Created {
    /// What the token allows.
    #[serde(flatten)]
    pub info: TokenInfo,
    /// Its secret.
    pub token: String,
    /// Its secret key for gateways. The access key is its name.
    pub secret_key: String,
    /// Whether gateways accept it.
    #[serde(skip)]
    pub is_gateway_key: bool,
}

/// The result of [`usage`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Usage {
    /// What the token allows.
    #[serde(flatten)]
    pub info: TokenInfo,
    /// The ids of the metadata nodes that use it.
    pub nodes: Vec<u64>,
    /// The clients that use it, each as `HOST:MOUNT-POINT`.
    pub mounts: Vec<String>,
}

/// The hash under which the nodes store a token with this secret.
pub(crate) fn hash(secret: &str) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref())
}

/// Whether gateways accept the token. One that is bound to networks or to a directory is for mounts.
pub fn is_gateway_key(token: &AccessToken) -> bool {
    let is_for_files = matches!(token.kind(), TokenKind::Admin | TokenKind::Volume);
    is_for_files && token.directory == 0 && token.networks.is_empty()
}

/// The secret key with which the holder of a token signs requests to gateways.
pub fn gateway_secret(secret: &str) -> String {
    hex::encode(hash(secret))
}

/// Nanoseconds since 1970.
fn time_after(wait: Duration) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let end = now.unwrap_or_default().saturating_add(wait);
    i64::try_from(end.as_nanos()).unwrap_or(i64::MAX)
}

fn token_of(object: &AdminObject) -> AccessToken {
    match &object.is {
        Some(Is::Token(token)) => token.clone(),
        _ => AccessToken::default(),
    }
}

fn volume_name(token: &AccessToken, volumes: &[Volume]) -> String {
    let found = volumes.iter().find(|volume| volume.id == token.volume);
    found.map_or_else(
        || format!("{} (destroyed)", token.volume),
        |volume| volume.name.clone(),
    )
}

impl TokenInfo {
    fn new(object: &AdminObject, volumes: &[Volume]) -> Self {
        let token = token_of(object);
        let flags = token.mount.unwrap_or_default();
        Self {
            name: object.name.clone(),
            purpose: match token.purpose() {
                TokenKind::Volume => Purpose::Volume,
                TokenKind::Admin => Purpose::Admin,
                TokenKind::Metrics => Purpose::Metrics,
                TokenKind::Proxy => Purpose::Proxy,
                TokenKind::Replication => Purpose::Replication,
            },
            volume: token
                .is_for_one_volume()
                .then(|| volume_name(&token, volumes)),
            directory: (token.directory != 0).then_some(token.path),
            read_only: token.read_only,
            noexec: flags.no_exec,
            nosuid: flags.no_suid,
            nodev: flags.no_dev,
            from: token.networks,
            created: show_time(object.created),
            expires: (token.expires != 0).then(|| show_time(token.expires)),
            note: object.note.clone(),
        }
    }
}

/// Creates an access token. `progress` gets a note if a replication token receives bucket credentials
/// that can write.
///
/// # Errors
///
/// The purpose and the volume do not fit together, the volume does not exist, the cluster's release
/// lacks a requested feature, or the cluster does not respond or rejects the request.
pub async fn create(
    cluster: &Cluster,
    options: CreateOptions,
    progress: &dyn Progress,
) -> Result<Created> {
    if options.directory.is_some() && options.purpose != Purpose::Volume {
        return Err(Error::usage(
            "only a volume token can be restricted to a directory",
        ));
    }
    let given = options.secret;
    let replication = options.purpose == Purpose::Replication;
    let volumes = deployment::volumes(cluster).await?;
    if replication || given.is_some() {
        check_support(cluster).await?;
    }
    let id_of = |name: &str| {
        let found = volumes.iter().find(|volume| volume.name == name);
        found.map(|it| it.id).ok_or_else(|| Error::no_volume(name))
    };
    let (kind, volume) = match (options.purpose, options.volume) {
        (Purpose::Volume, Some(name)) => (TokenKind::Volume, id_of(&name)?),
        // `AccessToken::replication` explains the kind.
        (Purpose::Replication, Some(name)) => (TokenKind::Metrics, id_of(&name)?),
        (Purpose::Admin, None) => (TokenKind::Admin, 0),
        (Purpose::Metrics | Purpose::Replication, None) => (TokenKind::Metrics, 0),
        (Purpose::Proxy, None) => (TokenKind::Proxy, 0),
        (Purpose::Volume, None) => {
            return Err(Error::usage("no volume is named").hint(
                "write META-URL VOLUME, or give another purpose: --for admin, metrics, proxy or replication",
            ));
        }
        (_, Some(_)) => {
            return Err(Error::usage(
                "admin, metrics and proxy tokens apply to the whole cluster: omit the volume",
            ));
        }
    };
    let (directory, path) = match &options.directory {
        None => (0, String::new()),
        Some(it) => enclosure::find_or_make(&it.target.get()?, &it.path).await?,
    };
    let flags = MountFlags {
        no_exec: options.noexec,
        no_suid: options.nosuid,
        no_dev: options.nodev,
    };
    let token = AccessToken {
        kind: kind.into(),
        volume,
        directory,
        path,
        read_only: options.read_only,
        mount: (flags != MountFlags::default()).then_some(flags),
        networks: options.from,
        replication,
        given_hash: given
            .as_ref()
            .map(|it| hash(it.secret()))
            .unwrap_or_default(),
        expires: options.expires.stored(),
        ..AccessToken::default()
    };
    let object = AdminObject {
        name: options.name.unwrap_or_default(),
        note: options.note,
        is: Some(Is::Token(token)),
        ..AdminObject::default()
    };
    let made = store(cluster, object, 0, progress).await?;
    let object = made.object.unwrap_or_default();
    let ignored_text = given.is_some() && !made.secret.is_empty();
    if ignored_text || token_of(&object).replication != replication {
        cluster
            .delete_object(Kind::Token.name(), &object.name)
            .await?;
        return Err(unsupported());
    }
    if replication {
        warn_of_writing_credentials(volume, &volumes, progress);
    }
    let token = given.map_or(made.secret, |it| it.secret().to_owned());
    Ok(Created {
        info: TokenInfo::new(&object, &volumes),
        secret_key: gateway_secret(&token),
        token,
        is_gateway_key: is_gateway_key(&token_of(&object)),
    })
}

/// The log item level of the first release that has these kinds of token.
const ITEM_LEVEL: u32 = 7;

fn unsupported() -> Error {
    Error::new("the cluster's release supports neither --secret-file nor --for replication")
        .hint("upgrade all metadata nodes first")
}

/// Asks one node. The leader may still be older, which shows in its response.
async fn check_support(cluster: &Cluster) -> Result<()> {
    if cluster.status().await?.item_level_max < ITEM_LEVEL {
        return Err(unsupported());
    }
    Ok(())
}

/// `only` is the volume of a replication token, or 0 for all volumes.
fn warn_of_writing_credentials(only: u32, volumes: &[Volume], progress: &dyn Progress) {
    for volume in volumes.iter().filter(|it| only == 0 || it.id == only) {
        let mut storage = volume.storage.clone().unwrap_or_default();
        storage.restrict_to_reading();
        if !storage.access_key.is_empty() && !storage.write_withheld {
            progress.note(&format!(
                "warning: this token gets credentials that can write to the bucket of `{}`; \
                 set read-only ones with `heliofs config --read-only-access-key`",
                volume.name
            ));
        }
    }
}

/// Changes the token `name`. Its clients apply the change within seconds.
///
/// # Errors
///
/// There is no such token, or the cluster does not respond or rejects the request.
pub async fn update(
    cluster: &Cluster,
    name: &str,
    options: UpdateOptions,
    progress: &dyn Progress,
) -> Result<TokenInfo> {
    let mut object = find(cluster, Kind::Token, name).await?;
    let Some(Is::Token(token)) = &mut object.is else {
        return Err(Error::new(format!("{name} is not a token")));
    };
    if let Some(read_only) = options.read_only {
        token.read_only = read_only;
    }
    if let Some(networks) = options.from {
        token.networks = networks;
    }
    if let Some(expiry) = options.expires {
        token.expires = expiry.stored();
    }
    if let Some(note) = options.note {
        object.note = note;
    }
    let revision = object.revision;
    let changed = store(cluster, object, revision, progress).await?;
    let volumes = deployment::volumes(cluster).await?;
    Ok(TokenInfo::new(
        &changed.object.unwrap_or_default(),
        &volumes,
    ))
}

/// Lists all access tokens.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn list(cluster: &Cluster) -> Result<Vec<TokenInfo>> {
    let tokens = cluster.list_objects(Kind::Token.name(), None).await?;
    let volumes = deployment::volumes(cluster).await?;
    Ok(tokens
        .iter()
        .map(|it| TokenInfo::new(it, &volumes))
        .collect())
}

/// Reports the token `name`, and the nodes and clients that use it.
///
/// # Errors
///
/// There is no such token, or the cluster does not respond or rejects the request.
pub async fn usage(cluster: &Cluster, name: &str) -> Result<Usage> {
    let object = find(cluster, Kind::Token, name).await?;
    let volumes = deployment::volumes(cluster).await?;
    // Its mounts are known where its volume is.
    let addresses = cluster
        .locate(&volume_name(&token_of(&object), &volumes))
        .await?;
    let answers = match addresses.is_empty() {
        true => nodes::ask_all(cluster).await?,
        false => nodes::ask_all(&meta_store_at(cluster, addresses)).await?,
    };
    let sessions = nodes::leader(&answers)
        .into_iter()
        .flat_map(|it| &it.sessions);
    let mounts = sessions
        .filter(|session| session.token == name)
        .map(|session| format!("{}:{}", session.host, session.mount_point));
    let nodes = answers.iter().filter_map(|(_, answer)| {
        let status = answer.as_ref().ok()?;
        (status.token == name).then_some(status.node)
    });
    Ok(Usage {
        info: TokenInfo::new(&object, &volumes),
        nodes: nodes.collect(),
        mounts: mounts.collect(),
    })
}
