//! Tokens: what a call is let in with.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use heliofs_proto::v1::{
    AccessToken, AdminObject, MountFlags, SessionStatus, TokenKind, Volume, admin_object::Is,
};
use meta_client::{Cluster, Token};
use meta_server::auth::authority::hash;
use serde_json::{Value, json};

use super::{Kind, Place, enclosure, find, store};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{parse_positive_duration, show_time};
use crate::target::connect::{Access, meta_store_at};
use crate::target::{deployment, nodes};
use crate::volume::gateway_keys;

/// What a token is for, other than access to the files of one volume.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Purpose {
    /// Everything, as the secret that the nodes share.
    Admin,
    /// The state of nodes, volumes and mirrors.
    Metrics,
    /// Where all volumes' data is, with the keys of the buckets.
    Proxy,
    /// What a mirror needs at its source, for VOLUME or for all volumes.
    Replication,
}

/// A token to make.
#[derive(Args)]
pub(crate) struct Create {
    #[command(flatten)]
    access: Access,
    /// META-URL VOLUME, or helio://HOST[,HOST…]/VOLUME; without a volume with --for.
    #[arg(value_name = "META-URL")]
    url: String,
    /// As above.
    volume: Option<String>,
    /// What the token is for, if not for the files of one volume.
    #[arg(long = "for", value_name = "PURPOSE")]
    purpose: Option<Purpose>,
    /// What the token is called [default: made of what it is for].
    #[arg(long)]
    name: Option<String>,
    /// Register the token in this file instead of generating one, to make it valid in a second
    /// region. Repeat the options that it was created with.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Its mounts see this directory of the volume as their root, and nothing else. It is made, unless it was for an earlier token.
    #[arg(long, value_name = "DIR", conflicts_with = "purpose")]
    directory: Option<PathBuf>,
    /// It changes nothing.
    #[arg(long)]
    read_only: bool,
    /// Its mounts run no programs.
    #[arg(long)]
    noexec: bool,
    /// Its mounts heed no setuid and setgid bits.
    #[arg(long)]
    nosuid: bool,
    /// Its mounts open no devices.
    #[arg(long)]
    nodev: bool,
    /// Networks from which it is good, such as 10.1.0.0/16 [default: all].
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    from: Vec<String>,
    /// It is good for so long, such as 30d [default: until it is deleted].
    #[arg(long, value_parser = parse_positive_duration, value_name = "TIME")]
    expires: Option<Duration>,
    /// For those who read the list.
    #[arg(long)]
    note: Option<String>,
}

/// What to change of a token.
#[derive(Args)]
pub(crate) struct Update {
    #[command(flatten)]
    place: Place,
    /// The token.
    name: String,
    /// It changes nothing from now on.
    #[arg(long, conflicts_with = "read_write")]
    read_only: bool,
    /// It may change its volume from now on.
    #[arg(long)]
    read_write: bool,
    /// Networks from which it is good; `any`: all.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    from: Vec<String>,
    /// It is good for so long from now on; `never`: until it is deleted.
    #[arg(long, value_parser = parse_expiry, value_name = "TIME")]
    expires: Option<Expiry>,
    /// For those who read the list.
    #[arg(long)]
    note: Option<String>,
}

/// When a token ends.
#[derive(Clone, Copy)]
pub(super) enum Expiry {
    Never,
    After(Duration),
}

fn parse_expiry(text: &str) -> Result<Expiry, String> {
    match text {
        "never" => Ok(Expiry::Never),
        text => parse_positive_duration(text).map(Expiry::After),
    }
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

/// What a token is for, in one word.
fn kind(token: &AccessToken) -> &'static str {
    match token.purpose() {
        TokenKind::Replication => "replication",
        TokenKind::Admin => "admin",
        TokenKind::Volume => "volume",
        TokenKind::Metrics => "metrics",
        TokenKind::Proxy => "proxy",
    }
}

fn as_json(object: &AdminObject, volumes: &[Volume]) -> Value {
    let token = token_of(object);
    let flags = token.mount.unwrap_or_default();
    let of_volume = token.is_for_one_volume();
    json!({
        "name": object.name,
        "for": kind(&token),
        "volume": of_volume.then(|| volume_name(&token, volumes)),
        "directory": (token.directory != 0).then_some(&token.path),
        "read_only": token.read_only,
        "noexec": flags.no_exec,
        "nosuid": flags.no_suid,
        "nodev": flags.no_dev,
        "from": token.networks,
        "created": show_time(object.created),
        "expires": (token.expires != 0).then(|| show_time(token.expires)),
        "note": object.note,
    })
}

/// One line about what it allows.
fn describe(token: &AccessToken, volumes: &[Volume]) -> String {
    let flags = token.mount.unwrap_or_default();
    let what = match token.purpose() {
        TokenKind::Replication if token.is_for_one_volume() => {
            format!("replication of {}", volume_name(token, volumes))
        }
        TokenKind::Volume if token.directory != 0 => {
            format!("{} of {}", token.path, volume_name(token, volumes))
        }
        TokenKind::Volume => volume_name(token, volumes),
        _ => kind(token).to_owned(),
    };
    let more = [
        ("read-only", token.read_only),
        ("noexec", flags.no_exec),
        ("nosuid", flags.no_suid),
        ("nodev", flags.no_dev),
    ];
    let more = more.into_iter().filter_map(|(name, is)| is.then_some(name));
    std::iter::once(what.as_str())
        .chain(more)
        .collect::<Vec<_>>()
        .join(", ")
}

pub(super) async fn create(options: Create, json: bool) -> Outcome {
    let given = options
        .secret_file
        .as_deref()
        .map(Token::from_file)
        .transpose()?;
    let replication = matches!(options.purpose, Some(Purpose::Replication));
    let connected = options.access.connect(&options.url)?;
    let (cluster, volume) = (
        connected.cluster,
        options.volume.clone().or(connected.url.volume),
    );
    let volumes = deployment::volumes(&cluster).await?;
    if replication || given.is_some() {
        check_support(&cluster).await?;
    }
    let id_of = |name: &str| {
        let found = volumes.iter().find(|volume| volume.name == name);
        found
            .map(|it| it.id)
            .ok_or_else(|| Failure::no_volume(name))
    };
    let (kind, volume) = match (options.purpose, volume) {
        (None, Some(name)) => (TokenKind::Volume, id_of(&name)?),
        // `AccessToken::replication` explains the kind.
        (Some(Purpose::Replication), Some(name)) => (TokenKind::Metrics, id_of(&name)?),
        (Some(Purpose::Admin), None) => (TokenKind::Admin, 0),
        (Some(Purpose::Metrics | Purpose::Replication), None) => (TokenKind::Metrics, 0),
        (Some(Purpose::Proxy), None) => (TokenKind::Proxy, 0),
        (None, None) => {
            return Err(Failure::usage("no volume is named").hint(
                "write META-URL VOLUME, or say what else it is for: --for admin, metrics, proxy or replication",
            ));
        }
        (Some(_), Some(_)) => {
            return Err(Failure::usage(
                "admin, metrics and proxy tokens are for no single volume: omit the volume",
            ));
        }
    };
    let (directory, path) = match &options.directory {
        None => (0, String::new()),
        Some(path) => {
            let name = options.volume.as_deref();
            let target = options.access.target(&options.url, name)?;
            enclosure::find_or_make(&target, path).await?
        }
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
        expires: options.expires.map_or(0, time_after),
        ..AccessToken::default()
    };
    let object = AdminObject {
        name: options.name.unwrap_or_default(),
        note: options.note.unwrap_or_default(),
        is: Some(Is::Token(token)),
        ..AdminObject::default()
    };
    let made = store(&cluster, object, 0).await?;
    let object = made.object.unwrap_or_default();
    let ignored_text = given.is_some() && !made.secret.is_empty();
    if ignored_text || token_of(&object).replication != replication {
        cluster
            .delete_object(Kind::Token.name(), &object.name)
            .await?;
        return Err(unsupported());
    }
    if replication {
        warn_of_writing_credentials(volume, &volumes);
    }
    if json {
        let text = given.as_ref().map_or(made.secret.as_str(), Token::secret);
        let mut value = as_json(&object, &volumes);
        value["token"] = json!(text);
        value["secret_key"] = json!(gateway_keys::secret(text));
        return output::print_json(&value);
    }
    if given.is_some() {
        let rights = describe(&token_of(&object), &volumes);
        return output::line(format_args!("registered token {} ({rights})", object.name));
    }
    // Apart from the text, so that this can be written to a file.
    eprintln!(
        "token {} ({}); its text is shown only now:",
        object.name,
        describe(&token_of(&object), &volumes)
    );
    if gateway_keys::is_key(&token_of(&object)) {
        eprintln!(
            "to gateways, its access key is {}, its secret key {}",
            object.name,
            gateway_keys::secret(&made.secret)
        );
    }
    output::line(made.secret)
}

/// The log item level of the first release that has these kinds of token.
const ITEM_LEVEL: u32 = 7;

fn unsupported() -> Failure {
    Failure::new("the cluster's release supports neither --secret-file nor --for replication")
        .hint("upgrade all metadata nodes first")
}

/// Asks one node. The leader may still be older, which shows in its response.
async fn check_support(cluster: &Cluster) -> Outcome {
    if cluster.status().await?.item_level_max < ITEM_LEVEL {
        return Err(unsupported());
    }
    Ok(())
}

/// `only` is the volume of a replication token, or 0 for all volumes.
fn warn_of_writing_credentials(only: u32, volumes: &[Volume]) {
    for volume in volumes.iter().filter(|it| only == 0 || it.id == only) {
        let mut storage = volume.storage.clone().unwrap_or_default();
        storage.restrict_to_reading();
        if !storage.access_key.is_empty() && !storage.write_withheld {
            eprintln!(
                "warning: this token gets credentials that can write to the bucket of `{}`; \
                 set read-only ones with `heliofs config --read-only-access-key`",
                volume.name
            );
        }
    }
}

pub(super) async fn update(options: Update, json: bool) -> Outcome {
    let cluster = options.place.cluster()?;
    let mut object = find(&cluster, Kind::Token, &options.name).await?;
    let Some(Is::Token(token)) = &mut object.is else {
        return Err(Failure::new(format!("{} is no token", options.name)));
    };
    if options.read_only || options.read_write {
        token.read_only = options.read_only;
    }
    match options.from.as_slice() {
        [] => {}
        [any] if any == "any" => token.networks.clear(),
        networks => token.networks = networks.to_vec(),
    }
    match options.expires {
        None => {}
        Some(Expiry::Never) => token.expires = 0,
        Some(Expiry::After(wait)) => token.expires = time_after(wait),
    }
    if let Some(note) = options.note {
        object.note = note;
    }
    let revision = object.revision;
    let changed = store(&cluster, object, revision).await?;
    let object = changed.object.unwrap_or_default();
    let volumes = deployment::volumes(&cluster).await?;
    if json {
        return output::print_json(&as_json(&object, &volumes));
    }
    output::line(format_args!(
        "token {}: {}",
        object.name,
        describe(&token_of(&object), &volumes)
    ))
}

pub(super) async fn list(cluster: &Cluster, json: bool) -> Outcome {
    let tokens = cluster.list_objects(Kind::Token.name(), None).await?;
    let volumes = deployment::volumes(cluster).await?;
    if json {
        return output::print_json(&tokens.iter().map(|it| as_json(it, &volumes)).collect());
    }
    if tokens.is_empty() {
        return output::line("no tokens: the secret that the nodes share opens everything");
    }
    let mut table = output::table(["name", "for", "from", "expires", "note"]);
    for object in &tokens {
        let token = token_of(object);
        table.add_row([
            object.name.clone(),
            describe(&token, &volumes),
            match token.networks.is_empty() {
                true => "anywhere".to_owned(),
                false => token.networks.join(", "),
            },
            match token.expires {
                0 => "never".to_owned(),
                time => show_time(time),
            },
            object.note.clone(),
        ]);
    }
    output::print_table(&table)
}

pub(super) async fn show(cluster: &Cluster, name: &str, json: bool) -> Outcome {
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
    let sessions = nodes::leader(&answers).map(|leader| leader.sessions.clone());
    let mut sessions = sessions.unwrap_or_default();
    sessions.retain(|session| session.token == name);
    let nodes = answers.iter().filter_map(|(_, answer)| {
        let status = answer.as_ref().ok()?;
        (status.token == name).then_some(status.node)
    });
    let nodes: Vec<u64> = nodes.collect();
    let place = |session: &SessionStatus| format!("{}:{}", session.host, session.mount_point);
    let mounts: Vec<String> = sessions.iter().map(place).collect();
    let mut value = as_json(&object, &volumes);
    value["nodes"] = json!(nodes);
    value["mounts"] = json!(mounts);
    if json {
        return output::print_json(&value);
    }
    let shown = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(all) if all.is_empty() => "-".to_owned(),
        Value::Array(all) => {
            let all = all.iter().map(|it| it.to_string().replace('"', ""));
            all.collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    };
    for (field, value) in value.as_object().into_iter().flatten() {
        output::line(format_args!("{field:<10}{}", shown(value)))?;
    }
    Ok(())
}
