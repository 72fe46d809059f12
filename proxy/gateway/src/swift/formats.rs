//! Lists as clients ask for them: names as text, or more as JSON or XML.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use chrono::DateTime;
use serde_json::{Map, Value};

use super::{Asking, Refusal, put};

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
                "lists are text, JSON or XML".to_owned(),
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
        let name = |entry: &Map<String, Value>| {
            let name = entry.get("name").or(entry.get("subdir"));
            name.and_then(Value::as_str).unwrap_or_default().to_owned()
        };
        let text = match self {
            Self::Text => entries.iter().map(|entry| name(entry) + "\n").collect(),
            Self::Json => {
                Value::from(entries.into_iter().map(Value::from).collect::<Vec<_>>()).to_string()
            }
            Self::Xml => {
                let tag = if of.0 == "account" {
                    "container"
                } else {
                    "object"
                };
                let entries = entries
                    .iter()
                    .map(|entry| match entry.contains_key("subdir") {
                        true => {
                            let name = escape(&name(entry));
                            format!("<subdir name=\"{name}\"><name>{name}</name></subdir>")
                        }
                        false => {
                            let fields = entry.iter().map(|(field, value)| {
                                let value =
                                    value.as_str().map_or_else(|| value.to_string(), escape);
                                format!("<{field}>{value}</{field}>")
                            });
                            format!("<{tag}>{}</{tag}>", fields.collect::<String>())
                        }
                    });
                format!(
                    "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<{0} name=\"{1}\">{2}</{0}>",
                    of.0,
                    escape(of.1),
                    entries.collect::<String>()
                )
            }
        };
        let mut response = match text.is_empty() {
            true => StatusCode::NO_CONTENT.into_response(),
            false => text.into_response(),
        };
        put(&mut response, "content-type", self.content_type());
        response
    }
}

fn escape(text: &str) -> String {
    let escaped = text.chars().map(|character| match character {
        '&' => "&amp;".to_owned(),
        '<' => "&lt;".to_owned(),
        '>' => "&gt;".to_owned(),
        '"' => "&quot;".to_owned(),
        other => other.to_string(),
    });
    escaped.collect()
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

/// Seconds since 1970 of a header's time, in any of the forms that HTTP knows.
pub(super) fn parse_http_time(text: &str) -> Option<i64> {
    let time = httpdate::parse_http_date(text).ok()?;
    let since = time.duration_since(std::time::UNIX_EPOCH).ok()?;
    i64::try_from(since.as_secs()).ok()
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
        assert_eq!(parse_http_time(&http_time(time)), Some(1_795_330_801));
    }

    #[test]
    fn names_are_escaped_in_xml() {
        let entry = Map::from_iter([
            ("name".to_owned(), Value::from("a<b&c")),
            ("bytes".to_owned(), Value::from(7)),
        ]);
        let xml = Format::Xml.write(("container", "x\"y"), vec![entry]);
        assert_eq!(
            xml.headers()["content-type"],
            "application/xml; charset=utf-8"
        );
        assert_eq!(escape("a<b&c"), "a&lt;b&amp;c");
    }
}
