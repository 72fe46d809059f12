//! Mounts: POSIX behaviour, consistency between mounts, and the safety of unflushed data.

mod appends;
mod clone;
mod directory_leases;
mod directory_soak;
mod fsync;
mod interrupts;
mod life;
mod live_writer;
mod locks;
mod lost_data;
mod migration;
mod million;
mod path_coherence;
mod posix;
mod publishing;
mod quota;
mod read_leases;
mod safe_close;
mod snapshot;
mod syncfs;
mod times_and_renames;
mod tmpfile;
mod trash;
mod write_leases;
mod writeback;
