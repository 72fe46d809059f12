//! An open file exists until it is closed, as long as its session lives.

use heliofs_vfs::{Errno, FsResult};
use meta_client::Session;

/// `read` is of a file that was opened in `session`.
pub(crate) fn check<T>(program: &str, session: &Session, read: &FsResult<T>) {
    if matches!(read, Err(Errno::STALE | Errno::NOENT)) && session.gone().is_none() {
        super::broken(
            "open files",
            format!("the file that {program} has open is gone"),
        );
    }
}
