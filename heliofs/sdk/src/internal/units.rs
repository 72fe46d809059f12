//! Sizes, times and ids as people write and read them.

use std::time::Duration;

use bytesize::ByteSize;
use chrono::{DateTime, SecondsFormat};
use heliofs_proto::input::DURATION_MAX;

/// `4096`, `64K`, `10G`, `1.5TiB`: powers of 1024, as du and df count. Bytes.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text:.80}` is not a size; write 4096, 64K, 10G or 1.5T");
    let text_upper = text.trim().to_ascii_uppercase();
    let number_end = text_upper
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text_upper.len());
    let (number, unit) = text_upper.split_at(number_end);
    let unit = unit.trim().trim_end_matches('B').trim_end_matches('I');
    // The parser would take K, M and G for powers of 1000, and it saturates instead of failing.
    let binary = match (unit, number.parse()) {
        ("", Ok(bytes)) => return Ok(bytes),
        ("", Err(_)) => format!("{number}B"),
        ("K" | "M" | "G" | "T" | "P" | "E", _) => format!("{number}{unit}iB"),
        _ => return Err(wrong()),
    };
    match binary.parse() {
        Ok(ByteSize(bytes)) if bytes < u64::MAX => Ok(bytes),
        _ => Err(wrong()),
    }
}

/// A size of which bytes make no sense: where other file systems take a bare number for MiB or GiB, it is refused.
pub fn parse_large_size(text: &str) -> Result<u64, String> {
    let size = parse_size(text)?;
    match size {
        1.. if text.trim().bytes().all(|byte| byte.is_ascii_digit()) => Err(format!(
            "{text} bytes? Write {text}M or {text}G, or {text}B"
        )),
        _ => Ok(size),
    }
}

/// `90` (seconds), `90s`, `5m`, `1h`, `200ms`. The limit makes it safe to add the result to a time.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let too_long = || format!("`{text:.80}` exceeds the limit of 100 years");
    // The parser can panic when it adds huge terms, so each term is checked alone first.
    let same_term = |a: &u8, b: &u8| !a.is_ascii_alphabetic() || b.is_ascii_alphabetic();
    let terms = text.as_bytes().chunk_by(same_term);
    let mut terms = terms
        .flat_map(str::from_utf8)
        .flat_map(humantime::parse_duration);
    if terms.any(|term| term > DURATION_MAX) {
        return Err(too_long());
    }
    let seconds = text.trim().parse().map(Duration::from_secs);
    match seconds.or_else(|_| humantime::parse_duration(text)) {
        Ok(duration) if duration <= DURATION_MAX => Ok(duration),
        Ok(_) => Err(too_long()),
        Err(error) => Err(format!(
            "`{text:.80}` is not a duration ({}); write 200ms, 90s, 5m or 1h",
            excerpt(&error.to_string())
        )),
    }
}

/// A duration for which zero makes no sense.
pub fn parse_positive_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    if duration < Duration::from_millis(1) {
        return Err("the duration must be at least 1ms".to_owned());
    }
    Ok(duration)
}

/// Cuts the middle out of a message that quotes oversized input.
pub fn excerpt(message: &str) -> String {
    const KEPT: usize = 400;
    let letters: Vec<char> = message.chars().collect();
    if letters.len() <= 2 * KEPT {
        return message.to_owned();
    }
    let end = &letters[letters.len() - KEPT..];
    letters[..KEPT].iter().chain(&['…']).chain(end).collect()
}

/// At most four digits and a unit: `3.2 GiB`.
pub fn show_size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// A limit, 0 being none.
pub fn show_limit(limit: u64, show: impl Fn(u64) -> String) -> String {
    match limit {
        0 => "no limit".to_owned(),
        limit => show(limit),
    }
}

/// Milliseconds as people say them: `0.4 s`, `3 min`.
pub fn show_millis(millis: u64) -> String {
    match millis {
        0..60_000 => format!("{:.1} s", millis as f64 / 1000.0),
        _ => format!("{} min", millis / 60_000),
    }
}

/// Nanoseconds since 1970 as UTC, to the nanosecond.
pub fn show_time(nanos: i64) -> String {
    DateTime::from_timestamp_nanos(nanos).to_rfc3339_opts(SecondsFormat::Nanos, true)
}

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// What [`hex()`] wrote.
pub fn unhex(text: &str) -> Result<Vec<u8>, &'static str> {
    hex::decode(text).map_err(|_| "not an even number of hexadecimal digits")
}

/// 128 random bits as hexadecimal digits.
pub fn random_hex() -> String {
    hex(&rand::random::<[u8; 16]>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_powers_of_1024_with_or_without_ib() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("64k", 65536),
            ("10G", 10 << 30),
            ("10GiB", 10 << 30),
            ("10 GB", 10 << 30),
            ("1.5T", 3 << 39),
            (".5K", 512),
            ("0.7K", 716),
            ("1.5", 1),
            ("15E", 15 << 60),
            ("18446744073709551615B", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "G",
            "ten",
            "1X",
            "-1",
            "1e3",
            "99999999999T",
            "1.2.3",
            ".",
            "16E",
            "1_0",
        ] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn bare_numbers_are_no_large_sizes() {
        for (text, bytes) in [("0", 0), ("300M", 300 << 20), ("300B", 300)] {
            assert_eq!(parse_large_size(text), Ok(bytes), "{text}");
        }
        for text in ["10", "300", "1048576"] {
            assert!(parse_large_size(text).unwrap_err().contains("Write"));
        }
    }

    #[test]
    fn a_bare_duration_is_seconds() {
        assert_eq!(parse_duration("90"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_duration("200ms"), Ok(Duration::from_millis(200)));
        assert!(parse_duration("soon").is_err());
    }

    #[test]
    fn sizes_and_times_read_well() {
        assert_eq!(show_size(0), "0 B");
        assert_eq!(show_size(1536), "1.5 KiB");
        for (power, unit) in (1..).zip("KMGTPE".chars()) {
            assert_eq!(show_size(1 << (10 * power)), format!("1.0 {unit}iB"));
        }
        assert_eq!(show_size(1023), "1023 B");
        assert_eq!(show_size(u64::MAX), "16.0 EiB");
        assert_eq!(show_time(0), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(show_time(-1), "1969-12-31T23:59:59.999999999Z");
        assert_eq!(
            show_time(951_782_400_000_000_000),
            "2000-02-29T00:00:00.000000000Z"
        );
    }
}
