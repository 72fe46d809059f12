//! Reads through a nearby replica are correct in every state of that replica.

use std::time::Duration;

use super::codec::{encoders, prose};
use super::*;
use crate::Kind;
use crate::segment::codec::FrameEncoder;

const LENGTH: usize = 200_000;

/// A source and a replica that both have segment 1.
struct Regions {
    source: Rig,
    replica: Rig,
    encoder: FrameEncoder,
    object: Vec<u8>,
    data: Bytes,
    frame: FrameNumber,
}

fn bucket(rig: &Rig) -> Bucket {
    Bucket::over_store(Arc::clone(&rig.failing) as _, "vol", &bare()).unwrap()
}

async fn put(rig: &Rig, object: &[u8]) {
    let (name, object) = (SegmentId(1).object_name(), Bytes::copy_from_slice(object));
    bucket(rig).put(&name, object).await.unwrap();
}

impl Regions {
    async fn new(encoder: FrameEncoder) -> Self {
        let data = prose(LENGTH, 1);
        let mut builder = SegmentBuilder::encoding(VOLUME, SegmentId(1), encoder.clone());
        let frame = builder.add_frame(vec![data.clone()]).unwrap();
        let object = builder.finish().chunks.concat();
        let [source, replica] = [1, 2].map(|seed| Rig::new(seed, Rates::default()));
        put(&source, &object).await;
        put(&replica, &object).await;
        Self {
            source,
            replica,
            encoder,
            object,
            data,
            frame,
        }
    }

    fn store(&self) -> Arc<SegmentStore> {
        let store =
            SegmentStore::encoding(bucket(&self.source), VOLUME, self.encoder.clone(), bare());
        let store = store.unwrap();
        store.read_from(Some(bucket(&self.replica)));
        store
    }

    /// Verifies a read in the middle and a whole one. Returns the requests to the source.
    async fn read(&self, store: &SegmentStore) -> u64 {
        let before = self.source.failing.gets().0;
        for from in [LENGTH / 2, 0] {
            let read = store.read(range(1, self.frame, from, LENGTH - from)).await;
            assert!(read.unwrap() == self.data[from..]);
        }
        assert_eq!(store.frame_table(SegmentId(1)).await.unwrap().len(), 1);
        self.source.failing.gets().0 - before
    }
}

#[tokio::test(start_paused = true)]
async fn a_complete_replica_serves_every_read_and_is_never_written() {
    for encoder in encoders() {
        let regions = Regions::new(encoder).await;
        let store = regions.store();
        assert_eq!(regions.read(&store).await, 0);

        let (built, frames) = segment(2, &[noise(5000, 2)]);
        store.put(built).await.unwrap();
        let lagging = store.read(range(2, frames[0], 0, 5000)).await;
        assert_eq!(lagging.unwrap(), noise(5000, 2));
        let gone = store.read(range(3, frames[0], 0, 5000)).await;
        assert_eq!(gone.unwrap_err().kind(), Kind::NotFound);
        assert_eq!(bucket(&regions.replica).list("").await.unwrap().len(), 1);
        assert_eq!(regions.read(&store).await, 0, "a miss is not an outage");
    }
}

#[tokio::test(start_paused = true)]
async fn the_source_replaces_whatever_is_damaged_in_the_replica() {
    for encoder in encoders() {
        let regions = Regions::new(encoder).await;
        let (object, start) = (&regions.object, regions.frame.start() as usize);
        let mut damaged = vec![object[..object.len() / 2].to_vec(), vec![0; object.len()]];
        for at in (start..start + 64).chain([object.len() / 2, object.len() - 20]) {
            let mut flipped = object.clone();
            flipped[at] ^= 1;
            damaged.push(flipped);
        }
        for object in damaged {
            put(&regions.replica, &object).await;
            regions.read(&regions.store()).await;
        }
        assert!(regions.source.failing.gets().0 > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_hangs_or_fails_is_skipped_until_it_is_back() {
    for (stuck, error) in [(1.0, 0.0), (0.0, 1.0)] {
        let regions = Regions::new(FrameEncoder::default()).await;
        let (store, replica) = (regions.store(), &regions.replica.failing);
        replica.set_rates(Rates {
            stuck,
            error,
            ..Rates::default()
        });
        assert!(regions.read(&store).await > 0);
        let faults = replica.faults();
        assert!(regions.read(&store).await > 0);
        assert_eq!(replica.faults(), faults);

        replica.set_rates(Rates::default());
        tokio::time::sleep(Duration::from_secs(300)).await;
        assert_eq!(regions.read(&store).await, 0);
    }
}
