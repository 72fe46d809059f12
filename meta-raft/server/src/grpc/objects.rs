//! What operators make, change and delete: tokens, stores, and where proxies are.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use futures::future::join_all;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{
    self, TokenKind, admin_object::Is, inherit_request::Claim, local_command::Op,
};
use ipnet::IpNet;
use meta_core::query::{self, QueryError};
use meta_leader::clock::now;
use tonic::{Response, Status};

use super::admin::storage::{check_shards, settle_writing, split_type};
use super::admin::{AdminService, check_name_from, unexpected};
use super::checks::Answer;
use super::meta_stores::WHILE_ASKED;
use crate::auth::authority::hash;
use crate::grpc::status;
use crate::levels::{self, TOKENS};
use crate::proposer::LocalReply;
use crate::store::objects;

/// The name of the token that the nodes were started with. It is kept from the first token on: then a node that has got another one
/// goes on to take the calls of those that have not.
pub(super) const CLUSTER_SECRET: &str = "cluster-secret";

/// A node that runs says how it is at once.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

fn no_object(kind: &str, name: &str) -> Status {
    Status::not_found(format!("there is no {kind:.80} `{name:.80}`"))
}

/// Bytes that nobody guesses, in hex.
fn random_text() -> String {
    let (high, low): (u128, u128) = (rand::random(), rand::random());
    format!("{high:032x}{low:032x}")
}

/// A token's name is its access key at gateways, so the same text gets the same name in every
/// region. The hash is the gateway's secret key and is hashed again to reveal nothing of it.
fn default_name(purpose: &str, token_hash: &[u8]) -> String {
    let again = digest(&SHA256, token_hash);
    let bytes = again.as_ref().iter().take(3);
    let suffix = bytes.fold(0, |sum, byte| sum << 8 | u32::from(*byte));
    format!("{purpose:.56}-{suffix:06x}")
}

/// The storage of a block store: what each volume decides by itself is not kept, and keys that are not said anew stay.
fn check_store(
    store: &mut v1::BlockStore,
    before: Option<&Is>,
    feature_version: u32,
) -> Result<(), Status> {
    let said = store.storage.take().unwrap_or_default();
    let mut storage = v1::StorageConfig {
        storage: said.storage,
        bucket: said.bucket,
        region: said.region,
        access_key: said.access_key,
        secret_key: said.secret_key,
        sse: said.sse,
        sse_kms_key: said.sse_kms_key,
        storage_class: said.storage_class,
        ..Default::default()
    };
    if !["file", "s3", "azure", "gcs"].contains(&split_type(&storage).0)
        || storage.bucket.is_empty()
    {
        return Err(Status::invalid_argument(
            "a block store needs a bucket and the storage type `file`, `s3`, `azure` or `gcs`",
        ));
    }
    let before = match before {
        Some(Is::BlockStore(before)) => before.storage.as_ref(),
        _ => None,
    };
    if let Some(before) = before {
        check_shards(&storage, before)?;
    }
    settle_writing(&mut storage, before, feature_version)?;
    if let Some(before) = before
        && storage.secret_key.is_empty()
        && storage.access_key == before.access_key
    {
        storage.secret_key.clone_from(&before.secret_key);
    }
    if storage.access_key.is_empty() != storage.secret_key.is_empty() {
        return Err(Status::invalid_argument(
            "an access key needs its secret key",
        ));
    }
    store.storage = Some(storage);
    Ok(())
}

/// Without secrets, unless they were asked for.
fn shown(object: &v1::AdminObject, secrets: bool) -> v1::AdminObject {
    let mut object = object.clone();
    if let Some(Is::Token(token)) = &mut object.is {
        token.seal.clear();
        if !secrets {
            token.hash.clear();
        }
    }
    if let Some(Is::BlockStore(store)) = &mut object.is
        && let Some(storage) = &mut store.storage
        && !secrets
    {
        storage.secret_key.clear();
    }
    object
}

/// A network as it is written: an address alone is one, too.
fn network(text: &str) -> Result<String, Status> {
    let network = text.parse::<IpNet>();
    let network = network.or_else(|_| text.parse().map(|address: std::net::IpAddr| address.into()));
    let network: IpNet = network.map_err(|_| {
        Status::invalid_argument(format!(
            "`{text}` is not a network: write it as 10.1.0.0/16 or fd00::/8"
        ))
    })?;
    let network = network.trunc();
    // Clients are compared by their canonical addresses, so a mapped network would match nobody.
    let address = network.addr().to_canonical();
    let mapping_bits = if address == network.addr() { 0 } else { 96 };
    Ok(format!("{address}/{}", network.prefix_len() - mapping_bits))
}

impl AdminService {
    pub(super) async fn object_put(
        &self,
        ask: v1::PutObjectRequest,
    ) -> Answer<v1::PutObjectResponse> {
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        self.keeps_own_objects()?;
        let mut object = ask.object.unwrap_or_default();
        self.all_know_tokens().await?;
        let Some(kind) = objects::kind(&object) else {
            return Err(Status::invalid_argument(
                "this node does not support this kind of object: upgrade all metadata nodes first",
            ));
        };
        let kinds = match &object.is {
            Some(Is::Token(token)) if token.directory != 0 => "tokens for directories".to_owned(),
            Some(Is::Token(token)) if token.replication => "replication tokens".to_owned(),
            Some(Is::VolumeProxyGroup(of)) if of.writeback => "writeback".to_owned(),
            Some(Is::Volume(_) | Is::Deployment(_)) => {
                return Err(Status::invalid_argument(
                    "meta stores create these automatically",
                ));
            }
            _ => format!("{kind}s"),
        };
        self.all_know(levels::of_object(&object), &kinds).await?;
        let before = self.objects().get(kind, &object.name).cloned();
        heliofs_proto::input::check_object(&object, before.as_deref())?;
        let was = before.as_ref().and_then(|it| it.is.as_ref());
        object.created = before.as_ref().map_or_else(now, |before| before.created);
        let mut secret = String::new();
        let mut registering = None;
        let is_new_token = kind == objects::TOKEN && ask.replaces == 0;
        match (&mut object.is, was) {
            (Some(Is::Token(token)), Some(Is::Token(before))) if ask.replaces != 0 => {
                let purpose = |token: &v1::AccessToken| {
                    (token.kind, token.volume, token.directory, token.mount)
                };
                if purpose(token) != purpose(before) {
                    return Err(Status::invalid_argument(
                        "a token's scope and mount restrictions cannot be changed: create a new \
                         token",
                    ));
                }
                token.path.clone_from(&before.path);
                token.replication = before.replication;
                token.given_hash.clear();
                token.hash.clone_from(&before.hash);
                token.seal.clone_from(&before.seal);
            }
            (Some(Is::Token(token)), _) => {
                token.hash = std::mem::take(&mut token.given_hash);
                if token.hash.is_empty() {
                    secret = format!("hfs_{}", random_text());
                    token.hash = hash(&secret);
                } else {
                    registering = Some(self.registering.lock().await);
                    self.check_unregistered(&token.hash)?;
                }
                token.seal = self.objects().seal();
                if token.seal.is_empty() {
                    token.seal = hash(&random_text());
                }
            }
            _ => {}
        }
        match &mut object.is {
            Some(Is::Token(token)) => {
                let of = self.check_token(token)?;
                if object.name.is_empty() {
                    object.name = default_name(&of, &token.hash);
                }
            }
            Some(Is::VolumeProxyGroup(of)) => {
                let volume = self.name_of(of.volume)?;
                object.name = format!("{volume}/{}", of.group);
            }
            Some(Is::BlockStore(store)) => {
                let has_settings =
                    |it: &v1::StorageConfig| !it.sse.is_empty() || !it.storage_class.is_empty();
                let feature_version = match store.storage.as_ref().is_some_and(has_settings) {
                    true => self.feature_version_of_nodes().await,
                    false => 0,
                };
                check_store(store, was, feature_version)?;
            }
            _ => {}
        }
        if let Some(Is::Token(token)) = &object.is
            && token.kind() == TokenKind::Admin
            && (token.expires != 0 || !token.networks.is_empty())
            && ask.replaces != 0
        {
            self.no_node_uses(&object.name).await?;
        }
        // This one was made of two.
        if kind != objects::VOLUME_PROXY_GROUP {
            // Providers and regions have codes such as `do` and `eu`. A token's name is an access key.
            let shortest = if kind == objects::TOKEN { 3 } else { 2 };
            check_name_from(shortest, &object.name, "a name")?;
        }
        let name = object.name.clone();
        // Only if the log will take it: the other cluster belongs to this one afterwards.
        if let Some(Is::MetaStore(store)) = &object.is
            && before.as_ref().map_or(0, |it| it.revision) == ask.replaces
            && self.objects().lacks(&object).is_none()
        {
            let claim = before.map_or(Claim::Join, |_| Claim::Renew);
            self.hand_down(&name, store, claim, WHILE_ASKED).await?;
        }
        let put = v1::ObjectPut {
            object: Some(object),
            replaces: ask.replaces,
        };
        let reply = self.propose_local(Op::ObjectPut(put)).await?;
        drop(registering);
        match reply {
            LocalReply::Object(object) => {
                tracing::info!(kind, name, "an operator created or changed an admin object");
                let round = self.round(WHILE_ASKED).await;
                if let Some(why) = round.refused.get(&name).filter(|_| is_new_token) {
                    let kind = kind.to_owned();
                    self.propose_local(Op::ObjectDelete(v1::ObjectDelete { kind, name }))
                        .await?;
                    return Err(Status::invalid_argument(why));
                }
                Ok(Response::new(v1::PutObjectResponse {
                    object: Some(shown(&object, false)),
                    secret,
                    unaware: round.unaware(),
                }))
            }
            LocalReply::ObjectExists => Err(Status::already_exists(format!(
                "a {kind} `{name}` already exists"
            ))),
            LocalReply::NoSuchObject => Err(no_object(kind, &name)),
            other => Err(unexpected(&other)),
        }
    }

    /// A text with two records would have ambiguous rights and survive its revocation.
    fn check_unregistered(&self, hash: &[u8]) -> Result<(), Status> {
        let why = match self.objects().token(hash) {
            Some(known) => format!(
                "this secret is already registered as the token `{}`",
                known.name
            ),
            None if self.authority.own() == hash => "this is the nodes' own secret".to_owned(),
            None if hash.len() != SHA256_OUTPUT_LEN => {
                "a token's hash must be a SHA-256".to_owned()
            }
            None => return Ok(()),
        };
        Err(Status::invalid_argument(why))
    }

    /// What a name for it begins with. Networks are written as they are kept.
    fn check_token(&self, token: &mut v1::AccessToken) -> Result<String, Status> {
        for each in &mut token.networks {
            *each = network(each)?;
        }
        if token.expires != 0 && token.expires <= now() {
            return Err(Status::invalid_argument(
                "a token's expiry cannot be in the past: delete the token instead",
            ));
        }
        // A kind that a node does not know would count as an admin token there.
        let is_storable = match TokenKind::try_from(token.kind) {
            Err(_) | Ok(TokenKind::Replication) => false,
            Ok(kind) => kind == TokenKind::Metrics || !token.replication,
        };
        if !is_storable {
            return Err(Status::invalid_argument(
                "this node cannot store this kind of token",
            ));
        }
        if token.replication && token.volume != 0 {
            self.name_of(token.volume)?;
        }
        if token.kind() == TokenKind::Volume {
            let name = self.name_of(token.volume)?;
            // A further meta store looks at its own directories.
            if token.directory != 0 && self.ctx.state.volume(VolumeId(token.volume)).is_some() {
                self.check_enclosure(token)?;
            }
            return Ok(name);
        }
        let of_volume = (token.volume != 0 && !token.replication) || token.directory != 0;
        if of_volume || token.read_only || token.mount.is_some() {
            return Err(Status::invalid_argument(
                "only a volume token can be read-only, be limited to a directory or restrict \
                 mount options",
            ));
        }
        let kind = token.purpose().as_str_name();
        Ok(kind.trim_start_matches("TOKEN_KIND_").to_lowercase())
    }

    /// Errors: a token can't open this directory alone, since what is in it could come to be outside.
    pub(super) fn check_enclosure(&self, token: &v1::AccessToken) -> Result<(), Status> {
        let (volume, directory) = (VolumeId(token.volume), Ino(token.directory));
        let state = &self.ctx.state;
        match state.snapshot_view(|view| query::enclosure(view, volume, directory)) {
            Ok(enclosure) if enclosure == directory => Ok(()),
            Ok(_) | Err(QueryError::Refused(_)) => Err(Status::invalid_argument(format!(
                "{} was not created for a token: move it away, create the token, and copy its \
                 contents back",
                token.path
            ))),
            Err(QueryError::Corrupt(found)) => {
                Err(status::corrupt(&self.ctx.damage, "an inode", &found))
            }
        }
    }

    /// Once all nodes know tokens, the state says so, and whoever does not know them can't follow any more.
    pub(super) async fn all_know_tokens(&self) -> Result<(), Status> {
        // The level does not tell: other log items raise it before the first token exists.
        if self.objects().of_kind(objects::TOKEN).next().is_some() {
            return Ok(());
        }
        if levels::known() < TOKENS {
            return Err(Status::unimplemented(
                "this release does not support access tokens",
            ));
        }
        self.all_know(TOKENS, "tokens").await?;
        let token = v1::AccessToken {
            kind: TokenKind::Admin.into(),
            hash: self.authority.own(),
            // Of all tokens: a mount goes on with its session when it gets another one.
            seal: hash(&random_text()),
            ..Default::default()
        };
        let put = v1::ObjectPut {
            object: Some(v1::AdminObject {
                name: CLUSTER_SECRET.to_owned(),
                note: "what the nodes were started with".to_owned(),
                created: now(),
                is: Some(Is::Token(token)),
                ..Default::default()
            }),
            replaces: 0,
        };
        match self.propose_local(Op::ObjectPut(put)).await? {
            // Somebody else makes the first token, too.
            LocalReply::Object(_) | LocalReply::ObjectExists => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Refuses what would stop a node, since that can't keep such objects.
    pub(super) async fn all_know(&self, level: u32, kinds: &str) -> Result<(), Status> {
        if self.ctx.state.level() >= level {
            return Ok(());
        }
        for (node, answer) in self.ask_members().await {
            let why = match answer {
                Some(status) if status.item_level_max >= level => continue,
                Some(_) => format!(
                    "{node} runs a release that does not support {kinds}: upgrade all metadata \
                     nodes first"
                ),
                None => format!(
                    "{node} does not respond, and may run a release that does not support \
                     {kinds}: start it, or remove it with `heliofs raft remove`"
                ),
            };
            return Err(Status::invalid_argument(why));
        }
        Ok(())
    }

    /// The highest feature version that all members support, or 0 if one does not respond.
    async fn feature_version_of_nodes(&self) -> u32 {
        let answers = self.ask_members().await.into_iter();
        let versions = answers.map(|(_, status)| status.map_or(0, |it| it.core_level_max));
        versions.min().unwrap_or(0)
    }

    /// What each member says of itself, this node included; `None`: it does not answer.
    async fn ask_members(&self) -> Vec<(String, Option<v1::StatusResponse>)> {
        let members = self.raft.members().into_iter();
        let asked = members.map(async |member| {
            let answer = match member.id == self.ctx.node {
                true => Some(self.own_status(true)),
                false => self.ask_node(&member.address).await,
            };
            // Another node may have its address by now.
            let answer = answer.filter(|status| status.node == member.id.0);
            (format!("node {} at {}", member.id, member.address), answer)
        });
        join_all(asked).await
    }

    async fn ask_node(&self, address: &str) -> Option<v1::StatusResponse> {
        let answer = tokio::time::timeout(ANSWER_WITHIN, self.raft.ask(address));
        answer.await.ok()?.ok()
    }

    /// As [`AdminService::ask_members`], of the further meta stores.
    async fn ask_further_nodes(&self) -> Vec<(String, Option<v1::StatusResponse>)> {
        let objects = self.objects();
        let mut asked = Vec::new();
        for (name, store) in objects.meta_stores() {
            for address in &store.addresses {
                let node = format!("the node of `{name}` at {address}");
                asked.push(async { (node, self.ask_node(address).await) });
            }
        }
        join_all(asked).await
    }

    pub(super) async fn objects_listed(
        &self,
        ask: v1::ListObjectsRequest,
    ) -> Answer<v1::ListObjectsResponse> {
        self.ctx.catch_up().await?;
        if ask.kind == objects::VOLUME {
            self.ctx.check_lead()?;
            // Of a store that does not answer, what it said last is listed.
            self.round(WHILE_ASKED).await;
        }
        let found: Vec<_> = self
            .objects()
            .of_kind(&ask.kind)
            .filter(|object| ask.name.is_empty() || ask.name == object.name)
            .map(|object| shown(object, ask.secrets))
            .collect();
        if found.is_empty() && !ask.name.is_empty() {
            return Err(no_object(&ask.kind, &ask.name));
        }
        Ok(Response::new(v1::ListObjectsResponse { objects: found }))
    }

    pub(super) async fn object_deleted(
        &self,
        ask: v1::DeleteObjectRequest,
    ) -> Answer<v1::DeleteObjectResponse> {
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        let v1::DeleteObjectRequest { mut kind, name } = ask;
        match self.keeps_own_objects() {
            // A further meta store leaves its deployment.
            Err(_) if kind == objects::META_STORE => kind = objects::DEPLOYMENT.to_owned(),
            own => own?,
        }
        let known = self.objects().get(&kind, &name).cloned();
        let known = known.ok_or_else(|| no_object(&kind, &name))?;
        match &known.is {
            Some(Is::Token(token)) if token.kind() == TokenKind::Admin => {
                self.no_node_uses(&name).await?
            }
            // Volumes that use it may have come or gone.
            Some(Is::MetaStore(_) | Is::BlockStore(_)) => drop(self.round(WHILE_ASKED).await),
            Some(Is::Volume(placed)) => {
                let missed = self.round(WHILE_ASKED).await.missed;
                if missed.iter().all(|(store, _)| *store != placed.meta_store) {
                    return Err(Status::invalid_argument(
                        "only volumes of a lost meta store can be deleted this way: `heliofs \
                         destroy` removes a volume and its data",
                    ));
                }
            }
            _ => {}
        }
        let delete = v1::ObjectDelete {
            kind: kind.clone(),
            name: name.clone(),
        };
        match self.propose_local(Op::ObjectDelete(delete)).await? {
            LocalReply::Done => {
                tracing::info!(kind, name, "an operator deleted an admin object");
                let unaware = match &known.is {
                    Some(Is::MetaStore(store)) => {
                        if !self.release(&name, store).await {
                            tracing::warn!(
                                name,
                                "cannot notify the meta store that it has left the deployment"
                            );
                        }
                        Vec::new()
                    }
                    _ => self.round(WHILE_ASKED).await.unaware(),
                };
                Ok(Response::new(v1::DeleteObjectResponse { unaware }))
            }
            LocalReply::NoSuchObject => Err(no_object(&kind, &name)),
            other => Err(unexpected(&other)),
        }
    }

    /// The others would refuse a node that does.
    async fn no_node_uses(&self, token: &str) -> Result<(), Status> {
        let (own, further) = tokio::join!(self.ask_members(), self.ask_further_nodes());
        for (node, answer) in own.into_iter().chain(further) {
            let why = match answer {
                Some(status) if status.token != token => continue,
                Some(_) => {
                    "still authenticates to other nodes with it: put another admin token into its \
                     token file first"
                }
                None => {
                    "does not respond, and may still use it: start it, or remove it with `heliofs \
                     raft remove`"
                }
            };
            return Err(Status::invalid_argument(format!("{node} {why}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_kept_as_they_are_compared() {
        assert_eq!(network("10.1.2.3/16").unwrap(), "10.1.0.0/16");
        assert_eq!(network("10.1.2.3").unwrap(), "10.1.2.3/32");
        assert_eq!(network("fd00::1").unwrap(), "fd00::1/128");
        assert_eq!(network("::ffff:10.1.2.3").unwrap(), "10.1.2.3/32");
        assert_eq!(network("::ffff:10.1.2.3/96").unwrap(), "0.0.0.0/0");
        assert_eq!(network("::ffff:10.1.2.3/95").unwrap(), "::fffe:0:0/95");
        assert!(network("10.1").is_err());
    }

    #[test]
    fn texts_are_long_and_differ() {
        assert_eq!(random_text().len(), 64);
        assert_ne!(random_text(), random_text());
    }
}
