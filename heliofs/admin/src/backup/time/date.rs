//! Finds the date in a text. All texts are in lower case, and errors complete a sentence about them.

use chrono::{Datelike, Days, Month, NaiveDate, Weekday};

use super::NO_TIME;

/// The date, if the text has one, and the rest of the text.
pub(super) fn split(text: &str, today: NaiveDate) -> Result<(Option<NaiveDate>, String), String> {
    let mut words: Vec<_> = text.split(' ').map(|it| it.trim_end_matches(',')).collect();
    let weekday = take(&mut words, |it| it.parse::<Weekday>().ok());
    let (date, rest) = match numeric(&words.join(" ")) {
        Some((date, rest)) => (date, rest.to_owned()),
        None => {
            // Python's HTTP server and Django write `30/Dec/2026`.
            let mut words = words.iter().flat_map(|it| it.split('/')).collect();
            let Some(month) = take(&mut words, |it| it.parse::<Month>().ok()) else {
                return Ok((None, text.to_owned()));
            };
            (
                in_month(month, &mut words, today).ok_or(NO_TIME)?,
                words.join(" "),
            )
        }
    };
    if weekday.is_some_and(|it| it != date.weekday()) {
        return Err(format!(
            "has the wrong weekday: {}",
            date.format("%F is a %A")
        ));
    }
    Ok((Some(date), rest))
}

fn numeric(text: &str) -> Option<(NaiveDate, &str)> {
    // A year of two digits could be a day.
    number(text.get(..4)?)?;
    let mut formats = ["%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d"].into_iter();
    let (date, rest) = formats.find_map(|it| NaiveDate::parse_and_remainder(text, it).ok())?;
    Some((date, rest.strip_prefix(['t', ' ']).unwrap_or(rest)))
}

/// Takes the day and the year from `words`. Syslog omits the year, which is then the latest one.
fn in_month(month: Month, words: &mut Vec<&str>, today: NaiveDate) -> Option<NaiveDate> {
    // The number in `2 pm` is an hour.
    let is_hour = |at: usize| matches!(words.get(at + 1), Some(&("am" | "pm")));
    let is_day =
        |at: &usize| words[*at].len() <= 2 && number(words[*at]).is_some() && !is_hour(*at);
    let at = (0..words.len()).find(is_day)?;
    let day = number(words.remove(at))?;
    let in_year = |year| NaiveDate::from_ymd_opt(year, month.number_from_month(), day.into());
    if let Some(year) = take(words, |it| number(it).filter(|_| it.len() == 4)) {
        return in_year(year.into());
    }
    // A log from a zone further east may have tomorrow's date, which does not mean last year.
    let tomorrow = today + Days::new(1);
    let years = [tomorrow.year(), tomorrow.year() - 1];
    years
        .into_iter()
        .filter_map(in_year)
        .find(|it| *it <= tomorrow)
}

/// A number without a sign, which would make it a zone.
fn number(word: &str) -> Option<u16> {
    word.parse().ok().filter(|_| !word.starts_with('+'))
}

/// Removes the first word that `read` accepts.
fn take<T>(words: &mut Vec<&str>, read: impl Fn(&str) -> Option<T>) -> Option<T> {
    let (at, value) = words
        .iter()
        .enumerate()
        .find_map(|(at, it)| Some((at, read(it)?)))?;
    words.remove(at);
    Some(value)
}
