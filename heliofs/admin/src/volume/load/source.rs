//! Checks that no other cluster still writes the volume of a dump.

use std::time::Duration;

use blockstore::Bucket;
use heliofs_proto::v1;
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterOptions};

use super::{LoadMode, LoadOptions};
use crate::volume::ClusterAccess;
use crate::volume::dump_file::Header;
use crate::volume::guard::{self, Presence, takeover};

/// A node that does not answer within this time is unreachable.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);

/// The dump's nodes say nothing about a cluster that continued the volume in the later `epoch`.
pub(super) async fn expect_successor_gone(
    bucket: &Bucket,
    epoch: u32,
    own: &Cluster,
) -> Result<()> {
    if let Some(takeover) = takeover::unconfirmed(bucket).await?
        && takeover.has_ended(epoch, own).await?
    {
        return Ok(());
    }
    let why = format!("another cluster has continued the volume in epoch {epoch} since the dump");
    Err(Error::new(why).hint(
        "nothing was changed. To test the dump, use --drill. If that cluster is dead too, use \
         --i-know-the-source-is-dead",
    ))
}

/// The volume must have one cluster that writes it.
pub(super) async fn expect_gone(
    options: &LoadOptions,
    header: &Header,
    own: &Cluster,
) -> Result<()> {
    let url = format!("helio://{}/{}", header.nodes.join(","), header.name);
    let cannot_tell = |why: String| {
        Error::new(format!(
            "cannot tell whether the volume is still in use at {url}: {why}"
        ))
    };
    let needs_consent = |why| match options.mode == LoadMode::SourceIsDead {
        true => Ok(()),
        false => Err(cannot_tell(why).hint(
            "nothing was changed. To test the dump, use --drill. If no other cluster will ever \
             serve the volume again, use --i-know-the-source-is-dead",
        )),
    };
    if header.nodes.is_empty() {
        return needs_consent("the dump names no nodes".to_owned());
    }
    let access = match &options.source_cluster {
        Some(access) => access.get()?,
        None => ClusterAccess::same_as(own),
    };
    let patience = ClusterOptions {
        deadline: ALIVE_WITHIN,
        unreachable_after: ALIVE_WITHIN,
        attempt_timeout: ALIVE_WITHIN,
        ..access.options
    };
    let source = Cluster::new(header.nodes.clone(), access.token, patience);
    let uuid = &header.storage.uuid;
    let same = |volume: &v1::Volume| volume.storage.as_ref().is_some_and(|it| it.uuid == *uuid);
    match guard::presence(&source, &header.name).await {
        Presence::Present(volume) if same(&volume) => match volume.mirror {
            Some(_) => {
                needs_consent("that is a read-only copy, and the writer is elsewhere".to_owned())
            }
            None => Err(Error::new(format!("the volume is in use at {url}")).hint(
                "two clusters would delete each other's objects. To test the dump, use --drill. \
                 To move the volume, use `heliofs mirror`. --force takes it over anyway",
            )),
        },
        Presence::Rejected(error) => Err(cannot_tell(error.to_string()).hint(
            "a server is running there. To test the dump, use --drill. Otherwise pass that \
             cluster's --source-token-file and --tls-ca; --force takes the volume over anyway",
        )),
        Presence::Unreachable(_) if guard::all_refuse(&header.nodes).await => Ok(()),
        Presence::Unreachable(error) => needs_consent(Error::from(error).message().to_owned()),
        Presence::Present(_) | Presence::Absent => Ok(()),
    }
}
