//! The flags that name a volume's fence store.

use std::time::Duration;

use clap::Args;
use heliofs_admin::volume::Lazy;
use heliofs_admin::volume::fencing::{FenceChoice, FenceOptions};
use heliofs_admin::volume::storage::ServerSideEncryption;

use crate::locate::buckets::find_keys;
use crate::locate::storage::{Keys, credentials};
use crate::show::failure::Outcome;
use crate::show::units;

/// A bucket that both regions reach.
#[derive(Args, Clone, Default)]
pub(crate) struct FenceAccess {
    /// A bucket that both regions can reach and that is hosted in neither, in the same form as
    /// --bucket. A marker in it records which region may write the volume, which prevents split
    /// brain. The server must support conditional PUT requests. `none` means no fence store.
    #[arg(long, value_name = "BUCKET")]
    fence_store: Option<String>,
    /// The fence store's access key [default: HELIOFS_ACCESS_KEY_FENCE, then the same variables as
    /// for --access-key].
    #[arg(long, value_name = "KEY")]
    fence_access_key: Option<String>,
    /// The fence store's secret key. Prefer HELIOFS_SECRET_KEY_FENCE, which other users cannot see.
    #[arg(long, value_name = "KEY")]
    fence_secret_key: Option<String>,
    /// The fence store's region, if its URL does not include one.
    #[arg(
        long,
        value_name = "REGION",
        default_value = "",
        requires = "fence_store"
    )]
    fence_region: String,
    /// Server-side encryption in the fence store: `aes256`, `kms`, or `none` for the bucket's
    /// default.
    #[arg(long, value_name = "KIND", requires = "fence_store")]
    fence_sse: Option<String>,
    /// The fence store's KMS key or encryption scope, which implies --fence-sse kms.
    #[arg(long, value_name = "KEY", requires = "fence_store")]
    fence_sse_kms_key: Option<String>,
    /// A region that cannot renew the marker stops writing after this time. A forced promotion
    /// waits for the lease to expire.
    #[arg(long, value_parser = units::parse_duration, default_value = "10s", value_name = "TIME")]
    fence_lease: Duration,
}

impl FenceAccess {
    pub(crate) fn options(&self) -> Outcome<FenceOptions> {
        let kms_key = self.fence_sse_kms_key.as_deref();
        let sse = ServerSideEncryption::parse(self.fence_sse.as_deref(), kms_key)?;
        let (access_key, secret_key) =
            (self.fence_access_key.clone(), self.fence_secret_key.clone());
        Ok(FenceOptions {
            store: match (self.fence_store.as_deref(), sse) {
                (None, _) => FenceChoice::Unchanged,
                (Some("none"), _) => FenceChoice::None,
                (Some(bucket), None) => FenceChoice::Bucket(bucket.to_owned()),
                (Some(bucket), Some(sse)) => FenceChoice::encrypted(bucket, &sse),
            },
            region: self.fence_region.clone(),
            lease: self.fence_lease,
            replace_credentials: access_key.is_some() || secret_key.is_some(),
            credentials: Lazy::depending(move |kind| {
                let keys = find_keys(&access_key, &secret_key, "_FENCE")?;
                keys.map_or_else(|| Keys::default().find_for(kind), Ok)
                    .map(credentials)
            }),
        })
    }
}
