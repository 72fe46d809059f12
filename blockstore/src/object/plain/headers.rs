//! The headers that a store keeps with an object, and that a copy must keep too.

use object_store::{Attribute, Attributes};

/// An object's type, encoding, language, disposition, cache control and user metadata.
#[derive(Clone, Debug, Default)]
pub struct Headers(Attributes);

impl Headers {
    /// The storage class is left out, because it is a setting of each bucket.
    pub(super) fn of(attributes: &Attributes) -> Self {
        let kept = attributes.iter();
        let kept = kept.filter(|(name, _)| **name != Attribute::StorageClass);
        Self(kept.map(|(name, it)| (name.clone(), it.clone())).collect())
    }

    /// Azure accepts only identifiers as the names of user metadata.
    pub(super) fn add_to(&self, attributes: &mut Attributes, is_azure: bool) {
        for (name, value) in self.0.iter() {
            let name = match name {
                Attribute::Metadata(name) if is_azure => {
                    Attribute::Metadata(identifier(name).into())
                }
                name => name.clone(),
            };
            attributes.insert(name, value.clone());
        }
    }

    /// Names a header that `copy` lacks and without which the content may be unreadable. Client-side
    /// encryption stores its keys in user metadata.
    pub fn missing_from(&self, copy: &Self) -> Option<String> {
        let missing = self.0.iter();
        let missing = missing.filter(|(name, value)| copy.0.get(name) != Some(*value));
        let names = missing.filter(|(_, value)| !value.is_empty());
        let names = names.filter_map(|(name, _)| match name {
            Attribute::ContentEncoding => Some("the header Content-Encoding".to_owned()),
            Attribute::Metadata(name) => Some(format!("the user metadata `{name}`")),
            _ => None,
        });
        names.min()
    }
}

fn identifier(name: &str) -> String {
    let name = name.replace(|it: char| !it.is_ascii_alphanumeric(), "_");
    if name.starts_with(|it: char| it.is_ascii_digit()) {
        format!("_{name}")
    } else {
        name
    }
}
