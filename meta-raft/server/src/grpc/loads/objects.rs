//! Restores tokens, stores and proxy groups from a backup.

use heliofs_proto::v1::{self, admin_object::Is, local_command::Op};
use tonic::Status;

use crate::grpc::admin::AdminService;
use crate::store::objects;

/// Whether the object must wait for the volume with this id.
pub(super) fn is_of(object: &v1::AdminObject, volume: u32) -> bool {
    match &object.is {
        Some(Is::Token(token)) => token.volume == volume,
        Some(Is::VolumeProxyGroup(of)) => of.volume == volume,
        // The first meta store forgets the volumes that this one lacks once they are linked.
        Some(Is::Deployment(_)) => true,
        _ => false,
    }
}

impl AdminService {
    /// Stores the objects as they are, including the hashes of tokens. An object is skipped if the
    /// cluster has its name or its secret already, so a repeated recovery changes nothing.
    pub(super) async fn restore_objects(
        &self,
        mut waiting: Vec<v1::AdminObject>,
    ) -> Result<(), Status> {
        // A further meta store gets its objects from the first one.
        if waiting.is_empty() || self.keeps_own_objects().is_err() {
            return Ok(());
        }
        self.all_know_tokens().await?;
        // An object needs those that it names.
        while let Some(next) = (waiting.iter()).position(|it| self.objects().lacks(it).is_none()) {
            let (object, known) = (waiting.swap_remove(next), self.objects());
            let is_known = match &object.is {
                Some(Is::Token(token)) if known.token(&token.hash).is_some() => true,
                _ => objects::kind(&object).is_none_or(|it| known.get(it, &object.name).is_some()),
            };
            if !is_known {
                let put = v1::ObjectPut {
                    object: Some(object),
                    replaces: 0,
                };
                self.propose_local(Op::ObjectPut(put)).await?;
            }
        }
        match waiting.first() {
            None => Ok(()),
            Some(object) => Err(Status::invalid_argument(format!(
                "`{}` cannot be restored, because something that it refers to is missing",
                object.name
            ))),
        }
    }
}
