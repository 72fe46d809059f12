//! A file that was closed successfully has its content, unless the writer died or was partitioned.

use heliofs_vfs::FsResult;

/// `found` is the result of reading the file `name`, which was closed with the content `closed`.
pub(crate) fn check(name: &str, closed: &[u8], found: FsResult<Vec<u8>>) {
    if found.as_deref() != Ok(closed) {
        let (closed, found) = (closed.len(), found.map(|bytes| bytes.len()));
        let how = format!("{name} was closed with {closed} bytes, but a reader gets {found:?}");
        super::broken("closes", how);
    }
}
