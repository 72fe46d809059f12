//! What the `heliofs` command and `heliofs-admin` share with this crate. It is not a stable API.

// The fields of these plain structs are not API either.
#![allow(missing_docs)]

pub mod blocking;
pub(crate) mod buckets;
mod client;
pub mod copying;
pub mod health;
mod key;
pub mod mount_options;
pub mod python;
pub mod readdress;
pub mod regions;
mod target;
pub mod units;
mod volume_path;
pub mod whole_file;

pub use self::buckets::Decisions;
pub use self::buckets::{BucketAccess, credential_pair, no_second_bucket};
pub use self::client::{
    Attached, Client, Deferral, Role, Setup, UnlockedKey, Worker, attach, attach_as, encode_metrics,
};
pub use self::key::KeySource;
pub use self::target::{
    BUILD, Connected, Target, cluster_options, host_name, locate, meta_store_at, token_for_each,
};
pub use self::volume_path::VolumePath;
pub use crate::config::{CONNECTIONS, FLUSH_AGE_MAX, IO_TIMEOUT_MIN, SEGMENT_BYTES};
pub use crate::error::While;
pub use crate::file::deferring::{close_deferring, open_deferring};
pub use crate::file::lock::flock;
pub use crate::volume::open_volume;
