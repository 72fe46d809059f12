//! `heliofs console`: a read-only web console for one or more clusters.

use std::path::PathBuf;

use clap::Args;
use heliofs_admin::volume::ClusterAccess;
use heliofs_console::{ClusterConfig, Console};
use meta_client::url::parse_list;
use meta_transport::{Files, Tls};
use serde_json::json;

use crate::locate::connect::Access;
use crate::locate::resolve::{Intent, Name};
use crate::service::executor::runtime;
use crate::service::listen::Listen;
use crate::service::log::{self, Role};
use crate::service::signals::Stop;
use crate::service::{console, service_manager};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;

const EXAMPLES: &str = "\
Examples:
  # Show one cluster at http://127.0.0.1:7890.
  heliofs console helio://10.0.0.1

  # Show two regions over TLS. The file has one token per line, and metrics tokens are enough.
  heliofs console paris=helio://10.0.0.1 frankfurt=helio://10.1.0.1 --token-file tokens \\
      --listen 0.0.0.0:7890 --tls-cert console.pem

The console uses its own tokens to record the charts. Each viewer signs in with a token, and sees
only what that token permits.";

/// Which clusters, and where to serve the pages.
#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The clusters, each as helio://HOST[:PORT][,HOST[:PORT]…]. NAME is what the pages call it.
    #[arg(required = true, value_name = "[NAME=]META-URL")]
    clusters: Vec<String>,
    /// The address to serve at: HOST[:PORT] or :PORT. It must be a loopback address unless you set
    /// --tls-cert. Port 0 picks a free port.
    #[arg(long, default_value = "127.0.0.1:7890", value_name = "ADDR")]
    listen: Listen<7890>,
    /// The console's TLS certificate (PEM), followed by any intermediate certificates. Browsers
    /// must then use HTTPS.
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key [default: the path of --tls-cert with the extension .key].
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

pub(crate) fn run(options: Options, json: bool, verbose: u8) -> Outcome {
    log::start(Role::Service, verbose, None)?;
    runtime(2)?.block_on(serve(options, json))
}

async fn serve(options: Options, json: bool) -> Outcome {
    let mut stop = Stop::catch()?;
    let clusters = clusters(&options)?;
    let tls = options.tls_cert.map(|cert| {
        let key = options
            .tls_key
            .unwrap_or_else(|| cert.with_extension("key"));
        let files = Files {
            // Browsers are not asked for a certificate.
            ca: cert.clone(),
            own: Some((cert, key)),
        };
        Tls::load(files, false)
    });
    let bound = console::bind(options.listen.resolve()?, tls.transpose()?).await?;
    let served = bound.serve(Console::start(clusters)?);
    match json {
        true => output::line(json!({ "url": served.url }))?,
        false => output::line(format_args!(
            "the console is at {}; sign in with an access token",
            served.url
        ))?,
    }
    service_manager::tell(service_manager::READY);
    let signal = stop.wait().await;
    tracing::info!(signal, "stopping");
    service_manager::tell(service_manager::STOPPING);
    Ok(())
}

fn clusters(options: &Options) -> Outcome<Vec<ClusterConfig>> {
    let mut named = Vec::new();
    for argument in &options.clusters {
        let (name, word) = match argument.split_once('=') {
            Some((name, word)) => (Some(name), word),
            None => (None, argument.as_str()),
        };
        let typed = Name::of_volume(word)?;
        let resolved = typed.resolve(&options.access, Intent::Manage)?;
        let mut urls = parse_list(&resolved.url)?;
        if !matches!(typed, Name::Url(_)) {
            urls.iter_mut().for_each(|url| url.volume = None);
        }
        if name.is_some() && urls.len() > 1 {
            return Err(Failure::usage("one name was given for several clusters")
                .hint("write NAME=META-URL once for each cluster"));
        }
        named.push((name, urls, resolved.access));
    }
    // The command's tokens are for the clusters that bring none of their own, in their order.
    let brings_none = |access: &Access| access.token_file == options.access.token_file;
    let without = named.iter().filter(|(.., access)| brings_none(access));
    let mut given = match without.map(|(_, urls, _)| urls.len()).sum() {
        0 => Vec::new(),
        count => options.access.tokens(count)?,
    };
    let mut clusters = Vec::new();
    for (name, urls, access) in named {
        let tokens = if brings_none(&access) {
            given.drain(..urls.len()).collect()
        } else {
            access.tokens(urls.len())?
        };
        for (url, token) in urls.into_iter().zip(tokens) {
            let options = access.options()?;
            let mut cluster = ClusterConfig::new(name, url, ClusterAccess { token, options })?;
            cluster.uses_tls = access.tls_ca.is_some();
            clusters.push(cluster);
        }
    }
    Ok(clusters)
}
