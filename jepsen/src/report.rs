//! A page that shows a run: how much was done each second, how long the slowest operation took, how far the mirror was behind,
//! and when something was broken.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::{History, Kind};
use crate::verdict::Verdict;

/// Something was broken for a while.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// Since the run began.
    pub from_ms: u64,
    /// When it was whole again.
    pub to_ms: u64,
    /// What, for people.
    pub what: String,
}

/// How far the mirror was behind: milliseconds, by second of the run.
pub type Lag = BTreeMap<u64, u64>;

/// What happened in one second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Second {
    /// Operations that were answered.
    pub answered: u64,
    /// The longest of them.
    pub slowest_ms: u64,
}

/// How a workload went.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Course {
    /// Its name.
    pub name: String,
    /// What its checker says.
    pub verdict: Verdict,
    /// By second, of when each operation ended.
    pub seconds: BTreeMap<u64, Second>,
    /// Operations answered, failed, and without an answer.
    pub ended: [u64; 3],
}

impl Course {
    /// Of a history.
    pub fn of<O>(name: &str, history: &History<O>, verdict: Verdict) -> Self {
        let mut course = Self {
            name: name.to_owned(),
            verdict,
            seconds: BTreeMap::new(),
            ended: [0; 3],
        };
        let mut begun = BTreeMap::new();
        for event in &history.events {
            let Some(began) = (match event.kind {
                Kind::Invoke => {
                    begun.insert(&event.process, event.at_ms);
                    None
                }
                _ => begun.remove(&event.process),
            }) else {
                continue;
            };
            course.ended[match event.kind {
                Kind::Ok => 0,
                Kind::Fail => 1,
                _ => 2,
            }] += 1;
            let second = course.seconds.entry(event.at_ms / 1000).or_default();
            second.answered += u64::from(event.kind == Kind::Ok);
            second.slowest_ms = second.slowest_ms.max(event.at_ms - began);
        }
        // What never ended.
        course.ended[2] += begun.len() as u64;
        course
    }
}

const WIDTH: u64 = 1000;
const HEIGHT: u64 = 120;

/// The page, in HTML without anything from elsewhere.
pub fn page(title: &str, courses: &[Course], faults: &[Fault], lag: &Lag) -> String {
    let seconds = courses
        .iter()
        .filter_map(|course| course.seconds.keys().last())
        .max();
    let span = seconds.map_or(1, |last| last + 1).max(
        faults
            .iter()
            .map(|fault| fault.to_ms / 1000 + 1)
            .max()
            .unwrap_or(1),
    );
    let mut shades = String::new();
    for fault in faults {
        let (from, to) = (
            fault.from_ms * WIDTH / (span * 1000),
            fault.to_ms * WIDTH / (span * 1000),
        );
        let width = (to - from).max(1);
        let what = escaped(&fault.what);
        shades += &format!(
            "<rect x={from} width={width} height={HEIGHT} class=fault><title>{what}</title></rect>"
        );
    }
    let chart = |label: &str, values: &dyn Fn(u64) -> Option<u64>| {
        let values = (0..span).filter_map(|second| Some((second, values(second)?)));
        let highest = values.clone().map(|(_, value)| value).max().unwrap_or(0);
        let points: String = values
            .map(|(second, value)| {
                let (x, y) = (second * WIDTH / span, value * HEIGHT / highest.max(1));
                format!("{x},{} ", HEIGHT - y)
            })
            .collect();
        format!(
            "<p>{label}, at most {highest}<br><svg viewBox='0 0 {WIDTH} {HEIGHT}'>{shades}<polyline points='{points}'/></svg>"
        )
    };
    let mut rows = format!("<p>Each chart spans {span} s; faults are shaded.");
    for course in courses {
        let [answered, failed, unknown] = course.ended;
        let verdict = match &course.verdict {
            Verdict::Valid => "<b class=valid>valid</b>".to_owned(),
            Verdict::Unknown(why) => format!("<b>unknown</b>: {}", escaped(why)),
            Verdict::Invalid(cases) => {
                let cases: String = cases
                    .iter()
                    .map(|case| format!("<li>{}", escaped(case)))
                    .collect();
                format!("<b class=invalid>invalid</b><ul>{cases}</ul>")
            }
        };
        rows += &format!("<h2>{}</h2><p>{verdict}", escaped(&course.name));
        if !course.seconds.is_empty() {
            let at = |second| course.seconds.get(&second).copied().unwrap_or_default();
            rows +=
                &format!("<p>{answered} answered, {failed} failed, {unknown} without an answer");
            rows += &chart("answers a second", &|second| Some(at(second).answered));
            rows += &chart("slowest operation, ms", &|second| {
                Some(at(second).slowest_ms)
            });
        }
    }
    if !lag.is_empty() {
        rows += "<h2>mirror</h2>";
        rows += &chart("lag, ms", &|second| lag.get(&second).copied());
    }
    let broken: String = faults
        .iter()
        .map(|fault| {
            format!(
                "<li>{:.1}–{:.1} s: {}",
                fault.from_ms as f64 / 1e3,
                fault.to_ms as f64 / 1e3,
                escaped(&fault.what)
            )
        })
        .collect();
    format!(
        "<!doctype html><meta charset=utf-8><title>{title}</title><style>body{{font:15px sans-serif;max-width:70em;margin:2em auto}}\
         svg{{width:100%;background:#f4f4f4}}polyline{{fill:none;stroke:#235;stroke-width:1.5}}.fault{{fill:#e8a33d;opacity:.35}}\
         .valid{{color:#175}}.invalid{{color:#b22}}</style><h1>{title}</h1>{rows}<h2>What was broken</h2><ul>{broken}</ul>",
        title = escaped(title)
    )
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Event, Op};

    #[test]
    fn a_page_tells_what_happened_and_when() {
        let event = |at_ms, kind| Event {
            at_ms,
            process: "a".to_owned(),
            kind,
            op: Op::Read {
                file: 1,
                version: None,
            },
            why: None,
        };
        let events = vec![
            event(100, Kind::Invoke),
            event(2300, Kind::Ok),
            event(2400, Kind::Invoke),
            event(2500, Kind::Fail),
        ];
        let verdict = Verdict::Invalid(vec!["1 < 2".to_owned()]);
        let course = Course::of("reads", &History { events }, verdict);
        assert_eq!(course.ended, [1, 1, 0]);
        assert_eq!(
            course.seconds[&2],
            Second {
                answered: 1,
                slowest_ms: 2200
            }
        );
        let fault = Fault {
            from_ms: 500,
            to_ms: 2000,
            what: "node 2 is frozen".to_owned(),
        };
        let page = page("a run", &[course], &[fault], &Lag::from([(1, 750)]));
        for part in [
            "1 &lt; 2",
            "node 2 is frozen",
            "at most 2200",
            "lag, ms, at most 750",
            "1 answered, 1 failed, 0 without an answer",
        ] {
            assert!(page.contains(part), "no `{part}` in {page}");
        }
    }
}
