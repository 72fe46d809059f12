//! Finds the keys of a listing that `object_store` would report under the name of another object.
//!
//! It drops a slash at either end of a key. That is harmless only for an empty object that stands
//! for a directory.

use object_store::ObjectMeta;

/// What a listed key stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Meaning {
    Object,
    /// An empty object `dir/`.
    Directory,
    Misread,
}

impl Meaning {
    pub(super) fn of(key: &str, is_empty: bool) -> Self {
        match (key.starts_with('/'), key.ends_with('/')) {
            (false, false) => Self::Object,
            (false, true) if is_empty => Self::Directory,
            _ => Self::Misread,
        }
    }
}

/// All keys of a page in their order.
#[derive(Clone, Debug)]
pub(in crate::object) struct Keys(Vec<(String, Meaning)>);

impl Keys {
    /// Reads an XML listing of S3, GCS or Azure. `None`: all keys are those of plain objects.
    pub(in crate::object) fn of(listing: &str) -> Option<Self> {
        let (entry, name, size) = if listing.contains("<Blobs>") {
            ("<Blob>", "<Name>", "<Content-Length>")
        } else {
            ("<Contents>", "<Key>", "<Size>")
        };
        let keys = listing.split(entry).skip(1).filter_map(|entry| {
            let key = text_after(entry, name)?;
            Some((key, Meaning::of(key, text_after(entry, size) == Some("0"))))
        });
        keys.clone().any(|(_, it)| it != Meaning::Object).then(|| {
            let text = |key| quick_xml::escape::unescape(key).unwrap_or(key.into());
            Self(keys.map(|(key, it)| (text(key).into_owned(), it)).collect())
        })
    }

    /// Removes the misread keys from `objects`, and returns them as they really are. With
    /// `skips_directories`, it also removes the objects that stand for directories.
    pub(super) fn take_misread(
        &self,
        objects: &mut Vec<ObjectMeta>,
        skips_directories: bool,
    ) -> Vec<String> {
        let (mut keys, mut misread) = (self.0.iter(), Vec::new());
        objects.retain(|object| {
            // `object_store` leaves some entries out, such as Azure's directories.
            match keys.find(|(key, _)| key.trim_matches('/') == object.location.as_ref()) {
                Some((key, Meaning::Misread)) => {
                    misread.push(key.clone());
                    false
                }
                Some((_, Meaning::Directory)) => !skips_directories,
                _ => true,
            }
        });
        misread
    }
}

fn text_after<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    xml.split_once(tag)?.1.split('<').next()
}
