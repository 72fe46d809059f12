//! The volume's history, in which mounts look up what became of a commit without an answer.

use std::sync::Arc;

use futures::stream::{BoxStream, once};
use heliofs_proto::v1::{self, changelog_server};
use meta_server::observer::AppliedItem;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

type Frames<T> = BoxStream<'static, Result<T, Status>>;

/// See the module.
#[derive(Clone, Default)]
pub(super) struct Changelog(Arc<Mutex<Vec<v1::ChangelogEntry>>>);

impl Changelog {
    pub(super) fn extend(&self, items: &[AppliedItem<'_>]) {
        for item in items {
            let command = &*item.command;
            tracing::info!(
                "{} of {}: {:?} {:.700}",
                item.position,
                item.session.0 as u32,
                item.reply.error(),
                format!("{:?}", command.op)
            );
            self.0.lock().push(v1::ChangelogEntry {
                position: Some(item.position.into()),
                time: item.time.0,
                command: Some(command.clone()),
            });
        }
    }
}

#[tonic::async_trait]
impl changelog_server::Changelog for Changelog {
    type FollowStream = Frames<v1::ChangelogFrame>;
    type CopyStream = Frames<v1::CopyFrame>;
    type HoldStream = Frames<v1::HoldFrame>;

    async fn follow(
        &self,
        ask: Request<v1::FollowRequest>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let after = ask.into_inner().after.unwrap_or_default().seq as usize;
        let entries = self.0.lock().iter().skip(after).cloned().collect();
        let frame = v1::ChangelogFrame {
            entries,
            ..Default::default()
        };
        Ok(Response::new(Box::pin(once(async { Ok(frame) }))))
    }

    async fn copy(
        &self,
        _: Request<v1::CopyRequest>,
    ) -> Result<Response<Self::CopyStream>, Status> {
        Err(Status::unimplemented("there are no mirrors here"))
    }

    async fn hold(
        &self,
        _: Request<v1::HoldRequest>,
    ) -> Result<Response<Self::HoldStream>, Status> {
        Err(Status::unimplemented("there are no mirrors here"))
    }
}
