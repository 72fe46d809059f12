//! [`VolumePath`]: the one spelling of a path in a volume that commands work with.

use std::ffi::OsStr;
use std::fmt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;

use crate::{Error, Result};

/// A path from the volume's root that consists only of names. The default is the root.
///
/// `std::path` skips most `.` components, while a metadata node responds with an inode for each of
/// them. Both count the components of this type alike.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumePath(PathBuf);

impl VolumePath {
    /// Drops `.` components, and leading, trailing and repeated slashes.
    ///
    /// # Errors
    ///
    /// Rejects `..`, because only the volume can tell whether the name before it is a directory.
    pub fn parse(path: impl AsRef<Path>) -> Result<Self> {
        Self::default().join(path)
    }

    /// The path at `rest` below this one, even if `rest` begins with a slash.
    ///
    /// # Errors
    ///
    /// Fails as [`Self::parse`] does.
    pub fn join(&self, rest: impl AsRef<Path>) -> Result<Self> {
        let (mut joined, rest) = (self.0.clone(), rest.as_ref());
        for component in rest.components() {
            match component {
                Component::Normal(name) => joined.push(name),
                Component::RootDir | Component::CurDir => {}
                Component::ParentDir | Component::Prefix(_) => {
                    let why = format!("the path {} must not contain `..`", rest.display());
                    return Err(Error::usage(why).hint("write the path from the volume's root"));
                }
            }
        }
        Ok(Self(joined))
    }

    /// The directory above, and the name in it. The root has neither.
    pub fn split_last(&self) -> Option<(Self, Bytes)> {
        let name = Bytes::copy_from_slice(self.0.file_name()?.as_encoded_bytes());
        Some((Self(self.0.parent()?.to_owned()), name))
    }

    /// The names from the root downwards.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(OsStr::as_encoded_bytes)
    }

    /// The number of names, which is also the index of this path in the response to a walk.
    pub fn depth(&self) -> usize {
        self.0.iter().count()
    }

    /// The path without a leading slash, which is empty for the root.
    pub fn relative(&self) -> &Path {
        &self.0
    }

    /// The path with a leading slash.
    pub fn absolute(&self) -> PathBuf {
        Path::new("/").join(&self.0)
    }

    /// The path as requests carry it.
    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.as_os_str().as_encoded_bytes())
    }
}

/// Shows the absolute path.
impl fmt::Display for VolumePath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "/{}", self.0.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_path_are_sent_as_the_same_bytes() {
        for typed in ["a/b", "/a/b", "./a/b", "/a/./b", "//a//b//", "/./a/b/."] {
            let path = VolumePath::parse(typed).unwrap();
            assert_eq!((path.to_bytes(), path.depth()), ("a/b".into(), 2));
            let (parent, name) = path.split_last().unwrap();
            assert_eq!((parent.to_string(), name), ("/a".into(), "b".into()));
        }
        for typed in ["", "/", ".", "/.//./"] {
            let root = VolumePath::parse(typed).unwrap();
            assert_eq!((root.depth(), root.split_last()), (0, None));
        }
    }

    #[test]
    fn a_parent_component_is_rejected_but_other_names_with_dots_are_not() {
        for typed in ["..", "/../a", "a/../b", "a/../"] {
            assert!(VolumePath::parse(typed).is_err(), "{typed}");
        }
        assert_eq!(VolumePath::parse(".../..a/.b/c.").unwrap().depth(), 4);
    }
}
