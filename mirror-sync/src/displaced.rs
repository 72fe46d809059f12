//! Copies the segments that replace a mirror's inline or compacted data, before a load discards it.
//!
//! A load skips the commands that moved the data, so the nodes cannot keep it as they do in replay.
//! Workers learn of these segments only after the load, so the leader copies them itself.

use std::time::{Duration, Instant};

use blockstore::{Bucket, StoreError, StoreOptions};
use futures::future::try_join_all;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1;

use crate::copy::{Buckets, copy_one};
use crate::follow::{Failed, Follower};

/// Each copy has a whole object in the node's memory.
const PARALLEL: usize = 4;

const PAUSE: Duration = Duration::from_secs(2);

/// Why an attempt has failed.
struct Obstacle {
    why: String,
    /// How long to retry before the load starts again, which transfers all metadata.
    patience: Duration,
}

impl From<String> for Obstacle {
    /// The source may have replaced the segment, which only another load shows.
    fn from(why: String) -> Self {
        let patience = Duration::from_secs(120);
        Self { why, patience }
    }
}

impl Obstacle {
    /// `step` names the bucket, because the error has only a key, which is the same in both.
    fn of_bucket(step: &str, error: &StoreError) -> Self {
        // Another load hardly helps a node that cannot reach a bucket.
        let (why, patience) = (format!("{step}: {error}"), Duration::from_secs(3600));
        Self { why, patience }
    }
}

impl Follower {
    /// Succeeds once the load may end. A reload that an operator has requested may end after a
    /// failure too, because it is the remedy for damaged records and lost objects.
    pub(crate) async fn secure_inline_data(
        &mut self,
        load: &v1::MirrorLoadBegin,
    ) -> Result<(), Failed> {
        let (mut tasks, mut failing_since) = (None, None);
        let source_bucket = self.found().and_then(|it| it.second);
        loop {
            let Some(local) = self.found() else {
                return Err(Failed::retry("the volume is no longer a mirror"));
            };
            let copied = self.copy_needed(&local, load, &mut tasks).await;
            let Err(Obstacle { why, patience }) = copied else {
                return Ok(());
            };
            if local.mirror.is_some_and(|it| it.reload) {
                tracing::warn!(
                    volume = self.names.local,
                    why,
                    "small writes depend on the source bucket until their objects are copied"
                );
                return Ok(());
            }
            let regions = self.upstream.regions();
            if regions.source != self.resolved.source || local.second != source_bucket {
                return Err(Failed::retry("the source or its bucket has changed"));
            }
            let detail = format!(
                "cannot copy the objects that replace this mirror's small writes and compacted data: {why}; \
                 `heliofs mirror reload` continues without them"
            );
            let since: Instant = *failing_since.get_or_insert_with(|| {
                tracing::warn!(
                    volume = self.names.local,
                    why = detail,
                    "the mirror is waiting"
                );
                Instant::now()
            });
            if since.elapsed() >= patience {
                return Err(Failed::Waiting(detail));
            }
            self.say(Doing::Waiting, detail);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// `tasks` carries the remaining work from one attempt to the next.
    async fn copy_needed(
        &mut self,
        local: &v1::Volume,
        load: &v1::MirrorLoadBegin,
        tasks: &mut Option<Vec<v1::CopyTask>>,
    ) -> Result<(), Obstacle> {
        let (Some(own), Some(source)) = (&local.storage, &load.storage) else {
            return Ok(());
        };
        if local.second.is_none() || own.uuid == source.uuid {
            return Ok(());
        }
        if tasks.is_none() {
            *tasks = Some(
                self.target
                    .needed_before_load(VolumeId(load.volume))
                    .await?,
            );
        }
        let Some(tasks) = tasks.as_mut().filter(|it| !it.is_empty()) else {
            return Ok(());
        };
        let buckets = open(own, source, load).await?;
        while !tasks.is_empty() {
            let rest = tasks.len().saturating_sub(PARALLEL);
            let mut copies = Vec::new();
            for task in &tasks[rest..] {
                copies.push(copy(&buckets, task));
            }
            try_join_all(copies).await?;
            tasks.truncate(rest);
            self.say_again();
        }
        Ok(())
    }
}

async fn open(
    own: &v1::StorageConfig,
    source: &v1::StorageConfig,
    load: &v1::MirrorLoadBegin,
) -> Result<Buckets, Obstacle> {
    let prefix = load.mirror.as_ref().map_or("", |it| it.prefix.as_str());
    let options = StoreOptions::default();
    let at_replica = |error: StoreError| Obstacle::of_bucket("opening the replica bucket", &error);
    let at_source = |error: StoreError| Obstacle::of_bucket("opening the source bucket", &error);
    let buckets = Buckets {
        volume: VolumeId(load.volume),
        own: Bucket::open(own, prefix, &options).map_err(at_replica)?,
        second: Bucket::open_second(source, prefix, &options).map_err(at_source)?,
        own_uuid: own.uuid.clone(),
        second_uuid: source.uuid.clone(),
        second_recorded: true,
    };
    // On this node, the address may lead to another place than on the clients.
    let checked = buckets.own.check_marker(&own.uuid).await;
    checked.map_err(at_replica)?;
    Ok(buckets)
}

async fn copy(buckets: &Buckets, task: &v1::CopyTask) -> Result<(), Obstacle> {
    let copied = copy_one(buckets, task).await.map_err(|error| {
        let step = "reading the source bucket or writing the replica bucket";
        Obstacle::of_bucket(step, &error)
    })?;
    copied.map_err(|why| Obstacle::from(format!("segment {}: {why}", task.segment)))
}
