//! Reads a moment as people type it. A text that could mean two moments is an error.

use chrono::{DateTime, Days, FixedOffset, Local, NaiveDate, NaiveTime, SecondsFormat};
use chrono::{MappedLocalTime, TimeDelta, TimeZone};
pub use heliofs_backup::show_time as show_exact;
use heliofs_sdk::internal::units::parse_duration;
use heliofs_sdk::{Error, Result};

use super::At;

const EXAMPLES: &str = "write a time such as `14:30`, `yesterday 14:30`, `2026-11-22 14:30:05`, \
    `2026-11-22T13:30:05Z` or `20m ago`, or the name of a mark";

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
    let words: Vec<_> = text.split_whitespace().collect();
    let lower = words.join(" ").to_ascii_lowercase();
    if matches!(lower.as_str(), "now" | "latest") {
        return Ok(At::Latest);
    }
    let wrong = |why: &str| Error::usage(format!("`{text:.80}` {why}")).hint(EXAMPLES);
    let time = match complete(&words.join(" "), now) {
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

/// The forms that need no zone: a duration, Unix time, and what `date` prints in UTC or with `-R`.
fn complete<Tz: TimeZone>(text: &str, now: &DateTime<Tz>) -> Option<DateTime<FixedOffset>> {
    if let Some(seconds) = text.strip_prefix('@') {
        return DateTime::parse_from_str(&format!("{seconds} +0000"), "%s%.f %z").ok();
    }
    let ago = text.strip_suffix("ago").or(text.strip_prefix('-'));
    let ago = ago.unwrap_or(text).trim();
    // A bare number could be seconds, an hour of the day or a year.
    if let (Ok(ago), false) = (
        parse_duration(ago),
        ago.bytes().all(|it| it.is_ascii_digit()),
    ) {
        return (now.fixed_offset()).checked_sub_signed(TimeDelta::from_std(ago).ok()?);
    }
    let numeric = text.replace(" UTC", " +0000").replace(" GMT", " +0000");
    let formats = ["%a %b %e %T %z %Y", "%a, %e %b %Y %T %z"].into_iter();
    { formats }.find_map(|format| DateTime::parse_from_str(&numeric, format).ok())
}

/// `[DAY] TIME [ZONE]` in lower case. The error completes a sentence about the text.
fn on_the_clock<Tz: TimeZone>(
    text: &str,
    now: &DateTime<Tz>,
) -> Result<DateTime<FixedOffset>, String> {
    let (date, days_ago, rest) = match NaiveDate::parse_and_remainder(text, "%Y-%m-%d") {
        // A year of two digits could be a day.
        Ok((date, rest)) if text.find('-') == Some(4) => {
            (Some(date), 0, rest.trim_start_matches(['t', ' ']))
        }
        _ => match (text.strip_prefix("today"), text.strip_prefix("yesterday")) {
            (_, Some(rest)) => (None, 1, rest),
            (rest, _) => (None, 0, rest.unwrap_or(text)),
        },
    };
    let rest = rest.trim_start().trim_start_matches("at ");
    if rest.is_empty() && !text.is_empty() {
        return Err("is a whole day, so it needs a time of day".to_owned());
    }
    let Some((time, zone)) = time_of_day(rest) else {
        let first = text.split(' ').next().unwrap_or_default();
        let is_date = first.matches(['/', '.', '-']).count() == 2;
        return Err(match is_date && first.find('-') != Some(4) {
            true => "is ambiguous, because its date is not written as YEAR-MONTH-DAY".to_owned(),
            false => "is neither a time nor the name of a mark".to_owned(),
        });
    };
    let offset = match zone.trim() {
        "" => return resolve(now, date, days_ago, time),
        "z" | "utc" | "gmt" => "+00:00".parse(),
        zone if zone.len() == 3 => format!("{zone}:00").parse(),
        zone if zone.len() <= 6 => zone.parse(),
        _ => "".parse(),
    };
    let offset: FixedOffset = offset.map_err(|_| {
        "has an ambiguous or unknown time zone: use `UTC`, or an offset such as `+01:00`".to_owned()
    })?;
    resolve(&now.with_timezone(&offset), date, days_ago, time)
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
) -> Result<DateTime<FixedOffset>, String> {
    let date = date.unwrap_or(now.date_naive() - Days::new(days_ago));
    match now.timezone().from_local_datetime(&date.and_time(time)) {
        MappedLocalTime::Single(time) => Ok(time.fixed_offset()),
        MappedLocalTime::Ambiguous(one, other) => Err(format!(
            "is ambiguous, because the clocks were set back: add `{}` or `{}`",
            one.fixed_offset().offset(),
            other.fixed_offset().offset()
        )),
        MappedLocalTime::None => Err("does not exist, because the clocks were set forward".into()),
    }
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
        ] {
            let Ok(At::Time(time)) = parse_in(typed, &now()) else {
                panic!("{typed}: {:?}", parse_in(typed, &now()));
            };
            assert_eq!(show_exact(time), meant, "{typed}");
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
            ("10:00 IST", "time zone"),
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
