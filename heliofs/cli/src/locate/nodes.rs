//! The arguments that name a cluster.

use clap::Args;
pub(crate) use heliofs_admin::cluster::nodes::{ask_all, leader};
use meta_client::Cluster;

use crate::locate::connect::Access;
use crate::show::failure::Outcome;

/// Which cluster.
#[derive(Args)]
pub(crate) struct Place {
    #[command(flatten)]
    pub(crate) access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]
    #[arg(value_name = "META-URL")]
    pub(crate) url: String,
}

impl Place {
    pub(crate) fn cluster(&self) -> Outcome<Cluster> {
        Ok(self.access.connect(&self.url)?.cluster)
    }
}
