//! Counts and durations as messages show them.

use std::fmt::Display;
use std::time::Duration;

/// A number with the words that agree with it: `1 entry is`, `2 entries are`.
pub fn plural(number: impl Display, one: &str, many: &str) -> String {
    let number = number.to_string();
    let words = if number == "1" { one } else { many };
    format!("{number} {words}")
}

/// A measured duration, rounded to at most two units.
pub fn span(time: Duration) -> String {
    match time.as_secs() {
        0 if time.is_zero() => "0 ms".to_owned(),
        0 if time < Duration::from_millis(1) => format!("{} µs", time.as_micros()),
        0 if time < Duration::from_millis(10) => format!("{:.1} ms", time.as_secs_f64() * 1e3),
        0 => format!("{} ms", time.as_millis()),
        1..10 => format!("{:.1} s", time.as_secs_f64()),
        seconds @ 10..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// The exact value of a setting, in the largest unit that divides it.
pub fn period(seconds: u64) -> String {
    match seconds {
        1.. if seconds.is_multiple_of(86_400) => plural(seconds / 86_400, "day", "days"),
        1.. if seconds.is_multiple_of(3600) => format!("{} h", seconds / 3600),
        1.. if seconds.is_multiple_of(60) => format!("{} min", seconds / 60),
        _ => format!("{seconds} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_durations_read_as_people_write_them() {
        let entries = [0, 1, 11].map(|number| plural(number, "entry", "entries"));
        assert_eq!(entries, ["0 entries", "1 entry", "11 entries"]);
        assert_eq!(span(Duration::from_nanos(8_653_184_806)), "8.7 s");
        let periods = [0, 90, 600, 86_400, 90_000, 172_800].map(period);
        assert_eq!(
            periods,
            ["0 s", "90 s", "10 min", "1 day", "25 h", "2 days"]
        );
    }
}
