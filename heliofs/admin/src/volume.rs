//! Operations on one volume.
//!
//! Each operation has its own module, named after its command. An operation that deletes objects
//! first proves that the token allows it and that the objects belong to the volume.

pub mod clone;
pub mod compact;
pub mod config;
pub mod destroy;
pub mod dump;
pub mod evict;
pub mod format;
pub mod fsck;
pub mod gc;
pub mod info;
pub mod load;
pub mod lsof;
pub mod quota;
pub mod restore;
pub mod rmr;
mod shared;
pub mod snapshot;
pub mod summary;

pub(crate) use self::shared::access::required_key;
pub use self::shared::access::{ClusterAccess, Lazy, LazyCredentials};
pub use self::shared::info::VolumeInfo;
pub use self::shared::read_only_credentials::ReadOnlyCredentials;
pub(crate) use self::shared::{dump_file, lineage, same_bucket, serialize, unstored};
pub use self::shared::{fencing, holders, paths, storage};
// The `heliofs` command needs these, but they are not a stable API.
#[doc(hidden)]
pub use self::shared::{deployment, extents, guard, lookup, segments};

/// Compiles only while a program can run every operation with `tokio::spawn`.
#[cfg(test)]
#[expect(dead_code, reason = "the compiler is the check")]
fn operations_are_send(
    target: &crate::Target,
    options: &format::FormatOptions,
    to: dump::Destination,
    input: load::Input,
) {
    fn send(_: impl Future + Send) {}
    let (silent, path) = (&crate::progress::Silent, std::path::Path::new(""));
    send(clone::clone(target, path, path, silent));
    send(compact::compact(target, &Default::default(), silent));
    send(config::configure(target, &Default::default(), silent));
    send(destroy::destroy(target, &Default::default()));
    send(dump::dump(target, to, &Default::default(), silent));
    send(async { evict::plan(target, &[]).await?.execute().await });
    send(format::format(target, options, silent));
    send(fsck::fsck(target, &Default::default(), silent));
    send(gc::gc(target, &Default::default(), silent));
    send(load::load(target, input, &Default::default(), silent));
    send(restore::preview(target, &Default::default()));
    send(restore::restore(target, &Default::default(), silent));
    send(rmr::remove_trees(target, &[]));
    send(snapshot::create(target, path, None, silent));
    send(snapshot::list(target, true));
    send(info::describe(target, &[], true, |_| Ok(())));
    send(lsof::open_files(target, &[]));
    send(quota::list(target, true));
    send(summary::summarize(target, &[], &Default::default()));
}
