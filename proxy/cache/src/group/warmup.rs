//! The mounts' side of [`crate::warmup`].

use std::sync::Arc;
use std::time::Duration;

use blockstore::store::warmup::Action;
use heliofs_proto::ids::SegmentId;
use reqwest::StatusCode;
use reqwest::header::AUTHORIZATION;
use tokio::time::{Instant, sleep};

use super::member::{Member, Object, broken, unwilling};
use super::{Group, place};
use crate::ranges::start_of;
use crate::warmup::{CACHED, query};

/// Longer than a member retries its bucket, so that the bucket's error is the one reported.
const RESPONSE_WITHIN: Duration = Duration::from_secs(90);

/// The pause before a busy member is asked again.
const BUSY_PAUSE: Duration = Duration::from_millis(200);

/// See [`blockstore::Nearby::warm`].
pub(super) async fn apply(
    group: &Group,
    object: Object<'_>,
    action: Action,
) -> Result<bool, String> {
    let members = group.members.load_full();
    if action == Action::Evict {
        // Any member may have stood in for the owner.
        for member in members.iter() {
            ask(group, member, object, 0, action).await?;
        }
        return Ok(false);
    }
    let mut range = 0;
    loop {
        let member = owner(&members, object, range).ok_or("the proxy group has no members")?;
        let Some(object_bytes) = ask(group, member, object, range, action).await? else {
            return Ok(false);
        };
        range += 1;
        if start_of(range) >= object_bytes {
            return Ok(true);
        }
    }
}

/// No member stands in for one that is down, because readers return to the owner when it is back.
fn owner<'a>(members: &'a [Arc<Member>], object: Object<'_>, range: u32) -> Option<&'a Member> {
    let names = members.iter().map(|member| &member.name);
    let at = place::owner(names, SegmentId(object.segment), range, |_| true)?;
    Some(members[at].as_ref())
}

/// Returns the length of the object if the member has the range afterwards.
async fn ask(
    group: &Group,
    member: &Member,
    object: Object<'_>,
    range: u32,
    action: Action,
) -> Result<Option<u64>, String> {
    let url = format!("{}?{}", member.url(object), query(action, range));
    let deadline = Instant::now() + RESPONSE_WITHIN;
    let why = loop {
        let request = group.client.post(&url).timeout(RESPONSE_WITHIN);
        let request = request.header(AUTHORIZATION, group.credentials.bearer());
        let response = match request.send().await {
            Ok(response) => response,
            Err(error) => break broken(error).to_string(),
        };
        match response.status() {
            StatusCode::NO_CONTENT => {
                let cached = response.headers().get(CACHED);
                return Ok(cached.and_then(|it| it.to_str().ok()?.parse().ok()));
            }
            StatusCode::SERVICE_UNAVAILABLE if Instant::now() < deadline => sleep(BUSY_PAUSE).await,
            StatusCode::METHOD_NOT_ALLOWED => break "it must be upgraded for a warm-up".to_owned(),
            _ => break unwilling(response).await.to_string(),
        }
    };
    Err(format!("proxy {}: {why}", member.name))
}
