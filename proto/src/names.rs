//! The names that have a meaning to heliofs itself in a volume, and which of them walks leave out.

/// The trash, in the root directory.
pub const TRASH: &str = ".trash";

/// The directory of snapshots, in the root directory.
pub const SNAPSHOTS: &str = ".snapshots";

/// The parts of a gateway's unfinished uploads, in the directory of their bucket.
pub const UPLOADS: &str = ".heliofs-uploads";

/// The prefix of an unfinished snapshot or clone.
pub const CLONE_PREFIX: &str = ".heliofs-clone-";

/// The same, if the inode number of the copy's segment keeper and a hyphen follow. Without that
/// file, the copy was interrupted.
#[doc(hidden)]
pub const KEPT_CLONE_PREFIX: &str = ".heliofs-clone-of-";

/// The prefix of a file or a tree that is about to be renamed to its real name.
pub const REPLACE_PREFIX: &str = ".heliofs-replace-";

/// The prefix of an unfinished copy by `heliofs sync`.
pub const SYNC_PREFIX: &str = ".heliofs-sync.";

/// Whether the volume keeps this name of its root directory for itself.
pub fn is_reserved_in_root(name: &[u8]) -> bool {
    name == TRASH.as_bytes() || name == SNAPSHOTS.as_bytes()
}

/// Whether walks and patterns leave an entry out, unless the user names it. The root of a directory
/// token is not the root of the volume.
///
/// Other names that begin with `.heliofs-` are user data: a volume can be the bucket of another.
pub fn is_internal(name: &[u8], is_in_volume_root: bool) -> bool {
    let prefixes = [CLONE_PREFIX, REPLACE_PREFIX, SYNC_PREFIX];
    name == UPLOADS.as_bytes()
        || prefixes.iter().any(|it| name.starts_with(it.as_bytes()))
        || is_in_volume_root && is_reserved_in_root(name)
}

/// Whether an extended attribute of an object ends when a program changes the content. Clients
/// store times, digests and keys in user metadata under names of their own, so all of that ends.
pub fn describes_content(attribute: &[u8]) -> bool {
    attribute.starts_with(b"user.meta.") || attribute == b"user.http.content-encoding"
}
