//! Lets the program that runs a node check buckets for it, because a node cannot open them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::v1::{self, bucket_check::Role};

use crate::Node;

/// A bucket to check.
pub struct Wanted {
    pub volume: v1::Volume,
    pub role: Role,
    pub storage: v1::StorageConfig,
    /// Uploads seem to fail, which justifies a test write.
    pub doubts_writes: bool,
}

pub trait Check: Send + Sync {
    /// Checks a bucket, unless a check of it began at most `age_max` ago.
    fn check(&self, wanted: Wanted, age_max: Duration) -> BoxFuture<'_, v1::BucketCheck>;
}

pub(crate) type Installed = Arc<OnceLock<Box<dyn Check>>>;

/// Makes `node` use `checker`, unless it has one already.
pub fn install(node: &Node, checker: Box<dyn Check>) {
    node.shown().metrics.bucket_checker.get_or_init(|| checker);
}
