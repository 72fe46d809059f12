//! What runs from the begin of a term to its end.

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::{beats, clock, copies, interrupted, kept, pins, trash, trash_names};
use crate::sessions::Context;

/// Follows the leadership until `stop`.
pub async fn run(ctx: Context, stop: CancellationToken) {
    ctx.leader().reign(stop).await;
}

/// See [`meta_leader::Node::drivers`].
pub(crate) fn drivers(ctx: &Context) -> Vec<BoxFuture<'static, ()>> {
    vec![
        Box::pin(clock::correct(ctx.clone())),
        Box::pin(clock::record(ctx.clone())),
        Box::pin(trash::run(ctx.clone())),
        Box::pin(trash_names::run(ctx.clone())),
        Box::pin(interrupted::run(ctx.clone())),
        Box::pin(copies::run(ctx.clone())),
        Box::pin(kept::run(ctx.clone())),
        Box::pin(pins::run(ctx.clone())),
        Box::pin(beats::run(ctx.clone())),
    ]
}
