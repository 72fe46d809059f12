//! Keys: paths of files, or of directories if they end with a slash.

use bytes::Bytes;

use super::error::Error;

/// Where uploads in parts are kept, in the directory that their bucket is. No key begins with it, and no listing shows it.
pub const UPLOADS: &str = ".heliofs-uploads";

/// A key that a file or a directory can have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The names on the way, the last included.
    pub names: Vec<Bytes>,
    /// It ends with a slash.
    pub is_directory: bool,
}

/// Whether an entry of a directory can be called so.
pub fn is_name(text: &str) -> bool {
    let is_special = matches!(text, "" | "." | "..");
    !is_special && text.len() <= 255 && !text.contains(['/', '\0'])
}

impl Key {
    /// Errors: `BadName`, which says why.
    pub fn parse(key: &str) -> Result<Self, Error> {
        let path = key.strip_suffix('/');
        let names = path.unwrap_or(key).split('/');
        let names: Vec<&str> = names.collect();
        for name in &names {
            match *name {
                "" => {
                    return Err(Error::BadName(
                        "a key has a name before and behind each slash",
                    ));
                }
                "." | ".." => return Err(Error::BadName("no part of a key is . or ..")),
                name if name.len() > 255 => {
                    return Err(Error::BadName("a part of the key is longer than 255 bytes"));
                }
                name if name.contains('\0') => return Err(Error::BadName("a key has no NUL")),
                _ => {}
            }
        }
        if names[0] == UPLOADS {
            return Err(Error::BadName("this name is taken by uploads"));
        }
        Ok(Self {
            names: names
                .into_iter()
                .map(|name| Bytes::from(name.to_owned()))
                .collect(),
            is_directory: path.is_some(),
        })
    }
}

/// Sums, as ETags and keys have them.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// For URLs and listings: all but letters, digits, `-_.~/`.
pub fn escape(text: &str) -> String {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.~/".contains(byte);
    let escaped = |byte: u8| match plain(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_a_path() {
        let key = Key::parse("a b/ü%2F").unwrap();
        assert_eq!((key.names.len(), key.is_directory), (2, false));
        assert!(Key::parse("a/").unwrap().is_directory);
        let long = "x".repeat(256);
        for wrong in [
            "",
            "/",
            "/a",
            "a//b",
            "a//",
            "a/./b",
            "..",
            "a/../b",
            "a\0",
            &long,
            ".heliofs-uploads/a",
        ] {
            assert!(
                matches!(Key::parse(wrong), Err(Error::BadName(_))),
                "{wrong}"
            );
        }
    }
}
