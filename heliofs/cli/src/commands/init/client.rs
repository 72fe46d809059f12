//! `heliofs init client`: issues a volume token, and writes the files that carry it to clients.

use clap::Args;
use heliofs_admin::volume::deployment;

use super::bundle::{Bundle, Client};
use super::issue::Request;
use super::secrets::{Secrets, parse_name};
use super::{Report, shell_word};
use crate::show::failure::Outcome;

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

pub(super) async fn run(options: &Options, json: bool, report: &mut Report) -> Outcome {
    let (secrets, volume) = (&options.secrets, &options.volume);
    let name = options.name.as_ref().unwrap_or(volume);
    let mut regions = options.clusters.clone();
    regions.sort();
    regions.dedup();
    let request = Request {
        name,
        file: &format!("{name}.client-token"),
        volume: Some(volume),
        read_only: options.read_only,
        regions: &regions,
    };
    let _lock = secrets.lock()?;
    let token = request.issue(secrets, json, report).await?;
    let url = |region: &String| {
        secrets
            .layout(region)
            .map(|it| format!("{}/{volume}", it.url()))
    };
    for region in &regions {
        let volumes = deployment::volumes(&secrets.connect(region)?).await?;
        let is_mirror = volumes
            .iter()
            .any(|it| it.name == *volume && it.mirror.is_some());
        // A mount that names several clusters uses the writer, and a mirror's clients should not.
        let others = regions.iter().filter(|it| *it != region && !is_mirror);
        let client = Client {
            name: format!("{region}-{name}"),
            url: url(region)?,
            others: others.map(url).collect::<Outcome<_>>()?,
            is_mirror,
            token: token.clone(),
            ca: secrets.read("ca.pem")?,
        };
        let file = format!("{}.client", client.name);
        secrets.write_json(&file, &Bundle::Client(client), report)?;
        let file = secrets.path(&file);
        report.next.push(format!(
            "ssh root@CLIENT heliofs init mount - /{volume} < {}",
            shell_word(file)
        ));
    }
    Ok(())
}
