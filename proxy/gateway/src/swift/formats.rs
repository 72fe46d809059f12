//! Lists as clients ask for them: names as text, or more as JSON or XML.

use std::io;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use chrono::DateTime;
use quick_xml::Writer;
use quick_xml::events::{BytesDecl, BytesText, Event};
use serde_json::{Map, Value};

use super::{Asking, Refusal, put};
use crate::objects::name::protect_controls;

/// How a list is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    Text,
    Json,
    Xml,
}

impl Format {
    /// Errors: a type that there is not.
    pub(super) fn of(asking: &Asking) -> Result<Self, Refusal> {
        match asking.asks("format") {
            "json" => return Ok(Self::Json),
            "xml" => return Ok(Self::Xml),
            "plain" => return Ok(Self::Text),
            _ => {}
        }
        let accepts = asking.header("accept").unwrap_or("*/*");
        let first = accepts.split(',').find_map(|kind| {
            match kind.split(';').next().unwrap_or_default().trim() {
                "text/plain" | "text/*" | "*/*" => Some(Self::Text),
                "application/json" => Some(Self::Json),
                "application/xml" | "text/xml" => Some(Self::Xml),
                _ => None,
            }
        });
        let refused = || {
            Refusal(
                StatusCode::NOT_ACCEPTABLE,
                "listings are available as text, JSON or XML".to_owned(),
            )
        };
        first.ok_or_else(refused)
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::Text => "text/plain; charset=utf-8",
            Self::Json => "application/json; charset=utf-8",
            Self::Xml => "application/xml; charset=utf-8",
        }
    }

    /// A list of `entries`, each with what is known of it. `of`: the tag and the name of what is listed.
    pub(super) fn write(self, of: (&str, &str), entries: Vec<Map<String, Value>>) -> Response {
        let text = match self {
            Self::Text => entries
                .iter()
                .map(|entry| format!("{}\n", name(entry)))
                .collect(),
            Self::Json => {
                Value::from(entries.into_iter().map(Value::from).collect::<Vec<_>>()).to_string()
            }
            Self::Xml => xml(of, &entries),
        };
        let mut response = match text.is_empty() {
            true => StatusCode::NO_CONTENT.into_response(),
            false => text.into_response(),
        };
        put(&mut response, "content-type", self.content_type());
        response
    }
}

fn name(entry: &Map<String, Value>) -> &str {
    let name = entry.get("name").or(entry.get("subdir"));
    name.and_then(Value::as_str).unwrap_or_default()
}

fn xml((root, root_name): (&str, &str), entries: &[Map<String, Value>]) -> String {
    let tag = if root == "account" {
        "container"
    } else {
        "object"
    };
    let mut writer = Writer::new(Vec::new());
    let mut write = || {
        writer.write_event(Event::Decl(BytesDecl::new("1.0", Some("UTF-8"), None)))?;
        writer.write_event(Event::Text(BytesText::new("\n")))?;
        let root = writer
            .create_element(root)
            .with_attribute(("name", root_name));
        root.write_inner_content(|writer| {
            entries
                .iter()
                .try_for_each(|entry| write_entry(writer, tag, entry))
        })
        .map(drop)
    };
    write().expect("writing to a vector cannot fail");
    let xml = writer.into_inner();
    String::from_utf8(protect_controls(&xml).unwrap_or(xml)).expect("only strings were written")
}

fn write_entry(
    writer: &mut Writer<Vec<u8>>,
    tag: &str,
    entry: &Map<String, Value>,
) -> io::Result<()> {
    if entry.contains_key("subdir") {
        let subdir = writer
            .create_element("subdir")
            .with_attribute(("name", name(entry)));
        subdir.write_inner_content(|writer| write_field(writer, "name", name(entry)))?;
        return Ok(());
    }
    writer.create_element(tag).write_inner_content(|writer| {
        entry.iter().try_for_each(|(field, value)| match value {
            Value::String(text) => write_field(writer, field, text),
            other => write_field(writer, field, &other.to_string()),
        })
    })?;
    Ok(())
}

fn write_field(writer: &mut Writer<Vec<u8>>, field: &str, text: &str) -> io::Result<()> {
    writer
        .create_element(field)
        .write_text_content(BytesText::new(text))?;
    Ok(())
}

/// As lists have times: `2026-12-23T07:48:10.000000`.
pub(super) fn list_time(nanos: i64) -> String {
    DateTime::from_timestamp_nanos(nanos)
        .format("%Y-%m-%dT%H:%M:%S%.6f")
        .to_string()
}

/// Seconds since 1970, as headers have them: nothing changed after them.
pub(super) fn seconds(nanos: i64) -> i64 {
    nanos.div_euclid(1_000_000_000) + i64::from(nanos.rem_euclid(1_000_000_000) > 0)
}

/// As headers have them.
pub(super) fn http_time(nanos: i64) -> String {
    DateTime::from_timestamp(seconds(nanos), 0)
        .unwrap_or_default()
        .format("%a, %d %b %Y %H:%M:%S GMT")
        .to_string()
}

/// `X-Timestamp`.
pub(super) fn timestamp(nanos: i64) -> String {
    format!(
        "{}.{:05}",
        nanos.div_euclid(1_000_000_000),
        nanos.rem_euclid(1_000_000_000) / 10_000
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_the_forms_of_the_protocol() {
        let time = 1_795_330_800_123_456_789;
        assert_eq!(list_time(time), "2026-11-22T07:00:00.123456");
        assert_eq!(http_time(time), "Sun, 22 Nov 2026 07:00:01 GMT");
        assert_eq!(timestamp(time), "1795330800.12345");
        assert_eq!(
            crate::validators::parse_date(&http_time(time)),
            Some(1_795_330_801)
        );
    }

    const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

    fn entry<const N: usize>(fields: [(&str, Value); N]) -> Map<String, Value> {
        Map::from_iter(fields.map(|(field, value)| (field.to_owned(), value)))
    }

    #[test]
    fn names_are_escaped_in_xml() {
        let entries = vec![
            entry([("bytes", 7.into()), ("name", "a<b&c".into())]),
            entry([("subdir", "d>/".into())]),
        ];
        let expected = "<container name=\"x&quot;y\">\
                        <object><bytes>7</bytes><name>a&lt;b&amp;c</name></object>\
                        <subdir name=\"d&gt;/\"><name>d&gt;/</name></subdir></container>";
        let of = ("container", "x\"y");
        assert_eq!(xml(of, &entries), [DECLARATION, expected].concat());
        let response = Format::Xml.write(of, entries);
        assert_eq!(
            response.headers()["content-type"],
            "application/xml; charset=utf-8"
        );
    }

    #[test]
    fn an_account_lists_containers_and_may_be_empty() {
        let of = ("account", "a");
        let expected = "<account name=\"a\"><container><name>c</name></container></account>";
        assert_eq!(
            xml(of, &[entry([("name", "c".into())])]),
            [DECLARATION, expected].concat()
        );
        assert_eq!(
            xml(of, &[]),
            [DECLARATION, "<account name=\"a\"></account>"].concat()
        );
    }
}
