//! Reads a moment as people type it. A text that could mean two moments is an error.

mod date;
mod zone;

use chrono::{DateTime, Days, FixedOffset, Local, NaiveDate, NaiveTime, SecondsFormat};
use chrono::{MappedLocalTime, TimeDelta, TimeZone};
pub use heliofs_backup::show_time as show_exact;
use heliofs_sdk::internal::units::parse_duration;
use heliofs_sdk::{Error, Result};

use super::At;

const EXAMPLES: &str = "write a time such as `14:30`, `yesterday 14:30`, `2026-11-22 14:30:05`, \
    `2026-11-22T13:30:05Z` or `20m ago`, or the name of a mark";

const NO_TIME: &str = "is neither a time nor the name of a mark";

const UNKNOWN_ZONE: &str =
    "has an ambiguous or unknown time zone: use `UTC`, or an offset such as `+01:00`";

/// Words that are times, and therefore not names of marks.
const KEYWORDS: [&str; 6] = ["now", "latest", "today", "yesterday", "noon", "midnight"];

/// A time that another machine's clock has printed may be this far ahead of ours.
const CLOCK_SKEW: TimeDelta = TimeDelta::seconds(30);

/// Reads a time or the name of a mark. A time without a zone is in this machine's.
///
/// # Errors
///
/// The text is neither, is ambiguous, or lies in the future.
pub fn parse(text: &str) -> Result<At> {
    parse_in(text, &Local::now())
}

/// A time in this machine's zone, to the second. [`parse`] reads it.
pub fn show_local(nanos: i64) -> String {
    let time = DateTime::from_timestamp_nanos(nanos).with_timezone(&Local);
    time.format("%F %T %:z").to_string()
}

/// Fails unless `name` can be the name of a mark, which no time can be mistaken for.
///
/// # Errors
///
/// It has other characters, or is a word such as `now`.
pub fn check_mark_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_valid = name.len() <= 63
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(is_allowed)
        && !KEYWORDS.contains(&name.to_ascii_lowercase().as_str());
    match is_valid {
        true => Ok(()),
        false => Err(
            Error::usage(format!("`{name:.80}` is not a valid name for a mark")).hint(
                "begin with a letter, and use up to 63 letters, digits, dots, dashes and \
                 underscores. Words for times, such as `now`, are reserved",
            ),
        ),
    }
}

fn parse_in<Tz: TimeZone>(text: &str, now: &DateTime<Tz>) -> Result<At> {
    let text = text.trim();
    if check_mark_name(text).is_ok() {
        return Ok(At::Mark(text.to_owned()));
    }
    // Many logs put the time in brackets.
    let words: Vec<_> = text.trim_matches(['[', ']']).split_whitespace().collect();
    let lower = words.join(" ").to_ascii_lowercase();
    if matches!(lower.as_str(), "now" | "latest") {
        return Ok(At::Latest);
    }
    let wrong = |why: &str| Error::usage(format!("`{text:.80}` {why}")).hint(EXAMPLES);
    let time = match complete(&lower, now) {
        Some(time) => time,
        None => on_the_clock(&lower, now).map_err(|why| wrong(&why))?,
    };
    if time > now.fixed_offset() + CLOCK_SKEW {
        let shown = time.to_rfc3339_opts(SecondsFormat::Secs, true);
        return Err(wrong(&format!("is {shown}, which is in the future")));
    }
    let nanos = time.timestamp_nanos_opt();
    nanos.map(At::Time).ok_or_else(|| wrong("is too long ago"))
}

/// The forms that need no zone: a duration and Unix time.
fn complete<Tz: TimeZone>(text: &str, now: &DateTime<Tz>) -> Option<DateTime<FixedOffset>> {
    if let Some(seconds) = text.strip_prefix('@') {
        return DateTime::parse_from_str(&format!("{seconds} +0000"), "%s%.f %z").ok();
    }
    let ago = text.strip_suffix("ago").or(text.strip_prefix('-'));
    let ago = ago.unwrap_or(text).trim();
    // A bare number could be seconds, an hour of the day or a year.
    if ago.bytes().all(|it| it.is_ascii_digit()) {
        return None;
    }
    let ago = ago.replace("half an hour", "30m");
    let words = ago.split(' ').filter(|it| *it != "and").map(in_digits);
    let words: Vec<_> = words.collect();
    // The parser would read `1 2 hours` as 12 hours.
    if words
        .windows(2)
        .any(|two| two.iter().all(|it| it.parse::<u64>().is_ok()))
    {
        return None;
    }
    let ago = parse_duration(&words.join(" ")).ok()?;
    now.fixed_offset()
        .checked_sub_signed(TimeDelta::from_std(ago).ok()?)
}

fn in_digits(word: &str) -> String {
    let word = if matches!(word, "a" | "an") {
        "one"
    } else {
        word
    };
    let mut numbers =
        "zero one two three four five six seven eight nine ten eleven twelve".split(' ');
    numbers
        .position(|it| it == word)
        .map_or_else(|| word.to_owned(), |it| it.to_string())
}

/// `[DAY] TIME [ZONE]` in lower case. The error completes a sentence about the text.
fn on_the_clock<Tz: TimeZone>(
    text: &str,
    now: &DateTime<Tz>,
) -> Result<DateTime<FixedOffset>, String> {
    let (date, rest) = date::split(text, now.date_naive())?;
    // Python's logging and `date -Ins` put a comma before the fraction of a second.
    let rest = rest.replace(", ", " ").replace(',', ".");
    let (days_ago, rest) = match (date, rest.strip_prefix("yesterday")) {
        (Some(_), _) => (0, rest.as_str()),
        (None, Some(rest)) => (1, rest),
        (None, None) => (0, rest.strip_prefix("today").unwrap_or(&rest)),
    };
    let rest = rest.trim_start().trim_start_matches("at ");
    if rest.is_empty() && !text.is_empty() {
        return Err("is a whole day, so it needs a time of day".to_owned());
    }
    let Some((time, zone)) = time_of_day(rest) else {
        let first = text.split(' ').next().unwrap_or_default();
        let is_date = first.matches(['/', '.', '-']).count() == 2;
        return Err(match is_date && first.find(['/', '.', '-']) != Some(4) {
            true => "is ambiguous, because its date is not written as YEAR-MONTH-DAY".to_owned(),
            false => NO_TIME.to_owned(),
        });
    };
    let zone = zone.trim();
    let found = match zone::offset(zone) {
        Some(offset) => resolve(&now.with_timezone(&offset), date, days_ago, time),
        None if zone.is_empty() => resolve(now, date, days_ago, time),
        None => {
            let local = resolve(now, date, days_ago, time);
            let mut named: Vec<_> = local.earliest().into_iter().chain(local.latest()).collect();
            named.retain(|it| zone::is_local_name(zone, it.timestamp()));
            match named[..] {
                [] => return Err(UNKNOWN_ZONE.to_owned()),
                [one] => return Ok(one),
                _ => local,
            }
        }
    };
    match found {
        MappedLocalTime::Single(time) => Ok(time),
        MappedLocalTime::Ambiguous(one, other) => Err(format!(
            "is ambiguous, because the clocks were set back: add `{}` or `{}`",
            one.offset(),
            other.offset()
        )),
        MappedLocalTime::None => Err("does not exist, because the clocks were set forward".into()),
    }
}

/// A time of day at the start of `text`, and the rest.
fn time_of_day(text: &str) -> Option<(NaiveTime, &str)> {
    if let Some(rest) = text.strip_prefix("noon") {
        return Some((NaiveTime::from_hms_opt(12, 0, 0)?, rest));
    }
    let digits = text.find(|c: char| !c.is_ascii_digit())?;
    let (hour, rest) = text.split_at(digits);
    for (half, shift) in [("am", 0), ("pm", 12)] {
        if let Some(rest) = rest.trim_start().strip_prefix(half) {
            let hour = hour
                .parse::<u32>()
                .ok()
                .filter(|it| (1..=12).contains(it))?;
            return Some((NaiveTime::from_hms_opt(hour % 12 + shift, 0, 0)?, rest));
        }
    }
    let formats = ["%I:%M:%S %p", "%I:%M %p", "%H:%M:%S%.f", "%H:%M"].into_iter();
    { formats }.find_map(|format| NaiveTime::parse_and_remainder(text, format).ok())
}

fn resolve<Tz: TimeZone>(
    now: &DateTime<Tz>,
    date: Option<NaiveDate>,
    days_ago: u64,
    time: NaiveTime,
) -> MappedLocalTime<DateTime<FixedOffset>> {
    let date = date.unwrap_or(now.date_naive() - Days::new(days_ago));
    let local = now.timezone().from_local_datetime(&date.and_time(time));
    local.map(|it| it.fixed_offset())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> DateTime<FixedOffset> {
        "2026-11-22T15:00:00+01:00".parse().unwrap()
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for (typed, meant) in [
            ("14:30", "2026-11-22T13:30:00Z"),
            (" 9:05:07 ", "2026-11-22T08:05:07Z"),
            ("2:30pm", "2026-11-22T13:30:00Z"),
            ("2 PM", "2026-11-22T13:00:00Z"),
            ("12am", "2026-11-21T23:00:00Z"),
            ("today 14:30", "2026-11-22T13:30:00Z"),
            ("Yesterday at 23:59", "2026-11-21T22:59:00Z"),
            ("yesterday noon", "2026-11-21T11:00:00Z"),
            ("13:30 UTC", "2026-11-22T13:30:00Z"),
            ("2026-11-20 14:30", "2026-11-20T13:30:00Z"),
            ("2026-11-20T14:30:05", "2026-11-20T13:30:05Z"),
            (
                "2026-11-20T14:30:05.123456789Z",
                "2026-11-20T14:30:05.123456789Z",
            ),
            ("2026-11-20 14:30:05 +05:30", "2026-11-20T09:00:05Z"),
            ("2026-11-20 14:30:05.5 -0800", "2026-11-20T22:30:05.500Z"),
            ("2026-11-20 14:30+02", "2026-11-20T12:30:00Z"),
            ("20m ago", "2026-11-22T13:40:00Z"),
            ("2 hours ago", "2026-11-22T12:00:00Z"),
            ("1h30m", "2026-11-22T12:30:00Z"),
            ("-90s", "2026-11-22T13:58:30Z"),
            ("@1795000000", "2026-11-18T11:06:40Z"),
            ("@1795000000.25", "2026-11-18T11:06:40.250Z"),
            ("Mon Nov  2 13:06:15 UTC 2026", "2026-11-02T13:06:15Z"),
            ("Mon, 02 Nov 2026 13:06:15 +0100", "2026-11-02T12:06:15Z"),
            ("Mon Nov  2 13:06:15 CET 2026", "2026-11-02T12:06:15Z"),
            ("Mon Nov  2 01:06:15 PM CET 2026", "2026-11-02T12:06:15Z"),
            ("Mon 02 Nov 2026 07:06:15 AM EST", "2026-11-02T12:06:15Z"),
            ("Mon  2 Nov 16:06:15 +04 2026", "2026-11-02T12:06:15Z"),
            ("Mon Nov  2 13:06:15 2026", "2026-11-02T12:06:15Z"),
            ("Mon 2026-11-02 12:06:15 UTC", "2026-11-02T12:06:15Z"),
            ("Nov  2 13:06:15", "2026-11-02T12:06:15Z"),
            ("[02/Nov/2026 13:06:15]", "2026-11-02T12:06:15Z"),
            ("Dec 30 14:00:00", "2025-12-30T13:00:00Z"),
            ("November 3, 2026 at 2 pm", "2026-11-03T13:00:00Z"),
            ("2 pm Nov 3", "2026-11-03T13:00:00Z"),
            ("2026-11-20 14:30:05,123", "2026-11-20T13:30:05.123Z"),
            ("2026/11/20 14:00", "2026-11-20T13:00:00Z"),
            ("an hour ago", "2026-11-22T13:00:00Z"),
            ("half an hour ago", "2026-11-22T13:30:00Z"),
            ("two hours and a minute ago", "2026-11-22T11:59:00Z"),
        ] {
            let Ok(At::Time(time)) = parse_in(typed, &now()) else {
                panic!("{typed}: {:?}", parse_in(typed, &now()));
            };
            assert_eq!(show_exact(time), meant, "{typed}");
            for typed in [typed.to_uppercase(), typed.to_lowercase()] {
                assert_eq!(parse_in(&typed, &now()).unwrap(), At::Time(time), "{typed}");
            }
        }
        assert_eq!(parse_in("Now", &now()).unwrap(), At::Latest);
        let mark = At::Mark("before-v2.1".to_owned());
        assert_eq!(parse_in("before-v2.1", &now()).unwrap(), mark);
    }

    #[test]
    fn a_text_that_names_no_single_past_moment_is_rejected() {
        for (typed, why) in [
            ("2026-11-20", "whole day"),
            ("yesterday", "whole day"),
            ("11/12/2026 10:00", "ambiguous"),
            ("11.12.2026 10:00", "ambiguous"),
            ("11-12-26 10:00", "ambiguous"),
            ("10:00 XST", "time zone"),
            ("Tue Nov 2 13:06:15 2026", "is a Monday"),
            ("Nov 2", "whole day"),
            ("Nov 23 01:00:00", "future"),
            ("Nov 31 10:00", "neither"),
            ("2 Nov 26 10:00", "neither"),
            ("2026/02/30 10:00", "neither"),
            ("one two hours ago", "neither"),
            ("10:00 +01:00 and more", "time zone"),
            ("16:00", "future"),
            ("2026-11-23 10:00", "future"),
            ("1430", "neither"),
            ("10 ago", "neither"),
            ("25:00", "neither"),
            ("2026-02-30 10:00", "neither"),
            ("midnight", "neither"),
            ("", "neither"),
            ("1000-01-01 10:00", "too long ago"),
        ] {
            let error = parse_in(typed, &now()).unwrap_err();
            assert!(error.message().contains(why), "{typed}: {error}");
        }
    }

    #[test]
    fn a_shown_time_can_be_typed_again() {
        let time = 1_700_000_000_000_000_000;
        assert_eq!(parse(&show_local(time)).unwrap(), At::Time(time));
        assert_eq!(parse(&show_exact(time + 1)).unwrap(), At::Time(time + 1));
    }
}
