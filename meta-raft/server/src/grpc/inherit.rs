//! A further meta store of a deployment: takes the objects of the first one, and says which volumes it has.

use std::collections::HashMap;

use heliofs_proto::ids::ClusterId;
use heliofs_proto::v1::{self, admin_object::Is, inherit_request::Claim, local_command::Op};
use tonic::{Response, Status};

use super::admin::AdminService;
use super::checks::Answer;
use crate::levels::{DEPLOYMENTS_AND_WRITEBACK, PRODUCTION_SAFETY, is_replication_token};
use crate::store::objects::{DEPLOYMENT, Objects};

fn placed(volume: v1::Volume) -> v1::AdminObject {
    v1::AdminObject {
        name: volume.name,
        is: Some(Is::Volume(v1::PlacedVolume {
            id: volume.id,
            block_store: volume.block_store,
            prefix: volume.mirror.map_or(volume.prefix, |mirror| mirror.prefix),
            uuid: volume.storage.unwrap_or_default().uuid,
            ..Default::default()
        })),
        ..Default::default()
    }
}

impl AdminService {
    pub(super) async fn inherited(&self, ask: v1::InheritRequest) -> Answer<v1::InheritResponse> {
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        let (claim, mut inheritance) = (ask.claim(), ask.inheritance.unwrap_or_default());
        let own = self.objects();
        let mut refused = HashMap::new();
        inheritance.objects.retain(|object| match &object.is {
            // Only this store can look at the directory.
            Some(Is::Token(token)) if token.directory != 0 && own.token(&token.hash).is_none() => {
                let checked = self.check_enclosure(token);
                checked
                    .map_err(|why| refused.insert(object.name.clone(), why.message().to_owned()))
                    .is_ok()
            }
            _ => true,
        });
        if inheritance.objects.iter().any(is_replication_token)
            && let Err(why) = self.all_know(PRODUCTION_SAFETY, "replication tokens").await
        {
            // The other changes, revocations among them, must not wait for the upgrade.
            let tokens = inheritance
                .objects
                .extract_if(.., |it| is_replication_token(it));
            refused.extend(tokens.map(|token| (token.name, why.message().to_owned())));
        }
        let wanted = Objects::of(&inheritance.objects);
        self.check_claim(claim, &own, &wanted)
            .map_err(Status::invalid_argument)?;
        let differs = own
            .not_in(&wanted)
            .chain(wanted.not_in(&own))
            .any(|(kind, _)| kind != DEPLOYMENT);
        if differs || claim != Claim::Keep {
            self.all_know(DEPLOYMENTS_AND_WRITEBACK, "meta stores")
                .await?;
            self.propose_local(Op::Inheritance(inheritance)).await?;
        }
        let volumes = self.ctx.state.volumes().into_iter().map(placed).collect();
        Ok(Response::new(v1::InheritResponse { volumes, refused }))
    }

    /// Errors: why this cluster is not the store that the caller takes it for.
    fn check_claim(&self, claim: Claim, own: &Objects, wanted: &Objects) -> Result<(), String> {
        let (name, caller) = wanted.deployment().ok_or("no deployment was specified")?;
        if self.ctx.state.cluster_id() == Some(ClusterId(caller.cluster_id)) {
            return Err(
                "these nodes belong to the first meta store itself: specify the nodes of another \
                 cluster"
                    .to_owned(),
            );
        }
        match own.deployment() {
            Some((known, _)) if known != name => {
                Err(format!("that cluster is already the meta store `{known}`"))
            }
            Some((_, first)) if first.cluster_id != caller.cluster_id && claim != Claim::Renew => {
                Err(format!(
                    "that cluster belongs to another deployment: release it with `heliofs admin \
                     delete meta-store ITS-URL {name}`"
                ))
            }
            Some(_) => Ok(()),
            None if claim != Claim::Join => {
                Err(format!("that cluster is not the meta store `{name}`"))
            }
            None => {
                // Both clusters have a record of the secret that their nodes share.
                let is_shared = |object: &v1::AdminObject| matches!(&object.is, Some(Is::Token(token)) if wanted.token(&token.hash).is_some());
                match own.not_in(wanted).find(|(_, it)| !is_shared(it)) {
                    Some((kind, object)) => Err(format!(
                        "that cluster has a {kind} `{}` of its own, which it would lose: delete \
                         it first",
                        object.name
                    )),
                    None => Ok(()),
                }
            }
        }
    }

    /// Errors: this is a further meta store, whose objects are copies.
    pub(super) fn keeps_own_objects(&self) -> Result<(), Status> {
        match self.objects().deployment() {
            Some((name, _)) => Err(Status::invalid_argument(format!(
                "this cluster is the meta store `{name}` of a deployment: use the address of its \
                 first meta store"
            ))),
            None => Ok(()),
        }
    }
}
