//! The Lineage service, which tells another region whether this one has taken a volume over.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, lineage_server::Lineage};
use tonic::{Request, Response, Status};

use super::admin::AdminService;
use super::checks::Answer;

#[tonic::async_trait]
impl Lineage for AdminService {
    async fn role(&self, ask: Request<v1::RoleRequest>) -> Answer<v1::RoleResponse> {
        self.ctx.catch_up().await?;
        let found = self.ctx.state.volume_of_origin(&ask.get_ref().origin);
        let volume = found.ok_or_else(|| Status::not_found("no volume has this origin"))?;
        let id = VolumeId(volume.id);
        let regions = self.ctx.state.regions(id);
        let heard = regions
            .downstream_epoch
            .max(regions.source.map_or(0, |it| it.epoch));
        Ok(Response::new(v1::RoleResponse {
            epoch: self.ctx.position_of(id).epoch.0.max(heard),
            writes: volume.mirror.is_none(),
        }))
    }
}
