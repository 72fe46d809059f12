//! The file of `heliofs admin apply`: what it may say, and where it says what can't be taken.

use std::fmt::Display;
use std::path::Path;

use heliofs_sdk::internal::units::excerpt;
use heliofs_sdk::{Error, Result};
use serde::{Deserialize, Deserializer};
use serde_saphyr::{MessageFormatter, Spanned, UserMessageFormatter};

/// Aliases let a small file describe a huge document, so the expanded form has limits too.
const EXPANDED_BYTES_MAX: usize = 4 << 20;
const EXPANDED_VALUES_MAX: usize = 100_000;

/// A value, and where it stands.
pub(super) type Text = Spanned<String>;

/// Everything that a file says.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub(super) struct Said {
    #[serde(deserialize_with = "list")]
    pub(super) providers: Vec<Provider>,
    #[serde(deserialize_with = "list")]
    pub(super) regions: Vec<Region>,
    #[serde(deserialize_with = "list")]
    pub(super) block_stores: Vec<BlockStore>,
    #[serde(deserialize_with = "list")]
    pub(super) proxy_groups: Vec<Servers>,
    #[serde(deserialize_with = "list")]
    pub(super) meta_stores: Vec<Servers>,
    #[serde(deserialize_with = "list")]
    pub(super) volumes: Vec<Volume>,
    #[serde(deserialize_with = "list")]
    pub(super) volume_proxy_groups: Vec<VolumeProxyGroup>,
}

/// A heading with nothing below it is an empty list.
fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(said: D) -> Result<Vec<T>, D::Error> {
    Option::deserialize(said).map(Option::unwrap_or_default)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Provider {
    pub(super) code: Text,
    pub(super) name: Option<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Region {
    pub(super) code: Text,
    pub(super) name: Option<Text>,
    pub(super) provider: Option<Text>,
}

/// Its keys are named, never said.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct BlockStore {
    pub(super) code: Text,
    pub(super) name: Option<Text>,
    pub(super) region: Option<Text>,
    pub(super) storage: Text,
    pub(super) bucket: Text,
    pub(super) bucket_region: Option<Text>,
    pub(super) shards: Option<u32>,
    pub(super) sse: Option<Text>,
    pub(super) sse_kms_key: Option<Text>,
    pub(super) storage_class: Option<Text>,
    pub(super) access_key: Option<Text>,
    pub(super) access_key_env: Option<Text>,
    pub(super) secret_key_env: Option<Text>,
    /// Relative to the file's folder.
    pub(super) secret_key_file: Option<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Volume {
    pub(super) code: Text,
    pub(super) block_store: Text,
    pub(super) meta_store: Option<Text>,
}

/// A proxy group or a meta store.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Servers {
    pub(super) code: Text,
    pub(super) name: Option<Text>,
    pub(super) region: Option<Text>,
    pub(super) addresses: Vec<Text>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct VolumeProxyGroup {
    pub(super) volume: Text,
    pub(super) proxy_group: Text,
    #[serde(default)]
    pub(super) writeback: bool,
}

/// The file, for errors about it.
pub(super) struct Source<'a>(pub(super) &'a Path);

impl Source<'_> {
    pub(super) fn parse(&self, text: &str) -> Result<Said> {
        if text.trim().is_empty() {
            return Err(Error::new(format!("{} is empty", self.0.display()))
                .hint("`heliofs admin export` writes such a file"));
        }
        // JSON is YAML, but for tabs between its values.
        let is_json = text.trim_start().starts_with('{');
        let untabbed = is_json.then(|| text.replace('\t', " "));
        let options = serde_saphyr::options! {
            with_snippet: false,
            budget: serde_saphyr::budget! {
                max_nodes: EXPANDED_VALUES_MAX,
                max_total_scalar_bytes: EXPANDED_BYTES_MAX,
            },
        };
        serde_saphyr::from_str_with_options(untabbed.as_deref().unwrap_or(text), options).map_err(
            |error| {
                let line = error.location().map_or(1, |place| place.line());
                let said = text.lines().nth(usize::try_from(line - 1).unwrap_or(0));
                // Not the value: it may be a secret that should not be there.
                let field = said.and_then(|said| said.split_once(':')).map(|(key, _)| {
                    key.trim_matches(|it: char| it.is_whitespace() || "-{\"'".contains(it))
                });
                let error = error.original_error();
                // What is missing stands on no line.
                let field = field
                    .filter(|_| !matches!(error, serde_saphyr::Error::SerdeMissingField { .. }));
                let why = UserMessageFormatter.format_message(error);
                self.wrong_at(line, field.unwrap_or_default(), why)
            },
        )
    }

    /// Says what is wrong with a value.
    pub(super) fn wrong(&self, text: &Text, field: &str, why: impl Display) -> Error {
        self.wrong_at(text.referenced.line(), field, why)
    }

    fn wrong_at(&self, line: u64, field: &str, why: impl Display) -> Error {
        let field = match field.is_empty() {
            true => String::new(),
            false => format!(", `{field:.80}`"),
        };
        let why = excerpt(&why.to_string());
        Error::new(format!("{}, line {line}{field}: {why}", self.0.display()))
            .hint("nothing was changed: correct the file and apply it again")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Said, String> {
        let source = Source(Path::new("edge.yaml"));
        source
            .parse(text)
            .map_err(|failure| failure.message().to_owned())
    }

    #[test]
    fn yaml_and_json_say_the_same() {
        for text in [
            "proxy-groups:\n  - code: near\n    addresses: [a:1, \"b:2\"]\nregions:\n",
            "proxy-groups:\r\n- code: near\r\n  addresses:\r\n  - a:1\r\n  - b:2\r\n",
            "{\n\t\"proxy-groups\": [\n\t\t{\"code\": \"near\",\n\t\t\"addresses\": [\"a:1\", \"b:2\"]}\n\t]\n}\n",
        ] {
            let said = parse(text).unwrap();
            let group = &said.proxy_groups[0];
            let addresses: Vec<_> = group.addresses.iter().map(|it| &*it.value).collect();
            assert_eq!(
                (&*group.code.value, &addresses[..]),
                ("near", &["a:1", "b:2"][..])
            );
        }
    }

    #[test]
    fn what_is_wrong_is_named_with_its_line_and_field() {
        for (text, place, why) in [
            (
                "regions:\n- code: near\n  provder: aws\n",
                "line 3, `provder`",
                "unknown field",
            ),
            ("regions:\n- name: near\n", "line 2", "missing field `code`"),
            ("regions:\n\t- code: near\n", "line 2", "tab"),
            ("regions:\n- code: [near]\n", "line 2, `code`", "string"),
            ("regions: near\n", "line 1, `regions`", "sequence"),
            (
                "regions:\n- code: a\n  code: b\n",
                "line 3, `code`",
                "duplicate",
            ),
            (
                "block-stores:\n- code: a\n  secret-key: hidden\n",
                "line 3, `secret-key`",
                "unknown field",
            ),
        ] {
            let error = parse(text).map(drop).unwrap_err();
            assert!(error.starts_with(&format!("edge.yaml, {place}")), "{error}");
            assert!(error.contains(why), "{error}");
            assert!(!error.contains("hidden"), "{error}");
        }
    }
}
