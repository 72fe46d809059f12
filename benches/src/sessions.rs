//! Many sessions that report activity as mounts do, for `benches/console`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{ClientActivity, FileKind};
use meta_client::{Cluster, MetaUrl, Session, SessionOptions, Token};

use crate::scale::{create, runtime};

const REPORT_EVERY: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// helio://HOST:PORT[,HOST:PORT…]
    #[arg(long)]
    url: String,
    /// The cluster's token.
    #[arg(long, env = "HELIOFS_TOKEN_FILE")]
    token_file: PathBuf,
    /// How many sessions to spread over the cluster's volumes.
    #[arg(long)]
    count: usize,
}

/// Each session keeps one file open. The figures that they report are made up.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    runtime()?.block_on(async {
        let url: MetaUrl = options.url.parse()?;
        let cluster = Cluster::from_url(&url, Token::from_file(&options.token_file)?);
        let volumes = cluster.list_volumes().await?;
        let each = (0..options.count).zip(volumes.iter().cycle());
        let each = stream::iter(each).map(|(index, it)| attach(&cluster, &it.name, index));
        let sessions: Vec<Session> = each.buffered(32).try_collect().await?;
        println!("{} sessions are attached", sessions.len());
        let started = Instant::now();
        loop {
            let millis = u64::try_from(started.elapsed().as_millis())?;
            for (weight, session) in (1..).zip(&sessions) {
                session.report_activity(ClientActivity {
                    uptime_ms: millis,
                    read_bytes: millis * weight * 100,
                    written_bytes: millis * weight * 10,
                    operations: millis,
                    operation_us: millis * 50,
                    unflushed_bytes: weight % 4 * 4096,
                    unflushed_seconds: 0,
                });
            }
            tokio::time::sleep(REPORT_EVERY).await;
        }
    })
}

async fn attach(cluster: &Cluster, volume: &str, index: usize) -> anyhow::Result<Session> {
    let options = SessionOptions {
        volume: volume.to_owned(),
        host: format!("host-{index:04}"),
        mount_point: format!("/mnt/{volume}"),
        build: "heliofs-load".to_owned(),
        ..SessionOptions::default()
    };
    let session = Session::attach(cluster.clone(), options).await?;
    create(&session, Ino::ROOT, format!("file-{index}"), FileKind::File).await?;
    Ok(session)
}
