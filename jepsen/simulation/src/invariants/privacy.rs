//! The log of an encrypted volume has no file data in plaintext.

use heliofs_proto::v1;

use crate::records::{ENCRYPTION, file_commits};

pub(super) fn check(command: &v1::Command) {
    if ENCRYPTION.get().is_none() {
        return;
    }
    let is_plain = |extent: &v1::Extent| extent.is_inline() && !extent.is_encrypted_inline();
    for file in file_commits(command) {
        if file.extents.iter().any(is_plain) {
            super::broken("privacy", format!("inode {} commits plaintext", file.ino));
        }
    }
}
