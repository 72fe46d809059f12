//! Asks an end which volume it shows, whether it is a `helio://` address, a mount or a gateway.

use std::io;

use blockstore::Kind;
use blockstore::object::PlainBucket;
use bytes::Bytes;
use heliofs_sdk::internal::While;
use heliofs_sdk::{Error, Result};
use heliofs_vfs::fs::location::{KEY, Location, XATTR};
use rustix::io::Errno;

use super::{probe_name, remove_probe};
use crate::sync::place::Place;
use crate::sync::tree::{Tree, is_absent};

/// The kernel's limit for the value of an extended attribute.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// How the gateways of earlier releases reject a name of 256 bytes.
const NAME_TOO_LONG: &str = "a part of the key is longer than 255 bytes";

/// Returns `None` outside of volumes, and for a mount or gateway of an earlier release.
pub(super) async fn locate(place: &Place) -> Result<Option<Location>> {
    if let Some(bucket) = place.bucket() {
        return of_bucket(place, bucket).await;
    }
    let tree = place.tree().expect("it is not a bucket");
    let asked = tree.clone();
    let found = tree.files().run(move |_| of_tree(&asked)).await;
    found.while_(format_args!("find {}", place.shown()))
}

async fn of_bucket(place: &Place, bucket: &PlainBucket) -> Result<Option<Location>> {
    let (reserved, prefix) = (bucket.at(KEY), &bucket.place().prefix);
    let failure = |error| place.failure("access", &error);
    match reserved.head(prefix).await {
        Ok(Some(_)) => {}
        Ok(None) => return Ok(None),
        // A store's credentials may end at the prefix. Those of a gateway never do.
        Err(error) if error.kind() == Kind::Denied => return Ok(None),
        Err(error) => return Err(failure(error)),
    }
    let piece = reserved.get(prefix, None).await.map_err(failure)?;
    Location::from_bytes(&piece.bytes).map(Some).ok_or_else(|| {
        let (key, shown) = (reserved.key(prefix), place.shown());
        Error::new(format!("the bucket of {shown} has an invalid {key}"))
            .hint("rename that object, because its key is reserved for gateways")
    })
}

fn of_tree(tree: &Tree) -> io::Result<Option<Location>> {
    let stat = match (tree.files().stat(tree.root()), tree.root().parent()) {
        (Err(error), Some(parent)) if is_absent(&error) => {
            let mut above = of_tree(&tree.at(parent.to_owned()))?;
            if let Some(above) = &mut above {
                above.is_missing = true;
            }
            return Ok(above);
        }
        (found, _) => found?,
    };
    if let Some(root) = tree.files().volume() {
        let value = root.at(stat.ino).xattr(XATTR.as_bytes())?;
        return Ok(Location::from_bytes(&value));
    }
    if !tree.is_on_fuse() {
        return Ok(None);
    }
    let mut value = vec![0; XATTR_BYTES_MAX];
    match rustix::fs::getxattr(tree.root(), XATTR, &mut value[..]) {
        Ok(length) => Ok(Location::from_bytes(&value[..length])),
        // File systems differ in how they reject a name that they do not know.
        Err(Errno::NODATA | Errno::NOTSUP | Errno::INVAL | Errno::PERM | Errno::ACCESS) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Whether a destination without a location may be a mount or gateway of an earlier release.
pub(super) async fn may_hide_volume(destination: &Place) -> Result<bool> {
    let Some(bucket) = destination.bucket() else {
        return Ok(destination.tree().is_some_and(Tree::is_on_fuse));
    };
    let key = format!("{:0<256}", probe_name());
    match bucket.put(&key, Bytes::new()).await {
        Ok(()) => {
            remove_probe(destination, &key).await;
            Ok(false)
        }
        Err(error) if matches!(error.kind(), Kind::Unavailable | Kind::Retry) => {
            let hint = "try again, or add --include .heliofs-volume if DST is not a gateway";
            Err(destination.failure("write to", &error).hint(hint))
        }
        Err(error) => Ok(error.to_string().contains(NAME_TOO_LONG)),
    }
}
