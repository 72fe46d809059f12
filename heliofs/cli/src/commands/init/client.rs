//! `heliofs init client`: issues a volume token, and writes the files that carry it to clients.

use clap::Args;
use heliofs_admin::cluster::tokens::{self, CreateOptions, Purpose};
use heliofs_admin::volume::deployment;
use meta_client::Cluster;

use super::Report;
use super::bundle::{Bundle, Client};
use super::secrets::{Secrets, parse_name, register};
use crate::show::failure::{Failure, Outcome};

/// For which volume, and where.
#[derive(Args)]
pub(crate) struct Options {
    /// The volume. The token grants access to its files and nothing else.
    #[arg(value_parser = parse_volume)]
    volume: String,
    /// The clusters that have the volume, by their names in `init cluster`. The token is valid in
    /// all of them, so that clients can follow a promotion.
    #[arg(required = true, value_name = "CLUSTER", value_parser = parse_name)]
    clusters: Vec<String>,
    /// The token's name. Give clients different names to revoke them separately [default: VOLUME].
    #[arg(long, value_parser = parse_volume)]
    name: Option<String>,
    /// Allow only reading.
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    secrets: Secrets,
}

/// Tokens are named by the same rule.
fn parse_volume(text: &str) -> Result<String, String> {
    if !heliofs_admin::volume::format::is_name(text) {
        return Err(
            "use 3 to 63 lower-case letters and digits, with dashes between them".to_owned(),
        );
    }
    Ok(text.to_owned())
}

impl Options {
    async fn require_volume(&self, region: &str, cluster: &Cluster) -> Outcome {
        if deployment::volumes(cluster)
            .await?
            .iter()
            .any(|it| it.name == self.volume)
        {
            return Ok(());
        }
        Err(Failure::new(format!("{region} has no volume `{}`", self.volume)).hint(
            "`heliofs format` creates a volume, and `heliofs mirror status` shows whether a mirror has loaded it",
        ))
    }

    /// Whether the cluster has the token `name`.
    ///
    /// Errors: that token has other rights.
    async fn has_token(&self, cluster: &Cluster, name: &str) -> Outcome<bool> {
        let Some(found) = tokens::list(cluster)
            .await?
            .into_iter()
            .find(|it| it.name == name)
        else {
            return Ok(false);
        };
        let rights = (found.purpose, found.volume.as_ref(), found.read_only);
        if rights != (Purpose::Volume, Some(&self.volume), self.read_only) {
            return Err(Failure::new(format!(
                "the cluster has a token `{name}` with other rights"
            ))
            .hint("choose another name with --name"));
        }
        Ok(true)
    }
}

pub(super) async fn run(options: &Options, json: bool, report: &mut Report) -> Outcome {
    let (secrets, volume) = (&options.secrets, &options.volume);
    let name = options.name.as_ref().unwrap_or(volume);
    let secret_file = format!("{name}.client-token");
    let _lock = secrets.lock()?;
    for region in &options.clusters {
        let cluster = secrets.connect(region)?;
        options.require_volume(region, &cluster).await?;
        let is_registered = options.has_token(&cluster, name).await?;
        let token = secrets.secret(&secret_file, report)?;
        let stem = format!("{region}-{name}");
        let file = format!("{stem}.client");
        if !is_registered && secrets.has_issued(&file, &token)? {
            return Err(
                Failure::new(format!("the token `{name}` was revoked at {region}")).hint(format!(
                    "to issue a new secret, revoke it in all regions and remove {}",
                    secrets.path(&secret_file).display()
                )),
            );
        }
        let rights = CreateOptions {
            volume: Some(volume.clone()),
            read_only: options.read_only,
            ..CreateOptions::default()
        };
        register(&cluster, (name, &token), rights, json).await?;
        let client = Client {
            name: stem,
            url: format!("{}/{volume}", secrets.layout(region)?.url()),
            token,
            ca: secrets.read("ca.pem")?,
        };
        secrets.write_json(&file, &Bundle::Client(client), report)?;
        let file = secrets.path(&file);
        report.next.push(format!(
            "ssh root@CLIENT heliofs init mount - /{volume} < {}",
            file.display()
        ));
    }
    Ok(())
}
