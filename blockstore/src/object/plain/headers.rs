//! The headers that a store keeps with an object, and that a copy must keep too.

use object_store::{Attribute, Attributes};
use reqwest::header::{HeaderMap, HeaderValue};

/// An object's type, encoding, language, disposition, cache control and user metadata.
#[derive(Clone, Debug, Default)]
pub struct Headers(Attributes);

impl Headers {
    /// The storage class is left out, because it is a setting of each bucket.
    pub(super) fn of(attributes: &Attributes) -> Self {
        let kept = attributes.iter();
        let kept = kept.filter(|(name, value)| match name {
            Attribute::StorageClass => false,
            // Some stores keep this, although it only tells how the upload was sent.
            Attribute::ContentEncoding => value.as_ref() != "aws-chunked",
            _ => true,
        });
        Self(kept.map(|(name, it)| (name.clone(), it.clone())).collect())
    }

    pub(super) fn add_to(&self, attributes: &mut Attributes, is_azure: bool) {
        for (name, value) in self.0.iter() {
            let name = if is_azure {
                in_azure(name)
            } else {
                name.clone()
            };
            attributes.insert(name, value.clone());
        }
    }

    /// Names a header that `copy` lacks and without which the content may be unreadable. Client-side
    /// encryption stores its keys in user metadata.
    pub fn missing_from(&self, copy: &Self) -> Option<String> {
        let missing = self.0.iter();
        let missing = missing.filter(|(name, value)| {
            let found = copy.0.get(name).or_else(|| copy.0.get(&in_azure(name)));
            found != Some(*value)
        });
        let names = missing.filter(|(_, value)| !value.is_empty());
        let names = names.filter_map(|(name, _)| match name {
            Attribute::ContentEncoding => Some("the header Content-Encoding".to_owned()),
            Attribute::Metadata(name) => Some(format!("the user metadata `{name}`")),
            _ => None,
        });
        names.min()
    }
}

/// Encodes the bytes beyond ASCII, which `object_store` can neither receive nor send. User metadata
/// gets the form of RFC 2047, which Amazon uses too. Browsers decode percent signs in a file name.
pub(in crate::object) fn escape_values(headers: &mut HeaderMap) {
    for (name, value) in headers.iter_mut().filter(|it| it.1.to_str().is_err()) {
        let encode = |sign: char, is_kept: fn(&u8) -> bool| -> String {
            let each = value.as_bytes().iter().map(|byte| {
                if is_kept(byte) {
                    char::from(*byte).to_string()
                } else {
                    format!("{sign}{byte:02X}")
                }
            });
            each.collect()
        };
        let escaped = if name.as_str().contains("-meta-") {
            format!("=?UTF-8?Q?{}?=", encode('=', u8::is_ascii_alphanumeric))
        } else {
            encode('%', u8::is_ascii)
        };
        *value = HeaderValue::try_from(escaped).expect("only valid ASCII is left");
    }
}

/// Azure accepts only identifiers as the names of user metadata.
fn in_azure(header: &Attribute) -> Attribute {
    let Attribute::Metadata(name) = header else {
        return header.clone();
    };
    let mut name = name.replace(|it: char| !it.is_ascii_alphanumeric(), "_");
    if name.starts_with(|it: char| it.is_ascii_digit()) {
        name.insert(0, '_');
    }
    Attribute::Metadata(name.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_lacks_only_what_is_missing_or_differs() {
        let headers = |key: &'static str| {
            let name = Attribute::Metadata("wrapped-key".into());
            Headers::of(
                &[(name, key), (Attribute::StorageClass, "COLD")]
                    .into_iter()
                    .collect(),
            )
        };
        let mut azure = Attributes::new();
        headers("a").add_to(&mut azure, true);
        assert_eq!(azure.len(), 1);
        assert!(
            azure
                .get(&Attribute::Metadata("wrapped_key".into()))
                .is_some()
        );
        assert_eq!(headers("a").missing_from(&Headers::of(&azure)), None);
        for copy in [headers("b"), Headers::default()] {
            assert!(
                headers("a")
                    .missing_from(&copy)
                    .unwrap()
                    .contains("wrapped-key")
            );
        }
    }
}
