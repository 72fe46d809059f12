//! Tests with real processes: clusters, S3 servers and mounts. One program, since each would compile and link the same again; a
//! file is a module, and its tests are run with `--test processes FILE::`.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

/// The command under test.
pub const HELIOFS: &str = env!("CARGO_BIN_EXE_heliofs");

mod admin_apply;
mod block_stores;
mod churn;
mod cli_auth;
mod cli_bad_input;
mod cli_commands;
mod cli_dump;
mod cli_json;
mod cli_measure;
mod cli_messages;
mod cli_sync;
mod cli_warmup;
mod cli_watch;
mod cli_who;
mod client_session;
mod cluster_coherence;
mod cluster_crash;
mod cluster_failover;
mod cluster_move;
mod cluster_partition;
mod cluster_recovery;
mod cluster_room;
mod cluster_seal;
mod cluster_tls;
mod directory_leases;
mod directory_soak;
mod directory_tokens;
mod fs_clone;
mod fs_codecs;
mod fs_damage;
mod fs_locks;
mod fs_million;
mod fs_posix;
mod fs_quota;
mod fs_reclaim;
mod fs_snapshot;
mod fs_sync;
mod fs_trash;
mod gateway;
mod init;
mod meta_stores;
mod mirror_chaos;
mod mirror_check;
mod mirror_clusters;
mod mirror_copy;
mod mirror_fence;
mod mirror_follow;
mod mirror_forced;
mod mirror_keys;
mod mirror_link;
mod mirror_overwriting;
mod mirror_promote;
mod mirror_rejoin;
mod mirror_reload;
mod mirror_repack;
mod mirror_rot;
mod mirror_views;
mod mount_life;
mod mount_posix;
mod packaging;
mod proxy_group;
mod proxy_writeback;
mod rolling_upgrade;
mod store_faults;
mod store_habits;
mod store_s3;
mod strangers;
mod support;
mod tokens;
mod write_leases;
mod writeback;
