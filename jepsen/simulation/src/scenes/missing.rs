//! A mount says by itself that a name is missing only while nobody else can make it.

use std::sync::Arc;

use heliofs_vfs::{Errno, FsResult};

use super::elect;
use crate::cluster::Cluster;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;

pub(super) async fn missing_name(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let place = a.directory("own").await?;
    for round in 0..4 {
        for file in 0..rand::random_range(0..6) {
            let own = a.open(place, &format!("{round}.{file}"), true).await?;
            own.close().await?;
        }
        a.fs.settled_all(Some(place)).await?;
        let name = round.to_string();
        if a.find(place, &name).await != Err(Errno::NOENT) {
            broken("histories", "a name is found before it is made");
        }
        pause(0..[2, 3_000][rand::random_range(0..2)]).await;
        let is_deaf = rand::random_ratio(1, 3);
        a.link.set(!is_deaf || rand::random(), !is_deaf);
        if rand::random_ratio(1, 4) {
            elect(cluster);
        }
        b.open(place, &name, true).await?.close().await?;
        b.fs.settled_all(Some(place)).await?;
        let back = async {
            pause(0..300).await;
            a.link.set(true, true);
        };
        if tokio::join!(a.find(place, &name), back).0 == Err(Errno::NOENT) {
            broken("histories", format!("the new name {name} is not found"));
        }
        // Long enough to be alone again, or not.
        pause(0..[2, 12_000][rand::random_range(0..2)]).await;
    }
    Ok(())
}
