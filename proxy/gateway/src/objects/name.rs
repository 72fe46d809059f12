//! Keys: paths of files, or of directories if they end with a slash.

use bytes::Bytes;
use heliofs_proto::limits::KEY_BYTES_MAX;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::error::Error;

/// Where uploads in parts are kept, in the directory that their bucket is. No key begins with it, and no listing shows it.
pub const UPLOADS: &str = heliofs_proto::names::UPLOADS;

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
        if key.len() > KEY_BYTES_MAX {
            return Err(Error::BadName("a key can have at most 1024 bytes"));
        }
        let path = key.strip_suffix('/');
        let names = path.unwrap_or(key).split('/');
        let names: Vec<&str> = names.collect();
        for name in &names {
            match *name {
                "" => {
                    return Err(Error::BadName("a key cannot have an empty path component"));
                }
                "." | ".." => {
                    return Err(Error::BadName(
                        "a key cannot have . or .. as a path component",
                    ));
                }
                name if name.len() > 255 => {
                    return Err(Error::BadName("a part of the key is longer than 255 bytes"));
                }
                name if name.contains('\0') => {
                    return Err(Error::BadName("a key cannot contain a NUL character"));
                }
                _ => {}
            }
        }
        if names[0] == UPLOADS {
            return Err(Error::BadName(
                "this name is reserved for multipart uploads",
            ));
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
    hex::encode(bytes)
}

/// For URLs and listings: all but letters, digits, `-_.~/`.
pub fn escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'~')
        .remove(b'/');
    utf8_percent_encode(text, ESCAPED).collect()
}

/// Undoes [`escape`]. `None`: the bytes are no text.
pub fn unescape(text: &str) -> Option<String> {
    Some(percent_decode_str(text).decode_utf8().ok()?.into_owned())
}

/// `text` as a header, if it is one line. The conversions from strings would accept only ASCII.
pub(crate) fn header_value(text: &str) -> Option<axum::http::HeaderValue> {
    axum::http::HeaderValue::from_bytes(text.as_bytes()).ok()
}

/// Writes the control characters in an XML document as references. A parser would turn a literal
/// carriage return into a line feed, and the client would then use a key that does not exist.
pub(crate) fn protect_controls(xml: &[u8]) -> Option<Vec<u8>> {
    let is_control = |byte: &u8| *byte < b' ' && !matches!(byte, b'\t' | b'\n');
    xml.iter().any(is_control).then(|| {
        let mut protected = Vec::with_capacity(xml.len());
        for byte in xml {
            match is_control(byte) {
                true => protected.extend_from_slice(format!("&#x{byte:X};").as_bytes()),
                false => protected.push(*byte),
            }
        }
        protected
    })
}

/// The decoded names and values of a URL's query. A parameter that is not UTF-8 is kept, with
/// replacement characters, because dropping it would change the meaning of the request.
pub(crate) fn parameters(query: &str) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| {
        let text = text.replace('+', " ");
        percent_decode_str(&text).decode_utf8_lossy().into_owned()
    };
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(move |pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decode(name), decode(value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_unescaped_once() {
        assert_eq!(escape("a b%25+ü/~"), "a%20b%2525%2B%C3%BC/~");
        assert_eq!(unescape("a%20b%2525+c").as_deref(), Some("a b%25+c"));
        assert_eq!(unescape("%ff"), None);
    }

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
