//! `heliofs gateway`: serves a volume's files as objects, until it is told to stop.

mod https;
mod keys;

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use fuse_client::Fs;
use heliofs_admin::volume::paths;
use heliofs_proto::feature::Feature;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::UpdateVolumeRequest;
use heliofs_proxy::door::{self, Line, Observer};
use heliofs_proxy::objects::Objects;
use heliofs_proxy::s3;
use heliofs_proxy::swift::Swift;
use heliofs_sdk::internal::health;
use meta_client::Session;
use meta_transport::accept::Accepted;
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::keys::OfTokens;
use crate::locate::buckets::BucketAccess;
use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::locate::regions;
use crate::service::executor::{runtime, service_threads};
use crate::service::log::{self, LogFile, Role};
use crate::service::mount::options::{Scope, Serving};
use crate::service::serve_metrics::Door;
use crate::service::service_manager;
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};

/// How long answers under way may take when it is told to stop.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// Which volume, and where to serve it.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[,HOST…]/NAME, or a name that `heliofs auth` saved. With several helio://…/NAME, separated by commas, the gateway
    /// uses the cluster that writes the volume, also after a forced promotion.
    #[arg(value_name = "META-URL")]
    url: String,
    /// Address to listen on for S3 and Swift requests.
    #[arg(value_name = "ADDR", default_value = "127.0.0.1:9000")]
    address: SocketAddr,
    /// Reject all changes.
    #[arg(short, long)]
    read_only: bool,
    /// Also serve this directory as a bucket, in addition to the directories in the root.
    #[arg(long, value_name = "BUCKET=/DIR", value_parser = parse_share)]
    share: Vec<(String, String)>,
    /// Owner of new files [default: this process's user and group].
    #[arg(long, value_name = "UID[:GID]", value_parser = parse_owner)]
    owner: Option<(u32, u32)>,
    /// Accept virtual-hosted-style requests under this domain, as in BUCKET.s3.example.com.
    #[arg(long, value_name = "DOMAIN")]
    domain: Vec<String>,
    /// Allow cross-origin requests (CORS) from this origin, such as https://app.example.com, or *
    /// for any. This applies in addition to the CORS rules of buckets.
    #[arg(long, value_name = "ORIGIN")]
    allow_origin: Vec<axum::http::HeaderValue>,
    /// Maximum number of concurrent uploads and downloads larger than 1 MiB. Further requests wait
    /// for 10 s and then get status 503. Transfers share half of -o buffer-size (300M) as memory.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    max_transfers: u32,
    /// Append one line of JSON per request to this file.
    #[arg(long, value_name = "FILE")]
    access_log: Option<PathBuf>,
    /// Comma-separated mount options: cache-dir=, cache-size=2G, buffer-size=, proxy-group=,
    /// metrics=ADDR, …
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    #[command(flatten)]
    buckets: BucketAccess,
    #[command(flatten)]
    passphrase: PassphraseSource,
    #[command(flatten)]
    https: https::Options,
}

fn parse_share(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((bucket, path)) if !bucket.is_empty() && path.starts_with('/') => {
            Ok((bucket.to_owned(), path.to_owned()))
        }
        _ => Err("write BUCKET=/DIRECTORY".to_owned()),
    }
}

fn parse_owner(text: &str) -> Result<(u32, u32), String> {
    let (uid, gid) = text.split_once(':').unwrap_or((text, text));
    match (uid.parse(), gid.parse()) {
        (Ok(uid), Ok(gid)) => Ok((uid, gid)),
        _ => Err("write numbers, as in 1000:1000".to_owned()),
    }
}

pub(crate) fn run(options: Options, json: bool, verbose: u8) -> Outcome {
    log::start(Role::Service, verbose, None)?;
    runtime(service_threads())?.block_on(serve(options, json))
}

async fn serve(options: Options, json: bool) -> Outcome {
    let mut signals = Stop::catch()?;
    let mut access = options.access.clone();
    let mut serving = Serving::with_options(options.options, options.buckets);
    serving.take_options(&mut access, Scope::Common, &[])?;
    if options.passphrase.is_given() {
        if serving.passphrase.is_given() {
            return Err(Failure::usage(
                "the passphrase or key is given both as a flag and with -o",
            )
            .hint("leave one of them out"));
        }
        serving.passphrase = options.passphrase;
    }
    let config = &mut serving.settings.config;
    // One setting bounds the gateway: transfers get one half, and the block cache the other.
    let transfer_memory = config.buffer_size / 2;
    config.buffer_size -= transfer_memory;
    if config.segment_size.is_some() {
        return Err(Failure::usage(
            "-o segment-size: a gateway always writes the volume's block size",
        )
        .hint("leave the option out"));
    }
    if config.max_readahead != heliofs_sdk::Config::default().max_readahead {
        return Err(
            Failure::usage("-o max-readahead: a gateway has a fixed read-ahead")
                .hint("leave the option out"),
        );
    }
    serving.buckets = serving.buckets.or_saved(&options.url)?;
    config.read_only |= options.read_only;
    let regions = regions::locate(&access, &options.url, None).await?;
    log::name_volume(&regions.first().volume);
    let tls = options.https.load()?;
    let listener = TcpListener::bind(options.address)
        .await
        .while_(format_args!("listen at {}", options.address))?;
    let address = listener.local_addr().while_("get the listening address")?;
    let scheme = if tls.is_some() { "https" } else { "http" };
    let place = format!("{scheme}://{address}");
    let open = serving.open(regions, place.clone()).await?;
    let (fs, registry) = (open.fs, open.registry);
    let session = fs.session();
    let volume = session.region().volume;
    let is_read_only = open.read_only || !keys::may_write(&session);
    if !is_read_only {
        raise_level(&session).await?;
    }
    let mut keys = OfTokens::new(&session, open.read_only);
    let own = keys.refresh(&session).await;
    let stop = CancellationToken::new();
    let user = (
        nix::unistd::geteuid().as_raw(),
        nix::unistd::getegid().as_raw(),
    );
    let mut shares = BTreeMap::new();
    for (bucket, path) in options.share {
        let path = paths::resolve(&session, path.as_ref()).await?;
        shares.insert(bucket, path.to_string());
    }
    let owner = options.owner.unwrap_or(user);
    let objects = Objects::new(Arc::clone(&fs), shares, owner, options.max_transfers);
    let objects = Arc::new(objects.with_memory(transfer_memory));
    let swift = Swift::new(Arc::clone(&objects), keys.keys(), &volume, scheme);
    let s3 = s3::service(objects, keys.keys(), &options.domain).map_err(Failure::usage)?;
    let log = options.access_log.as_deref().map(access_log).transpose()?;
    let observer = Observer::new(&registry, log).while_("register the request metrics")?;
    if json {
        output::line(json!({
            "address": address.to_string(),
            "url": place,
            "volume": volume,
            "read_only": is_read_only,
            "access_key": keys::OWN,
        }))?;
    } else {
        output::line(format_args!(
            "serving {volume} at {place}\naccess keys are the names of its tokens ({own}), secret keys the SHA-256 of their texts:\n  \
             printf %s \"$(cat TOKEN-FILE)\" | sha256sum"
        ))?;
    }
    service_manager::tell(service_manager::READY);
    spawn_boxed(keys.follow(Arc::clone(&fs)));
    if is_read_only && !open.read_only {
        spawn_boxed(raise_level_once_writable(Arc::clone(&fs)));
    }
    let entry = Door::new(listener, tls).while_("get the listening address")?;
    let routes =
        door::routes_with_readiness(s3, swift, observer, options.allow_origin, Some(open.health));
    let mut serving = spawn_boxed(door::serve_mixed(
        routes,
        entry,
        Accepted::is_tls,
        stop.clone(),
    ));
    let signal = tokio::select! {
        ended = &mut serving => {
            return ended.map_err(std::io::Error::other).while_("serve");
        }
        signal = signals.wait() => signal,
    };
    tracing::info!(signal, "stopping");
    service_manager::tell(service_manager::STOPPING);
    stop.cancel();
    if tokio::time::timeout(STOP_WITHIN, serving).await.is_err() {
        tracing::warn!("aborting the requests in flight");
    }
    fs.move_inline().await;
    fs.stop();
    fs.session().detach().await;
    Ok(())
}

/// A gateway that starts at a mirror can raise the feature version only after a promotion.
async fn raise_level_once_writable(fs: Arc<Fs>) {
    let needed = Feature::Objects.version();
    loop {
        let session = fs.session();
        let welcome = session.welcome();
        if keys::may_write(&session) {
            let Err(failure) = raise_level(&session).await else {
                return;
            };
            tracing::error!(
                why = failure.message(),
                "uploads fail until you run `heliofs config --core-level {needed}`"
            );
        }
        health::reconnected(|| Some(fs.session()), &welcome).await;
    }
}

/// Lets the volume have objects, if nobody is left behind by that.
async fn raise_level(session: &Session) -> Outcome {
    let needed = Feature::Objects.version();
    let target = session.region();
    let mut settings = session.settings();
    if settings.has(Feature::Objects) {
        return Ok(());
    }
    let by_hand = format!(
        "heliofs config helio://{}/{} --core-level {needed}",
        target.cluster.peers().join(","),
        target.volume
    );
    let known = target.cluster.core_level_of_all().await;
    if known < needed {
        return Err(Failure::new(format!(
            "not all metadata nodes support objects (feature version {needed}), or one does not respond"
        ))
        .hint("upgrade or start them first"));
    }
    let slots = target.cluster.list_slots(Some(&target.volume)).await;
    if !slots.as_ref().is_ok_and(Vec::is_empty) {
        return Err(Failure::new(format!(
            "the volume has feature version {}, and objects need {needed}",
            settings.core_level
        ))
        .hint(format!(
            "once its mirrors run this release too, run: {by_hand}"
        )));
    }
    tracing::info!(
        from = settings.core_level,
        to = needed,
        "raising the volume's feature version"
    );
    settings.core_level = needed;
    let update = UpdateVolumeRequest {
        name: target.volume.clone(),
        settings: Some(settings),
        ..UpdateVolumeRequest::default()
    };
    target.cluster.update_volume(update).await?;
    Ok(())
}

type Log = Arc<dyn Fn(Line) + Send + Sync>;

fn access_log(path: &Path) -> Outcome<Log> {
    let file = LogFile::open(path.to_owned()).while_(format_args!("open {}", path.display()))?;
    let file = Mutex::new(file);
    Ok(Arc::new(move |line: Line| {
        let line = json!({
            "time": units::show_time(now()),
            "id": line.id,
            "client": line.client.ip().to_canonical(),
            "key": line.key,
            "method": line.method,
            "path": line.path,
            "operation": line.operation,
            "status": line.status,
            "seconds": line.seconds,
        });
        if let Err(error) = writeln!(file.lock(), "{line}") {
            tracing::warn!(%error, "cannot write to the access log");
        }
    }))
}

fn now() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |now| i64::try_from(now.as_nanos()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_owners_are_read() {
        assert_eq!(
            parse_share("b=/a/c"),
            Ok(("b".to_owned(), "/a/c".to_owned()))
        );
        assert!(parse_share("b=a").is_err() && parse_share("/a").is_err());
        assert_eq!(parse_owner("7"), Ok((7, 7)));
        assert_eq!(parse_owner("7:8"), Ok((7, 8)));
        assert!(parse_owner("ann").is_err());
    }
}
