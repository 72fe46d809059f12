//! `heliofs admin` for access tokens.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use heliofs_admin::cluster::tokens::{
    self, CreateOptions, Directory, Expiry, TokenInfo, UpdateOptions,
};
use heliofs_admin::volume::Lazy;
use meta_client::{Cluster, Token};
use serde_json::{Value, json};

use super::Place;
use crate::locate::connect::Access;
use crate::locate::resolve::require_whole;
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::parse_positive_duration;

/// What a token is for, other than access to the files of one volume.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Purpose {
    /// Full access, like the cluster secret that the nodes share.
    Admin,
    /// Reading the state of nodes, volumes and mirrors.
    Metrics,
    /// Reading where all volumes store their data, including the bucket credentials.
    Proxy,
    /// What a mirror needs at its source, for VOLUME or for all volumes.
    Replication,
}

/// A token to make.
#[derive(Args)]
pub(crate) struct Create {
    #[command(flatten)]
    access: Access,
    /// META-URL VOLUME, or helio://HOST[,HOST…]/VOLUME; omit the volume for admin, metrics and
    /// proxy tokens.
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume, if META-URL does not name it.
    volume: Option<String>,
    /// What the token is for, if not for the files of one volume.
    #[arg(long = "for", value_name = "PURPOSE")]
    purpose: Option<Purpose>,
    /// The token's name [default: derived from its purpose].
    #[arg(long)]
    name: Option<String>,
    /// Register the token in this file instead of generating one, to make it valid in a second
    /// region. Repeat the options that it was created with.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Restrict the token to this directory, which its mounts see as their root. The directory is
    /// created, unless it was created for an earlier token.
    #[arg(long, value_name = "DIR", conflicts_with = "purpose")]
    directory: Option<PathBuf>,
    /// Allow only reading.
    #[arg(long)]
    read_only: bool,
    /// Force noexec on its mounts, so that they run no programs.
    #[arg(long)]
    noexec: bool,
    /// Force nosuid on its mounts, so that they ignore setuid and setgid bits.
    #[arg(long)]
    nosuid: bool,
    /// Force nodev on its mounts, so that they open no device files.
    #[arg(long)]
    nodev: bool,
    /// Accept the token only from these networks, such as 10.1.0.0/16 [default: all].
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    from: Vec<String>,
    /// Expire the token after this time, such as 30d [default: never].
    #[arg(long, value_parser = parse_positive_duration, value_name = "TIME")]
    expires: Option<Duration>,
    /// A note that `heliofs admin list token` shows.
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
    /// Allow only reading from now on.
    #[arg(long, conflicts_with = "read_write")]
    read_only: bool,
    /// Allow writing from now on.
    #[arg(long)]
    read_write: bool,
    /// Accept the token only from these networks, or from all with `any`.
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    from: Vec<String>,
    /// Expire the token after this time from now, or `never`.
    #[arg(long, value_parser = parse_expiry, value_name = "TIME")]
    expires: Option<Expiry>,
    /// A note that `heliofs admin list token` shows.
    #[arg(long)]
    note: Option<String>,
}

fn parse_expiry(text: &str) -> Result<Expiry, String> {
    match text {
        "never" => Ok(Expiry::Never),
        text => parse_positive_duration(text).map(Expiry::After),
    }
}

/// One line about what it allows.
fn describe(token: &TokenInfo) -> String {
    let what = match (token.purpose, &token.volume, &token.directory) {
        (tokens::Purpose::Replication, Some(volume), _) => format!("replication of {volume}"),
        (tokens::Purpose::Volume, Some(volume), Some(path)) => format!("{path} of {volume}"),
        (tokens::Purpose::Volume, Some(volume), None) => volume.clone(),
        (purpose, ..) => purpose.name().to_owned(),
    };
    let more = [
        ("read-only", token.read_only),
        ("noexec", token.noexec),
        ("nosuid", token.nosuid),
        ("nodev", token.nodev),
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
    require_whole(&options.url)?;
    let connected = options.access.connect(&options.url)?;
    let settings = CreateOptions {
        purpose: match options.purpose {
            None => tokens::Purpose::Volume,
            Some(Purpose::Admin) => tokens::Purpose::Admin,
            Some(Purpose::Metrics) => tokens::Purpose::Metrics,
            Some(Purpose::Proxy) => tokens::Purpose::Proxy,
            Some(Purpose::Replication) => tokens::Purpose::Replication,
        },
        volume: options.volume.clone().or(connected.url.volume),
        name: options.name,
        secret: given.clone(),
        directory: options.directory.map(|path| Directory {
            path,
            target: Lazy::with(move || {
                options
                    .access
                    .target(&options.url, options.volume.as_deref())
            }),
        }),
        read_only: options.read_only,
        noexec: options.noexec,
        nosuid: options.nosuid,
        nodev: options.nodev,
        from: options.from,
        expires: options.expires.map_or(Expiry::Never, Expiry::After),
        note: options.note.unwrap_or_default(),
    };
    let created = tokens::create(&connected.cluster, settings, &Bars { json }).await?;
    if json {
        return output::print_json(&json!(created));
    }
    let (name, rights) = (&created.info.name, describe(&created.info));
    if given.is_some() {
        return output::line(format_args!("registered token {name} ({rights})"));
    }
    // Apart from the text, so that this can be written to a file.
    output::note(format_args!(
        "token {name} ({rights}); its secret is shown only now:"
    ));
    if created.is_gateway_key {
        output::note(format_args!(
            "for gateways, its access key is {name}, its secret key {}",
            created.secret_key
        ));
    }
    output::line(created.token)
}

pub(super) async fn update(options: Update, json: bool) -> Outcome {
    let cluster = options.place.cluster()?;
    let settings = UpdateOptions {
        read_only: (options.read_only || options.read_write).then_some(options.read_only),
        from: match options.from.as_slice() {
            [] => None,
            [any] if any == "any" => Some(Vec::new()),
            networks => Some(networks.to_vec()),
        },
        expires: options.expires,
        note: options.note,
    };
    let token = tokens::update(&cluster, &options.name, settings, &Bars { json }).await?;
    match json {
        true => output::print_json(&json!(token)),
        false => output::line(format_args!("token {}: {}", token.name, describe(&token))),
    }
}

pub(super) async fn list(cluster: &Cluster, json: bool) -> Outcome {
    let tokens = tokens::list(cluster).await?;
    if json {
        return output::print_json(&json!(tokens));
    }
    if tokens.is_empty() {
        return output::line(
            "no tokens: the cluster secret that the nodes share grants full access",
        );
    }
    let mut table = output::table(["name", "for", "from", "expires", "note"]);
    for token in &tokens {
        table.add_row([
            token.name.clone(),
            describe(token),
            match token.from.is_empty() {
                true => "anywhere".to_owned(),
                false => token.from.join(", "),
            },
            token.expires.as_deref().unwrap_or("never").to_owned(),
            token.note.clone(),
        ]);
    }
    output::print_table(&table)
}

pub(super) async fn show(cluster: &Cluster, name: &str, json: bool) -> Outcome {
    let value = json!(tokens::usage(cluster, name).await?);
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
