//! Registers one secret as an access token at several clusters, and remembers where.

use std::collections::BTreeMap;

use heliofs_admin::cluster::nodes;
use heliofs_admin::cluster::tokens::{self, CreateOptions, Purpose};
use heliofs_admin::volume::deployment;
use meta_client::{Cluster, Token};
use serde::{Deserialize, Serialize};

use super::Report;
use super::secrets::Secrets;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::progress::Bars;

/// A token to issue.
pub(super) struct Request<'a> {
    pub(super) name: &'a str,
    /// The file with its secret, which is created if it is missing.
    pub(super) file: &'a str,
    /// `None` asks for a replication token.
    pub(super) volume: Option<&'a str>,
    pub(super) read_only: bool,
    pub(super) regions: &'a [String],
}

/// What a secret grants. Mirrors keep a volume's ID, and other volumes of its name have another.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Rights {
    volume_id: Option<u32>,
    read_only: bool,
}

/// Where a secret was registered, in the file `SECRET-FILE.issued`.
#[derive(Default, Serialize, Deserialize)]
struct Issued {
    rights: Option<Rights>,
    /// A cluster that lacks the token has revoked it, unless it was rebuilt and has a new ID.
    cluster_ids: BTreeMap<String, u32>,
}

async fn cluster_id(region: &str, cluster: &Cluster) -> Outcome<u32> {
    nodes::status(cluster).await?.cluster_id.ok_or_else(|| {
        Failure::new(format!("the cluster {region} has not formed yet"))
            .hint("run `heliofs init node` on all of its hosts")
    })
}

impl Request<'_> {
    /// The name of the file with its [`Issued`].
    fn record(&self) -> String {
        format!("{}.issued", self.file)
    }

    /// Returns the secret. No cluster gets it unless all of them may.
    pub(super) async fn issue(
        &self,
        secrets: &Secrets,
        json: bool,
        report: &mut Report,
    ) -> Outcome<String> {
        let record = self.record();
        let secret = secrets
            .find(self.file)?
            .map(|it| Token::new(&it))
            .transpose()?;
        let mut issued = match secrets.find(&record)?.filter(|_| secret.is_some()) {
            Some(text) => serde_json::from_str(&text).while_(format_args!("read {record}"))?,
            None => Issued::default(),
        };
        let mut lacking = Vec::new();
        for region in self.regions {
            let cluster = secrets.connect(region)?;
            let id = cluster_id(region, &cluster).await?;
            let rights = self.rights_at(region, &cluster).await?;
            if *issued.rights.get_or_insert(rights) != rights {
                return Err(Failure::new(format!(
                    "the token `{}` was issued for another volume or with other rights",
                    self.name
                ))
                .hint(format!(
                    "choose another name with --name, or revoke this token in all regions and then remove {}",
                    secrets.path(self.file).display()
                )));
            }
            if self
                .is_registered(region, &cluster, secret.as_ref())
                .await?
            {
                // An interrupted run may have registered it without recording that.
                issued.cluster_ids.insert(region.clone(), id);
            } else {
                lacking.push((region, id, cluster));
            }
        }
        if !lacking.is_empty() && self.has_lapsed(secrets, &issued, secret.as_ref()).await? {
            secrets.remove(self.file)?;
            issued.cluster_ids.clear();
            let command = self.volume.map_or("init node", |_| "init mount --force");
            report.done.push(format!(
                "the token {} has a new secret, because its regions were rebuilt; repeat `{command}` on every host that has the old one",
                self.name
            ));
        }
        // First, so that a new secret never meets the record of an earlier one.
        secrets.write_json(&record, &issued, &mut Report::default())?;
        let secret = secrets.secret(self.file, report)?;
        for (region, id, cluster) in lacking {
            let options = CreateOptions {
                purpose: self
                    .volume
                    .map_or(Purpose::Replication, |_| Purpose::Volume),
                volume: self.volume.map(str::to_owned),
                name: Some(self.name.to_owned()),
                secret: Some(Token::new(&secret)?),
                read_only: self.read_only,
                ..CreateOptions::default()
            };
            tokens::create(&cluster, options, &Bars { json }).await?;
            issued.cluster_ids.insert(region.clone(), id);
            secrets.write_json(&record, &issued, &mut Report::default())?;
            report
                .done
                .push(format!("registered the token {} at {region}", self.name));
        }
        Ok(secret)
    }

    /// Whether all clusters that had the secret were rebuilt. It may have been revoked before, so it
    /// must not return.
    ///
    /// Errors: a cluster has revoked it, or none can confirm it while one cannot be asked.
    async fn has_lapsed(
        &self,
        secrets: &Secrets,
        issued: &Issued,
        secret: Option<&Token>,
    ) -> Outcome<bool> {
        let (mut is_confirmed, mut unreachable) = (false, None);
        for (region, former_id) in &issued.cluster_ids {
            let cluster = secrets.connect(region)?;
            match cluster_id(region, &cluster).await {
                Err(failure) => {
                    unreachable = Some(failure.context(format!("ask {region} about the token")))
                }
                Ok(_) if self.is_registered(region, &cluster, secret).await? => is_confirmed = true,
                Ok(id) if id == *former_id => {
                    let revoked = format!("the token `{}` was revoked at {region}", self.name);
                    return Err(Failure::new(revoked).hint(format!(
                        "to issue a new secret, revoke it in all regions and remove {}",
                        secrets.path(self.file).display()
                    )));
                }
                Ok(_) => {}
            }
        }
        match unreachable {
            Some(failure) if !is_confirmed => Err(failure.hint(format!(
                "repeat this when that region responds; if you are sure that the token was not revoked, remove {} instead",
                secrets.path(&self.record()).display()
            ))),
            _ => Ok(!is_confirmed && !issued.cluster_ids.is_empty()),
        }
    }

    async fn rights_at(&self, region: &str, cluster: &Cluster) -> Outcome<Rights> {
        let volumes = deployment::volumes(cluster).await?;
        let id_of = |name: &str| {
            volumes.iter().find(|it| it.name == name).map(|it| it.id).ok_or_else(|| {
                Failure::new(format!("{region} has no volume `{name}`")).hint(
                    "`heliofs format` creates a volume, and `heliofs mirror status` shows whether a mirror has loaded it",
                )
            })
        };
        Ok(Rights {
            volume_id: self.volume.map(id_of).transpose()?,
            read_only: self.read_only,
        })
    }

    /// Errors: the cluster has a token of this name with another secret.
    async fn is_registered(
        &self,
        region: &str,
        cluster: &Cluster,
        secret: Option<&Token>,
    ) -> Outcome<bool> {
        if !tokens::list(cluster)
            .await?
            .iter()
            .any(|it| it.name == self.name)
        {
            return Ok(false);
        }
        let taken = |why: String| {
            Failure::new(format!(
                "{region} already has a token `{}`, and {} {why}",
                self.name, self.file
            ))
            .hint("restore that file, or revoke the token with `heliofs admin delete token`")
        };
        let secret = secret.ok_or_else(|| taken("is missing".to_owned()))?;
        let holder = Cluster::new(cluster.peers(), secret.clone(), cluster.options().clone());
        holder
            .list_volumes()
            .await
            .map_err(|error| taken(format!("does not work: {error}")))?;
        Ok(true)
    }
}
