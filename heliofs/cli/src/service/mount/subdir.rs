//! `--subdir`: finds the directory that becomes the root of a mount.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;
use meta_client::Session;

use crate::show::failure::{Failure, Outcome};

/// The inode of a directory. Symbolic links are not followed, because whoever can write to the
/// volume could point one anywhere.
pub(crate) async fn find(session: &Session, volume: &str, path: &Path) -> Outcome<u64> {
    let (mut ino, mut walked) = (Ino::ROOT, PathBuf::from("/"));
    for name in path.iter().skip(1) {
        walked.push(name);
        let name = Bytes::copy_from_slice(name.as_bytes());
        let Some(attr) = session.try_lookup(ino, name).await?.0 else {
            let why = format!(
                "the directory {} does not exist in volume {volume}",
                path.display()
            );
            return Err(
                Failure::new(why).hint("create it through a mount of the whole volume first")
            );
        };
        if attr.kind() != FileKind::Directory {
            let why = format!("{} in volume {volume} is not a directory", walked.display());
            return Err(Failure::new(why).hint("--subdir takes a path without symbolic links"));
        }
        ino = Ino(attr.ino);
    }
    Ok(ino.0)
}
