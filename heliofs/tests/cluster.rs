//! Metadata clusters: elections, crashes, upgrades, TLS and access tokens.

mod certificate_renewal;
mod client_session;
mod clocks;
mod coherence;
mod crash;
mod directory_tokens;
mod elections;
mod failover;
mod hung_disks;
pub(crate) mod least_privilege;
mod meta_stores;
mod new_addresses;
mod partition;
mod peers;
mod power_cuts;
mod proxies;
mod recovery;
mod released;
mod rolling_upgrade;
mod room;
pub(crate) mod seal;
mod strangers;
mod tls;
mod tokens;
