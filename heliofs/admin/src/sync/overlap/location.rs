//! Asks an end which volume it shows, whether it is a `helio://` address, a mount or a gateway.

use std::io;

use blockstore::object::PlainBucket;
use blockstore::{Kind, StoreError};
use heliofs_proto::mount_table::{self, MountInfo};
use heliofs_sdk::internal::While;
use heliofs_sdk::{Error, Result};
use heliofs_vfs::fs::location::{KEY, Location, XATTR};
use rustix::fs::{major, minor};
use rustix::io::Errno;

use super::verdict::View;
use crate::sync::place::Place;
use crate::sync::tree::{Tree, is_absent};

/// The kernel's limit for the value of an extended attribute.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// The only reasons for which a gateway may deny a listing, and serve an object a moment later.
const GATEWAY_DENIALS: [&str; 4] = [
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "RequestTimeTooSkewed",
    "NoSuchBucket",
];

/// `is_single` means that `place` is one object, which needs no permission to list.
pub(super) async fn locate(place: &Place, is_single: bool) -> Result<View> {
    if let Some(bucket) = place.bucket() {
        return of_bucket(place, bucket, is_single).await;
    }
    let tree = place.tree().expect("it is not a bucket");
    let asked = tree.clone();
    let found = tree.files().run(move |_| of_tree(&asked)).await;
    found.while_(format_args!("find {}", place.shown()))
}

async fn of_bucket(place: &Place, bucket: &PlainBucket, is_single: bool) -> Result<View> {
    let (reserved, prefix) = (bucket.at(KEY), &bucket.place().prefix);
    let failure = |error| place.failure("access", &error);
    match reserved.head(prefix).await {
        Ok(Some(_)) => {}
        // A store's credentials may end at the prefix.
        Err(error) if error.kind() != Kind::Denied => return Err(failure(error)),
        Ok(None) | Err(_) => {
            return match bucket.is_gateway().await {
                Ok(false) => Ok(View::Plain),
                Ok(true) => Ok(View::Unknown(place.server().map(|it| format!("{it:?}")))),
                // A gateway lets all of its keys list.
                Err(error) if error.is_forbidden() => Ok(View::Plain),
                Err(error) if is_single && is_denied_by_store(&error) => Ok(View::Plain),
                Err(error) => Err(failure(error)),
            };
        }
    }
    let piece = reserved.get(prefix, None).await.map_err(failure)?;
    Location::from_bytes(&piece.bytes)
        .map(View::Volume)
        .ok_or_else(|| {
            let (key, shown) = (reserved.key(prefix), place.shown());
            Error::new(format!("the bucket of {shown} has an invalid {key}"))
                .hint("rename that object, because its key is reserved for gateways")
        })
}

/// Vendors differ in the code with which they report a missing permission.
fn is_denied_by_store(error: &StoreError) -> bool {
    matches!(error, StoreError::Denied { detail, .. }
        if !GATEWAY_DENIALS.iter().any(|it| detail.contains(it)))
}

fn of_tree(tree: &Tree) -> io::Result<View> {
    let stat = match (tree.files().stat(tree.root()), tree.root().parent()) {
        (Err(error), Some(parent)) if is_absent(&error) => {
            let mut above = of_tree(&tree.at(parent.to_owned()))?;
            if let View::Volume(above) = &mut above {
                above.is_missing = true;
            }
            return Ok(above);
        }
        (found, _) => found?,
    };
    if let Some(root) = tree.files().volume() {
        let value = root.at(stat.ino).xattr(XATTR.as_bytes())?;
        return Ok(Location::from_bytes(&value).map_or(View::Unknown(None), View::Volume));
    }
    if !tree.is_on_fuse() {
        return Ok(View::Plain);
    }
    let mut value = vec![0; XATTR_BYTES_MAX];
    let length = rustix::fs::getxattr(tree.root(), XATTR, &mut value[..]);
    Ok(of_mount(length.map(|it| &value[..it]), stat.dev))
}

/// A file system may reject a name that it does not know with any error, so the mount table decides.
fn of_mount(xattr: Result<&[u8], Errno>, device: u64) -> View {
    if let Some(location) = xattr.ok().and_then(Location::from_bytes) {
        return View::Volume(location);
    }
    match mount_table::read() {
        Ok(table) if is_foreign(&table, device) => View::Plain,
        _ => View::Unknown(Some(device.to_string())),
    }
}

/// Whether the mount table shows that `device` is not heliofs.
fn is_foreign(table: &[MountInfo], device: u64) -> bool {
    let device = format!("{}:{}", major(device), minor(device));
    let mount = table.iter().find(|it| it.device == device);
    mount.is_some_and(|it| it.volume().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_foreign_only_if_the_mount_table_says_so() {
        let table = "40 1 0:50 / /old rw shared:1 - fuse.juicefs JuiceFS:old rw\n\
                     41 1 0:51 / /new ro - fuse heliofs:new ro\n";
        let table = mount_table::parse(table.as_bytes());
        let found = [50, 51, 52].map(|it| is_foreign(&table, rustix::fs::makedev(0, it)));
        assert_eq!(found, [true, false, false]);
    }

    #[test]
    fn the_mount_table_decides_whatever_the_error_of_the_attribute_is() {
        let foreign = rustix::fs::stat("/proc").unwrap().st_dev;
        for errno in [Errno::IO, Errno::NOENT, Errno::RANGE] {
            assert_eq!(of_mount(Err(errno), foreign), View::Plain);
            assert!(matches!(
                of_mount(Err(errno), u64::MAX),
                View::Unknown(Some(_))
            ));
        }
    }
}
