//! Meta stores: Raft groups beside the first one, over which volumes are spread.

use clap::Args;
use heliofs_admin::cluster::objects::{Kind, find};
use heliofs_proto::v1::{self, admin_object::Is};
use meta_client::url::parse_peer;

use super::{Place, groups};
use crate::show::failure::Outcome;

/// A cluster that is to keep volumes of this deployment.
#[derive(Args)]
pub(crate) struct Create {
    #[command(flatten)]
    place: Place,
    /// The identifier by which commands refer to it.
    #[arg(long)]
    code: String,
    /// The addresses at which nodes and mounts reach its nodes, as HOST[:PORT] separated by commas.
    #[arg(long, alias = "address", value_parser = parse_peer, value_delimiter = ',', required = true, value_name = "ADDR")]
    addresses: Vec<String>,
    /// The region that it belongs to.
    #[arg(long, alias = "regionCode")]
    region_code: Option<String>,
    #[command(flatten)]
    provider: groups::OfProvider,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

/// What to change of a meta store.
#[derive(Args)]
pub(crate) struct Update {
    #[command(flatten)]
    place: Place,
    /// The meta store.
    code: String,
    /// The new addresses of all its nodes.
    #[arg(long, alias = "address", value_parser = parse_peer, value_delimiter = ',', value_name = "ADDR")]
    addresses: Vec<String>,
    /// The region that it belongs to.
    #[arg(long, alias = "regionCode")]
    region_code: Option<String>,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

impl Create {
    pub(super) async fn create(self, json: bool) -> Outcome {
        let (cluster, region) = (self.place.cluster()?, self.region_code.as_deref());
        self.provider.check(&cluster, region).await?;
        let is = Is::MetaStore(v1::MetaStore {
            region: self.region_code.unwrap_or_default(),
            addresses: self.addresses,
        });
        groups::create(&self.place, self.code, self.name, is, json).await
    }
}

impl Update {
    pub(super) async fn update(self, json: bool) -> Outcome {
        let cluster = self.place.cluster()?;
        let mut object = find(&cluster, Kind::MetaStore, &self.code).await?;
        if let Some(Is::MetaStore(store)) = &mut object.is {
            if !self.addresses.is_empty() {
                store.addresses = self.addresses;
            }
            if let Some(region) = self.region_code {
                store.region = region;
            }
        }
        object.note = self.name.unwrap_or(object.note);
        let revision = object.revision;
        groups::put(&cluster, object, revision, json).await
    }
}
