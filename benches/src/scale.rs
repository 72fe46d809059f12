//! Sessions that fill a volume as fast as the cluster takes it, without a mount in the way.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, command::Op};
use meta_client::{Cluster, MetaUrl, Session, SessionOptions, Token};

/// Which volume, as whom.
#[derive(clap::Args)]
pub(crate) struct Target {
    /// helio://HOST:PORT[,HOST:PORT…]
    #[arg(long)]
    pub(crate) url: String,
    /// The volume's name.
    #[arg(long)]
    pub(crate) volume: String,
    /// The cluster's token.
    #[arg(long, env = "HELIOFS_TOKEN_FILE")]
    pub(crate) token_file: PathBuf,
}

/// What `inodes` makes.
#[derive(clap::Args)]
pub(crate) struct Inodes {
    #[command(flatten)]
    target: Target,
    /// Name of the tree's root, a new entry of the volume's root.
    #[arg(long)]
    root: String,
    /// The number of files to create, not counting directories.
    #[arg(long)]
    inodes: u64,
    /// The number of files per directory.
    #[arg(long, default_value_t = 1000)]
    per_directory: u64,
    /// The number of concurrent sessions.
    #[arg(long, default_value_t = 4)]
    sessions: u64,
    /// Creates in flight per session, at most 256.
    #[arg(long, default_value_t = 200)]
    pipeline: usize,
}

/// Whoever made it all.
fn caller() -> v1::Caller {
    v1::Caller {
        uid: 0,
        gid: 0,
        pid: std::process::id(),
        ..v1::Caller::default()
    }
}

pub(crate) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?)
}

impl Target {
    pub(crate) async fn session(&self) -> anyhow::Result<Session> {
        let url: MetaUrl = self.url.parse()?;
        let cluster = Cluster::from_url(&url, Token::from_file(&self.token_file)?);
        let options = SessionOptions {
            volume: self.volume.clone(),
            host: "bench".to_owned(),
            short_lived: true,
            // A filled pipeline on a busy machine waits for longer than a person would.
            op_deadline: Duration::from_secs(120),
            ..SessionOptions::default()
        };
        Ok(Session::attach(cluster, options).await?)
    }
}

pub(crate) async fn create(
    session: &Session,
    parent: Ino,
    name: String,
    kind: FileKind,
) -> anyhow::Result<Ino> {
    let create = v1::Create {
        parent: parent.0,
        name: Bytes::from(name),
        kind: kind as i32,
        mode: 0o755,
        exclusive: true,
        ..v1::Create::default()
    };
    let reply = session.mutate(caller(), Op::Create(create)).await?;
    Ok(Ino(reply
        .attr
        .context("a create's reply has no inode")?
        .ino))
}

/// Creates a tree of empty files and prints how long it took, as one JSON line.
pub(crate) fn inodes(options: &Inodes) -> anyhow::Result<()> {
    ensure!(options.per_directory > 0, "a directory holds files");
    runtime()?.block_on(async {
        let began = Instant::now();
        let first = options.target.session().await?;
        let root = create(&first, Ino(1), options.root.clone(), FileKind::Directory).await?;
        first.detach().await;
        let directories = options.inodes.div_ceil(options.per_directory);
        let next = AtomicU64::new(0);
        let made = AtomicU64::new(0);
        let workers = (0..options.sessions).map(|_| fill(options, root, directories, &next, &made));
        let told = report(&made, options.inodes);
        tokio::select! {
            done = futures::future::try_join_all(workers) => done.map(drop)?,
            () = told => {}
        }
        let seconds = began.elapsed().as_secs_f64();
        let line = serde_json::json!({
            "inodes": options.inodes,
            "directories": directories,
            "seconds": seconds,
            "per_second": options.inodes as f64 / seconds,
        });
        println!("{line}");
        Ok(())
    })
}

/// Fills directories, one after the other, until all are taken.
async fn fill(
    options: &Inodes,
    root: Ino,
    directories: u64,
    next: &AtomicU64,
    made: &AtomicU64,
) -> anyhow::Result<()> {
    let session = options.target.session().await?;
    loop {
        let directory = next.fetch_add(1, Ordering::Relaxed);
        if directory >= directories {
            break;
        }
        let name = format!("directory-{directory:06}");
        let parent = create(&session, root, name, FileKind::Directory).await?;
        let from = directory * options.per_directory;
        let to = options.inodes.min(from + options.per_directory);
        stream::iter(from..to)
            .map(|n| create(&session, parent, format!("file-{n:09}.dat"), FileKind::File))
            .buffer_unordered(options.pipeline)
            .try_for_each(|_| {
                made.fetch_add(1, Ordering::Relaxed);
                futures::future::ok(())
            })
            .await?;
    }
    session.detach().await;
    Ok(())
}

/// Says every ten seconds how far it is; never ends.
async fn report(made: &AtomicU64, of: u64) {
    let every = Duration::from_secs(10);
    let mut before = 0;
    loop {
        tokio::time::sleep(every).await;
        let now = made.load(Ordering::Relaxed);
        eprintln!(
            "    {now} of {of} inodes, {}/s",
            (now - before) / every.as_secs()
        );
        before = now;
    }
}
