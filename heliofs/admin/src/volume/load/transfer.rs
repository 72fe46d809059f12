//! Streams a volume's records into a cluster, and starts again if its leader changes.

use std::time::Duration;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{LoadBegin, LoadFrame};
use heliofs_sdk::Result;
use heliofs_sdk::internal::While;
use meta_client::{Cluster, ClusterError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Frames on their way.
const FRAMES_MAX: usize = 4;

/// When the leader changes, the load begins anew.
const TRIES: u32 = 5;

/// Loads records that are of `position`. Returns what their reader does, and the volume's first
/// position in the cluster.
///
/// `open` gives a reader for each attempt. It runs on a thread that may block, and hands its frames
/// to a function that returns false once the cluster wants no more.
pub(crate) async fn transfer<T, R>(
    cluster: &Cluster,
    begin: &LoadBegin,
    position: Position,
    can_repeat: bool,
    mut open: impl FnMut() -> Result<R>,
) -> Result<(T, Position)>
where
    T: Send + 'static,
    R: FnOnce(&dyn Fn(LoadFrame) -> bool) -> Result<T> + Send + 'static,
{
    let mut tries = TRIES;
    loop {
        let (reader, (frames, receiver)) = (open()?, mpsc::channel(FRAMES_MAX));
        let first = LoadFrame {
            begin: Some(begin.clone()),
            ..LoadFrame::default()
        };
        frames.send(first).await.while_("begin the load")?;
        let read = move || reader(&|frame| frames.blocking_send(frame).is_ok());
        let loaded = cluster.load_volume(ReceiverStream::new(receiver));
        let (loaded, read) = tokio::join!(loaded, tokio::task::spawn_blocking(read));
        // What is wrong with the records is why the cluster got no more of them.
        let read = read.while_("read the records")??;
        tries -= 1;
        match loaded {
            Ok(first) => return Ok((read, first)),
            Err(ClusterError::NoNode { detail, .. } | ClusterError::Unknown { detail, .. })
                if tries > 0 && can_repeat =>
            {
                if let Some(first) = loaded_before(cluster, begin, position).await {
                    return Ok((read, first));
                }
                tracing::warn!(detail, "the leader changed, so the load starts again");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// The first position of the epoch, if the load took effect and only its answer was lost.
async fn loaded_before(
    cluster: &Cluster,
    begin: &LoadBegin,
    position: Position,
) -> Option<Position> {
    let volume = cluster.get_volume(&begin.name).await.ok()?;
    if begin.drill {
        let at = Position::from(volume.position?);
        return (volume.is_drill() && at == position).then_some(at);
    }
    let first = Position::from(*volume.epochs.last()?);
    (volume.mirror.is_none() && first.epoch.0 == begin.epoch).then_some(first)
}
