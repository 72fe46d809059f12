//! The Clock service: lets an operator confirm a system time that has jumped back.

use heliofs_proto::v1::{self, clock_server::Clock};
use tonic::{Request, Response};

use super::admin::AdminService;
use super::checks::Answer;
use super::status;

#[tonic::async_trait]
impl Clock for AdminService {
    async fn accept(&self, _: Request<v1::AcceptClockRequest>) -> Answer<v1::AcceptClockResponse> {
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        let clock = self.ctx.state.clock();
        let by = clock.behind();
        let accepted = clock.accept(&self.ctx.proposer).await;
        accepted.map_err(status::propose)?;
        tracing::info!(?by, "an operator has set the retention clock back");
        let set_back = by.as_nanos() as u64;
        Ok(Response::new(v1::AcceptClockResponse { set_back }))
    }
}
