//! Mirror regions: replication, promotion and failback.

mod buckets;
mod chains;
mod chaos;
mod check;
mod client_failover;
mod clouds;
mod clusters;
mod compacted;
mod copy;
mod fence;
mod follow;
mod forced;
mod keys;
mod link;
mod mutual;
mod only_copy;
mod overwriting;
mod promote;
mod rebuilt;
mod regions;
mod rejoin;
mod reload;
mod repack;
pub(crate) mod rot;
mod settings;
mod small_data;
mod views;
