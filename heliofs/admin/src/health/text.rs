//! Numbers, times, names and addresses as problems and the console show them.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use chrono::DateTime;
pub use heliofs_proto::text::span;
pub use heliofs_sdk::internal::units::show_size as size;

/// `1,234,567`
pub fn number(value: u64) -> String {
    let digits = value.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// `1 volume`, `2 volumes`
pub fn count(value: u64, noun: &str) -> String {
    let plural = if value == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", number(value))
}

pub fn millis(millis: u64) -> String {
    span(Duration::from_millis(millis))
}

/// `12 s ago`
pub fn ago(at: Instant) -> String {
    elapsed(at.elapsed())
}

pub fn elapsed(time: Duration) -> String {
    match time.as_secs() {
        0 => "just now".to_owned(),
        seconds @ 1..10 => format!("{seconds} s ago"),
        _ => format!("{} ago", span(time)),
    }
}

/// The age of a time by another machine's clock, which may be ahead.
pub fn age(time: SystemTime) -> Duration {
    time.elapsed().unwrap_or_default()
}

pub fn from_unix_seconds(seconds: u64) -> SystemTime {
    // The bound keeps a nonsensical time from overflowing.
    UNIX_EPOCH + Duration::from_secs(seconds.min(1 << 36))
}

pub fn from_unix_nanos(nanos: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(nanos.max(0).unsigned_abs())
}

/// `2026-03-01 12:00:00 UTC`
pub fn utc(time: SystemTime) -> String {
    let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = DateTime::from_timestamp(seconds.as_secs().cast_signed(), 0).unwrap_or_default();
    time.format("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// A name that somebody else chose, without characters that would hide or reorder the text.
pub fn name(bytes: impl AsRef<[u8]>) -> String {
    let text = String::from_utf8_lossy(bytes.as_ref());
    text.replace(heliofs_proto::printable::is_unprintable, "\u{fffd}")
}

/// One word of a command that an operator will paste into a shell.
pub fn quote(word: &str) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/:.,_-=@%+".contains(it);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", name(word).replace('\'', r"'\''")),
    }
}

/// Removes the user, password and query from each URL in `text`. They may be credentials.
pub fn redact(text: &str) -> String {
    let words = text.split_inclusive(char::is_whitespace).map(|word| {
        let Some((scheme, rest)) = word.split_once("://") else {
            return word.to_owned();
        };
        let space = &rest[rest.trim_end().len()..];
        let rest = rest.trim_end().split('?').next().unwrap_or_default();
        let rest = rest.rsplit('@').next().unwrap_or_default();
        format!("{scheme}://{rest}{space}")
    });
    words.collect()
}

/// Makes a sentence of an error message.
pub fn sentence(message: &str) -> String {
    let message = redact(message.trim_end_matches('.'));
    // An address or a name at the start must keep its spelling.
    let is_word = |it: &str| it.chars().all(char::is_alphabetic);
    let mut letters = message.chars();
    match letters.next() {
        None => String::new(),
        Some(first) if message.split(' ').next().is_some_and(is_word) => {
            format!("{}{}.", first.to_uppercase(), letters.as_str())
        }
        Some(_) => format!("{message}."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostile_name_stays_one_word_of_a_command() {
        assert_eq!(quote("helio://a:1,b:2/photos"), "helio://a:1,b:2/photos");
        assert_eq!(quote("/mnt/$(id)"), "'/mnt/$(id)'");
        assert_eq!(quote("a'; id\n"), "'a'\\''; id\u{fffd}'");
    }

    #[test]
    fn urls_lose_their_credentials() {
        assert_eq!(
            redact("GET https://key:se/cret@s3.example/b?sig=hunter2 failed: why?"),
            "GET https://s3.example/b failed: why?"
        );
    }

    #[test]
    fn numbers_and_durations_are_readable() {
        assert_eq!([number(999), number(1_234_567)], ["999", "1,234,567"]);
        let shown = [250, 1500, 119_000, 3_600_000, 9_000_000].map(millis);
        assert_eq!(shown, ["250 ms", "1.5 s", "119 s", "60 min", "2 h 30 min"]);
    }
}
