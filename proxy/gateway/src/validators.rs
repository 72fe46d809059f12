//! The dates and ETags in the conditions of requests, for both protocols.

use std::time::UNIX_EPOCH;

/// The seconds since 1970 of a date. Besides HTTP's forms, clients send those of mail, which may
/// have a day of one digit or a numeric zone.
pub(crate) fn parse_date(text: &str) -> Option<i64> {
    if let Ok(time) = httpdate::parse_http_date(text) {
        return i64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_secs()).ok();
    }
    let time = chrono::DateTime::parse_from_rfc2822(text.trim()).ok()?;
    Some(time.timestamp())
}

/// Whether a list of ETags has `etag` or `*`. Caches on the way may have marked them as weak, and
/// many clients leave out the quotes.
pub(crate) fn lists(list: &str, etag: &str) -> bool {
    let listed = list.split(',').map(|it| it.trim().trim_start_matches("W/"));
    listed
        .map(|it| it.trim_matches('"'))
        .any(|it| it == "*" || it == etag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_may_have_any_form_that_clients_send() {
        for text in [
            "Thu, 01 Jan 2026 00:00:00 GMT",
            "Thu, 1 Jan 2026 00:00:00 GMT",
            "Thu, 01 Jan 2026 01:00:00 +0100",
            "Thursday, 01-Jan-26 00:00:00 GMT",
        ] {
            assert_eq!(parse_date(text), Some(1_767_225_600), "{text}");
        }
        assert_eq!(parse_date("0"), None);
    }

    #[test]
    fn one_etag_of_a_list_is_enough() {
        assert!(lists("\"a\", W/\"b\"", "b") && lists("b", "b") && lists("*", "b"));
        assert!(!lists("\"a\", \"bb\"", "b") && !lists("", "b"));
    }
}
