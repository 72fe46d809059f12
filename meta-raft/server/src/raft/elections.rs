//! The Elections service, at which clients wait for a change of leader.

use std::time::Duration;

use heliofs_proto::v1::{self, elections_server::Elections};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Response};

use crate::grpc::checks::Answer;
use crate::leadership::Leadership;

/// This is shorter than a client's time limit for one attempt.
const WAIT_MAX: Duration = Duration::from_secs(3);

pub(crate) struct ElectionsService(pub(crate) watch::Receiver<Leadership>);

#[tonic::async_trait]
impl Elections for ElectionsService {
    async fn await_leader(
        &self,
        request: Request<v1::AwaitLeaderRequest>,
    ) -> Answer<v1::AwaitLeaderResponse> {
        let (ask, mut leadership) = (request.into_inner(), self.0.clone());
        let elected = leadership.wait_for(|now| matching(now, &ask).is_some());
        let leader = match timeout(WAIT_MAX, elected).await {
            Ok(Ok(now)) => matching(&now, &ask),
            // The node is stopping, or nothing has changed.
            Ok(Err(_)) | Err(_) => None,
        };
        Ok(Response::new(v1::AwaitLeaderResponse { leader }))
    }
}

fn matching(now: &Leadership, ask: &v1::AwaitLeaderRequest) -> Option<String> {
    match now {
        Leadership::Leader { term } if *term > ask.after_term => Some(String::new()),
        Leadership::Follower {
            leader: Some(leader),
            term,
        } if *term > ask.after_term && leader.address != ask.other_than => {
            Some(leader.address.clone())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::NodeId;

    use super::*;
    use crate::leadership::Peer;

    #[test]
    fn only_a_leader_that_is_new_to_the_client_ends_its_wait() {
        let ask = v1::AwaitLeaderRequest {
            after_term: 4,
            other_than: "old".to_owned(),
        };
        let follows = |address: Option<&str>, term| {
            let leader = address.map(|address| Peer {
                id: NodeId(1),
                address: address.to_owned(),
            });
            matching(&Leadership::Follower { leader, term }, &ask)
        };
        assert_eq!(follows(Some("new"), 5).as_deref(), Some("new"));
        assert_eq!(follows(Some("new"), 4), None);
        assert_eq!(follows(Some("old"), 5), None);
        assert_eq!(follows(None, 5), None);
        let leads = |term| matching(&Leadership::Leader { term }, &ask);
        assert_eq!((leads(4), leads(5)), (None, Some(String::new())));
    }
}
