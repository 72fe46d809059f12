//! [`VolumeId`]: which directory of which heliofs volume a CSI volume is.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use heliofs_admin::volume::format::is_name;
use heliofs_sdk::internal::units;

/// Ends the name of the directory around a snapshot. That of a provisioned volume has no dot.
pub(crate) const SNAPSHOT_SUFFIX: &str = ".snapshot";

/// `VOLUME[/PATH][#LABEL]`. It does not name the cluster, because a PersistentVolume is immutable
/// and must outlive a failover. The label only makes the handles of two PersistentVolumes differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VolumeId {
    pub(crate) volume: String,
    /// The names from the token's root down to the directory.
    pub(crate) path: Vec<String>,
}

impl VolumeId {
    /// Accepts only one spelling of each path, so that no id leads elsewhere than it seems to.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let unlabelled = text.split_once('#').map_or(text, |(id, _)| id);
        let mut parts = unlabelled.split('/');
        let volume = parts.next().unwrap_or_default().to_owned();
        let path: Vec<String> = parts.map(str::to_owned).collect();
        match is_name(&volume) && path.iter().all(|name| is_component(name)) {
            true => Ok(Self { volume, path }),
            false => Err(format!(
                "`{text:.200}` is not a volume handle: write VOLUME or VOLUME/PATH, without `.`, \
                 `..` or empty components"
            )),
        }
    }

    /// Whether the id has the form of a snapshot's.
    pub(crate) fn is_snapshot(&self) -> bool {
        matches!(self.path.as_slice(), [.., name, _] if name.ends_with(SNAPSHOT_SUFFIX))
    }

    /// The absolute path inside the volume.
    pub(crate) fn directory(&self) -> String {
        format!("/{}", self.path.join("/"))
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.volume)?;
        self.path.iter().try_for_each(|name| write!(f, "/{name}"))
    }
}

/// Whether `name` can be a component of an id's path.
pub(crate) fn is_component(name: &str) -> bool {
    let is_special = |c: char| c.is_control() || matches!(c, '/' | '#');
    !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains(is_special)
}

/// 24 hex digits that stand for `text` in a name. Nobody can find two texts with the same result.
pub(crate) fn fingerprint(text: &str) -> String {
    units::hex(&digest(&SHA256, text.as_bytes()).as_ref()[..12])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_names_a_volume_and_a_directory_and_may_have_a_label() {
        let id = VolumeId::parse("photos/2024/raw files#reader/1").unwrap();
        assert_eq!(id.directory(), "/2024/raw files");
        assert_eq!(id.to_string(), "photos/2024/raw files");
        assert_eq!(VolumeId::parse("photos").unwrap().directory(), "/");
    }

    #[test]
    fn an_id_that_could_lead_to_another_directory_is_rejected() {
        for text in [
            "",
            "/photos",
            "photos/",
            "photos//a",
            "photos/a/..",
            "photos/./a",
            "photos/a\0",
            "photos/a\nb",
            "--flag/a",
            "photos,helio://other/a",
        ] {
            assert!(VolumeId::parse(text).is_err(), "{text:?}");
        }
    }
}
