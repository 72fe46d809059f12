//! Of the groups that a volume has, its mounts use the nearest one that answers.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use heliofs_proto::v1::{NamedProxyGroup, ProxyUse};
use rand::seq::SliceRandom;

use super::{Choice, Group, MemberName};

/// A member that takes longer is no use.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// Members of a group that are asked before the group counts as gone.
const MEMBERS_ASKED: usize = 3;

/// Answers whose median counts; one more before them connects.
const ANSWERS: usize = 3;

/// A group as an operator has named it.
#[derive(Clone, Debug)]
pub struct NamedGroup {
    /// Its name.
    pub name: String,
    /// Its members.
    pub members: Vec<MemberName>,
    /// They may take writes instead of the bucket.
    pub writeback: bool,
}

impl From<NamedProxyGroup> for NamedGroup {
    fn from(found: NamedProxyGroup) -> Self {
        let addresses = found.group.unwrap_or_default().addresses;
        let members = addresses.iter().filter_map(|address| {
            let member = address.parse();
            // Written by a later release, perhaps.
            member
                .inspect_err(|error| tracing::warn!(address, %error, "ignoring a proxy with an invalid address"))
                .ok()
        });
        Self {
            members: members.collect(),
            name: found.name,
            writeback: found.writeback,
        }
    }
}

impl Group {
    /// Asks all groups how near they are, and reads from the one that `choice` settles on from now on; from the bucket alone if none
    /// answers.
    pub async fn use_nearest(&self, groups: &[NamedGroup], choice: &mut Choice) {
        let asked = groups.iter().map(async |group| {
            let took = self.measure(&group.members).await?;
            Some((group.name.as_str(), took))
        });
        let round: Vec<_> = futures::future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .collect();
        let chosen = choice.take(&round).map(str::to_owned);
        let found = groups
            .iter()
            .find(|group| Some(&group.name) == chosen.as_ref());
        let used = match found {
            Some(group) => ProxyUse {
                group: group.name.clone(),
                why: "the nearest that answers".to_owned(),
                round_trip_us: round
                    .iter()
                    .find(|(name, _)| *name == group.name)
                    .map_or(0, |(_, took)| took.as_micros() as u64),
            },
            None => ProxyUse {
                why: match groups.is_empty() {
                    true => "the volume has none".to_owned(),
                    false => "none answers".to_owned(),
                },
                ..ProxyUse::default()
            },
        };
        let is_told = {
            let before = self.serves.borrow();
            (&before.group, &before.why) == (&used.group, &used.why)
        };
        match found {
            _ if is_told => {}
            Some(group) => {
                let name = &group.name;
                tracing::info!(answered = ?round, "reads go through the proxy group {name}, the nearest that answers");
            }
            None if groups.is_empty() => {
                tracing::debug!("the volume has no proxy group; reading from the bucket");
            }
            None => {
                tracing::info!(
                    "none of the volume's proxy groups responds; reading from the bucket"
                );
            }
        }
        let members = found.map_or_else(Vec::new, |group| group.members.clone());
        let writeback = found.is_some_and(|group| group.writeback);
        self.writeback.store(writeback, Ordering::Relaxed);
        self.set_members(members);
        self.tell(used);
    }

    /// The round trip to a group. `None`: nobody there answers.
    async fn measure(&self, members: &[MemberName]) -> Option<Duration> {
        let mut members: Vec<&MemberName> = members.iter().collect();
        members.shuffle(&mut rand::rng());
        for member in members.into_iter().take(MEMBERS_ASKED) {
            match self.ask_often(member).await {
                Ok(took) => return Some(took),
                Err(error) => {
                    tracing::debug!(%member, error = %error.without_url(), "a proxy does not respond")
                }
            }
        }
        None
    }

    async fn ask_often(&self, member: &MemberName) -> Result<Duration, reqwest::Error> {
        let url = format!("{}://{}/healthz", self.credentials.scheme(), member.address);
        let mut took = Vec::with_capacity(ANSWERS + 1);
        for _ in 0..=ANSWERS {
            let begun = Instant::now();
            let answer = self.client.get(&url).timeout(ANSWER_WITHIN).send().await?;
            // Only what was read to its end leaves its connection to the next one.
            answer.error_for_status()?.bytes().await?;
            took.push(begun.elapsed());
        }
        took.remove(0);
        took.sort_unstable();
        Ok(took[ANSWERS / 2])
    }
}
