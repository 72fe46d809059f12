//! A member of a proxy group, which streams segments to mounts and uploads dirty ones.

use std::io;
use std::sync::Arc;

use axum::serve::Listener;
use futures::future::BoxFuture;
use heliofs_cache::Volume;
use heliofs_cache::server::{Gate, Keeper, Quota, Right};
use heliofs_proto::ids::SegmentId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{PREFIX, UUID, VOLUME, object, open, populate};
use crate::server::Server;
use crate::table::{Failure, Outcome, Row, ensure};

async fn setup(server: &Server) -> Outcome {
    populate(server, "own", &[1]).await?;
    populate(server, "source", &[2]).await
}

/// Requests a segment from a new proxy with an empty cache.
async fn read(server: &Server, id: u64) -> Outcome {
    let cache = tempfile::tempdir().unwrap();
    let proxy =
        heliofs_cache::Server::open(cache.path(), Quota::Bytes(1 << 30), Default::default())
            .unwrap();
    let (stop, released) = (CancellationToken::new(), CancellationToken::new());
    let cluster = Cluster {
        _in_use: released.clone().drop_guard(),
    };
    proxy.set_volumes([Arc::new(Volume {
        name: PREFIX.to_owned(),
        id: VOLUME,
        own: open(server, "own")?,
        gate: Gate::new(Arc::new(cluster)),
        second: Some((open(server, "source")?, format!("{UUID}-source"))),
    })]);
    let (mut mount, accepted) = tokio::io::duplex(1 << 16);
    tokio::spawn(proxy.serve(OneConnection(Some(accepted)), stop.clone()));
    let request = format!("GET /{PREFIX}/{id:x} HTTP/1.1\r\nConnection: close\r\n\r\n");
    mount.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    mount.read_to_end(&mut response).await.unwrap();
    // A write to the cache keeps the volume in use, and must end before its directory is removed.
    stop.cancel();
    released.cancelled().await;

    let aborted = || Err(Failure::Error("the proxy aborted its response".to_owned()));
    let Some(end) = response.windows(4).position(|it| it == b"\r\n\r\n") else {
        return aborted();
    };
    let (head, body) = (
        String::from_utf8_lossy(&response[..end]),
        &response[end + 4..],
    );
    if head.starts_with("HTTP/1.1 502") {
        return Err(Failure::Error(String::from_utf8_lossy(body).into_owned()));
    }
    let object = object(id);
    let length = format!("content-length: {}", object.len());
    ensure(
        head.starts_with("HTTP/1.1 200") && head.contains(&length),
        &head,
    )?;
    ensure(object.starts_with(body), "wrong data")?;
    if body.len() < object.len() {
        return aborted();
    }
    Ok(())
}

#[test]
fn a_proxy_serves_segments_from_the_replica_bucket_or_the_source() {
    Row::changing(&[]).check(setup, async |server| {
        read(server, 1).await?;
        read(server, 2).await
    });
}

#[test]
fn a_proxy_uploads_a_dirty_segment_and_finds_it_stored() {
    Row::changing(&["+own/vol/03/0000000000000003"]).check(setup, async |server| {
        let (bucket, name, object) = (open(server, "own")?, SegmentId(3).object_name(), object(3));
        bucket.check_writes().await?;
        bucket
            .put_new(&name, object.clone().into(), crc32fast::hash(&object))
            .await?;
        bucket.check_owner().await?;
        let tail = bucket.get_tail(&name, 64).await?;
        ensure(!tail.is_empty() && object.ends_with(&tail), "wrong data")
    });
}

/// Lets everybody read.
struct Cluster {
    _in_use: DropGuard,
}

impl Keeper for Cluster {
    fn own(&self) -> String {
        String::new()
    }

    fn opens<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Option<Right>> {
        Box::pin(async { Some(Right::Read) })
    }
}

struct OneConnection(Option<DuplexStream>);

impl Listener for OneConnection {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.take() {
            Some(stream) => (stream, ()),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}
