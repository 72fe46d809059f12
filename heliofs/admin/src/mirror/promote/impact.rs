//! Finds what would stop working after a promotion, by comparing the two regions.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use heliofs_proto::text::plural;
use heliofs_proto::v1::{self, TokenKind, admin_object::Is};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use serde::Serialize;

use crate::backup::settings::written_here;
use crate::cluster::nodes;
use crate::cluster::tokens::hash;

/// The name under which the nodes list their own secret.
const CLUSTER_SECRET: &str = "cluster-secret";

/// A node that is down must not delay a failover.
const NODES_WITHIN: Duration = Duration::from_secs(1);

/// What a forced promotion does to a source that is alive after all.
pub(super) const SUPERSEDED: &str = "becomes read-only once it learns of the new epoch, even if \
    this mirror's slot was deleted; for a test copy, use `heliofs load --drill`";

/// One thing that needs the operator's attention.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// `token`, `mount`, `service`, `proxy-group`, `mirror`, `dump-hold`, `backup`, `writeback`,
    /// `bucket`, `credentials`, `source` or `health`.
    pub kind: &'static str,
    /// Which one.
    pub name: String,
    /// How the promotion would affect it.
    pub detail: String,
}

/// What a promotion would affect.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Impact {
    /// What would stop working or needs attention.
    pub affected: Vec<Finding>,
    /// What could not be checked, each with the reason.
    pub not_checked: Vec<String>,
}

impl Impact {
    pub(super) fn add(&mut self, kind: &'static str, name: &str, detail: impl Into<String>) {
        self.affected.push(Finding {
            kind,
            name: name.to_owned(),
            detail: detail.into(),
        });
    }

    /// Records a failed check, so that the report does not read as "nothing is affected".
    pub(super) fn unknown(&mut self, what: &str, why: &Error) {
        self.not_checked.push(format!("{what}: {}", why.message()));
    }

    /// Checks everything that uses `volume` at the source.
    pub(super) async fn compare(
        &mut self,
        source: &Target,
        volume: &v1::Volume,
        mirror: &Target,
        forced: bool,
    ) {
        let mut invalid = BTreeSet::new();
        let checks = [
            (
                "tokens",
                self.tokens(source, volume.id, mirror, &mut invalid).await,
            ),
            (
                "clients",
                self.clients(source, volume.id, &invalid, forced).await,
            ),
            ("proxy groups", self.proxy_groups(source, mirror).await),
            ("other mirrors", self.slots(source, mirror).await),
            ("backup", self.backup(source).await),
        ];
        for (what, checked) in checks {
            if let Err(failure) = checked {
                self.unknown(what, &failure);
            }
        }
        if volume.dirty_segments > 0 {
            self.add(
                "writeback",
                &volume.name,
                format!(
                    "proxies have yet to upload {}",
                    plural(volume.dirty_segments, "object", "objects")
                ),
            );
        }
    }

    /// Collects in `invalid` the names of the tokens that the mirror would reject.
    async fn tokens(
        &mut self,
        source: &Target,
        volume: u32,
        mirror: &Target,
        invalid: &mut BTreeSet<String>,
    ) -> Result<()> {
        let ours = usable_tokens(&mirror.cluster, volume).await?;
        let theirs = usable_tokens(&source.cluster, volume).await?;
        for (name, token) in theirs {
            match ours.iter().find(|(_, it)| it.hash == token.hash) {
                Some((_, it)) if rights(it) == rights(&token) => {}
                Some(_) => self.add("token", &name, "has different rights at the mirror"),
                None => {
                    self.add("token", &name, "is not valid at the mirror; register it with `heliofs admin create token --secret-file`");
                    if name == CLUSTER_SECRET {
                        // Its sessions carry no name while it is the only token.
                        invalid.insert(String::new());
                    }
                    invalid.insert(name);
                }
            }
        }
        Ok(())
    }

    async fn clients(
        &mut self,
        source: &Target,
        volume: u32,
        invalid: &BTreeSet<String>,
        forced: bool,
    ) -> Result<()> {
        let answers = nodes::ask_all(&source.cluster).await?;
        let leader =
            nodes::leader(&answers).ok_or_else(|| Error::new("the source has no leader"))?;
        for session in leader.sessions.iter().filter(|it| it.volume == volume) {
            if session.host.is_empty() {
                self.not_checked.push(format!(
                    "session {}: it has not reconnected yet",
                    session.session
                ));
            }
            if session.mount_point.is_empty() {
                continue;
            }
            let name = format!("{}:{}", session.host, session.mount_point);
            let is_mount = session.mount_point.starts_with('/');
            let detail = match session.follows_promotion {
                Some(false) => {
                    "would not follow; mount it with both clusters or with --follow-promotion"
                }
                _ if !session.connected => "is disconnected and may have unflushed data",
                _ if invalid.contains(&session.token) => {
                    "would not follow, unless it has a second token for the mirror"
                }
                _ if forced => "follows only if it was started with both clusters",
                None if is_mount => {
                    "follows only if it was started with both clusters or with --follow-promotion"
                }
                Some(true) | None => continue,
            };
            self.add(if is_mount { "mount" } else { "service" }, &name, detail);
        }
        Ok(())
    }

    async fn proxy_groups(&mut self, source: &Target, mirror: &Target) -> Result<()> {
        let addresses = |it: &v1::NamedProxyGroup| {
            BTreeSet::from_iter(it.group.clone().unwrap_or_default().addresses)
        };
        let ours = mirror.cluster.list_proxy_groups(&mirror.volume).await?;
        for group in source.cluster.list_proxy_groups(&source.volume).await? {
            let detail = match ours.iter().find(|it| addresses(it) == addresses(&group)) {
                None => {
                    "is not assigned to the volume at the mirror; see `heliofs admin create volume-proxy-group`"
                }
                Some(_) if group.writeback => {
                    "uses writeback, and clients that write through it do not follow"
                }
                Some(_) => continue,
            };
            self.add("proxy-group", &group.name, detail);
        }
        Ok(())
    }

    async fn backup(&mut self, source: &Target) -> Result<()> {
        if let Some(backup) = written_here(source).await?.filter(|it| it.separate_bucket) {
            let detail = "would continue in the volume's own bucket; set this one again with \
                          `heliofs backup create --bucket`";
            self.add("backup", &backup.bucket, detail);
        }
        Ok(())
    }

    async fn slots(&mut self, source: &Target, mirror: &Target) -> Result<()> {
        let here = mirror.cluster.get_volume(&mirror.volume).await?;
        let own = here.mirror.unwrap_or_default().slot;
        let applied = here.position.unwrap_or_default().seq;
        let slots = source.cluster.list_slots(Some(&source.volume)).await?;
        for slot in slots
            .into_iter()
            .filter_map(|it| it.slot)
            .filter(|it| it.name != own && !it.replicated)
        {
            if slot.is_hold() {
                self.add(
                    "dump-hold",
                    &slot.name,
                    "would no longer protect the dump's objects; take a new dump afterwards",
                );
                continue;
            }
            let follows =
                "follows only if it can reach the new source and its token is valid there";
            match slot.applied.unwrap_or_default().seq.saturating_sub(applied) {
                0 => self.add("mirror", &slot.name, follows),
                ahead => self.add(
                    "mirror",
                    &slot.name,
                    format!(
                        "is {} ahead of this one, and {follows}",
                        plural(ahead, "entry", "entries")
                    ),
                ),
            }
        }
        Ok(())
    }

    /// Notes how the mirror `here` depends on the source bucket.
    pub(super) fn buckets(&mut self, here: &v1::Volume, copies: &v1::CopyState, forced: bool) {
        let own = here.storage.clone().unwrap_or_default();
        if own.write_withheld {
            self.add(
                "credentials",
                &own.bucket,
                match forced {
                    true => "are read-only; the promotion needs --access-key",
                    false => "are read-only; the promotion replaces them with the source's",
                },
            );
        }
        if let Some(mirror) = here.mirror.as_ref().filter(|_| forced) {
            self.add("source", &mirror.source, SUPERSEDED);
        }
        match &here.second {
            None => self.add(
                "bucket",
                &own.bucket,
                "is shared with the source and must stay available",
            ),
            Some(second) if forced && second.write_withheld => self.add(
                "credentials",
                &second.bucket,
                "are read-only, so the new epoch cannot be recorded in the source bucket",
            ),
            Some(_) => {}
        }
        if copies.on_demand {
            self.add(
                "bucket",
                &own.bucket,
                "is filled on demand, so it is no disaster recovery; the promoted volume needs the \
                 source bucket until it has copied the rest",
            );
        }
        if copies.first_walk {
            self.not_checked
                .push("missing objects: the mirror is still counting them".to_owned());
        }
    }
}

/// The mounts of a mirror that do not become writable when it is promoted, as `host:/path`.
pub(super) async fn read_only_mounts(mirror: &Target, volume: u32) -> Result<Vec<String>> {
    let answers = mirror.cluster.status_all_within(NODES_WITHIN).await;
    let leader = nodes::leader(&answers).ok_or_else(|| Error::new("the mirror has no leader"))?;
    let sessions = leader.sessions.iter();
    let staying = sessions.filter(|it| it.volume == volume && it.follows_promotion == Some(false));
    Ok(staying
        .map(|it| format!("{}:{}", it.host, it.mount_point))
        .collect())
}

fn rights(token: &v1::AccessToken) -> (TokenKind, bool, u64, &[String]) {
    (
        token.purpose(),
        token.read_only,
        token.directory,
        &token.networks,
    )
}

/// The unexpired tokens that give access to `volume`, with their names.
async fn usable_tokens(cluster: &Cluster, volume: u32) -> Result<Vec<(String, v1::AccessToken)>> {
    let listed = cluster.tokens().await?;
    if listed.is_empty() {
        // The nodes' secret is listed only beside other tokens, and it is what this call used.
        let secret = v1::AccessToken {
            kind: TokenKind::Admin.into(),
            hash: hash(cluster.token().secret()),
            ..v1::AccessToken::default()
        };
        return Ok(vec![(CLUSTER_SECRET.to_owned(), secret)]);
    }
    let usable = listed.into_iter().filter_map(|object| {
        let Some(Is::Token(token)) = object.is else {
            return None;
        };
        let expiry = UNIX_EPOCH + Duration::from_nanos(token.expires.unsigned_abs());
        let is_current = token.expires == 0 || expiry > SystemTime::now();
        let applies = token.purpose() != TokenKind::Metrics && [0, volume].contains(&token.volume);
        (is_current && applies).then_some((object.name, token))
    });
    Ok(usable.collect())
}
