//! What the pages say. All values reach the templates as text, which they escape.
//!
//! This file has the frame and the parts that all pages are made of.

mod charts;
pub(crate) mod clients;
mod diagram;
mod dry_run;
pub(crate) mod login;
pub(crate) mod mirrors;
pub(crate) mod overview;
pub(crate) mod volumes;

use std::time::SystemTime;

use askama::Template;
use heliofs_proto::v1::{CallerToken, TokenKind};

use self::charts::Charts;
use crate::assess::{Command, Deployment, Level, Region};
use crate::collect::cache::Cached;
use crate::model::share;
use crate::text;

const TABS: [(&str, &str); 4] = [
    ("Overview", "/"),
    ("Mirrors", "/mirrors"),
    ("Volumes", "/volumes"),
    ("Clients", "/clients"),
];

/// The navigation, and what every page must say about its data.
struct Frame {
    title: String,
    /// The label, the link, and whether it is the current one.
    tabs: Vec<(&'static str, &'static str, bool)>,
    /// The clusters whose data is old or missing.
    caveats: Vec<Caveat>,
    /// Which token shows which cluster.
    tokens: String,
    rendered: String,
}

struct Caveat {
    level: Level,
    text: String,
    offers_sign_in: bool,
}

impl Frame {
    fn new(all: &Deployment, tab: &str, title: impl Into<String>) -> Self {
        let stale = all.regions.iter().filter(|it| !it.seen.is_live());
        let stale = stale.map(|it| Caveat {
            level: Level::Warning,
            text: format!("{} {}. {}", it.name, it.outage(), it.data_age()),
            offers_sign_in: false,
        });
        let hidden = all.hidden.iter().map(|it| Caveat {
            level: Level::Unknown,
            text: format!("{} is not shown. {}", it.name, it.why),
            offers_sign_in: true,
        });
        let tokens = all.regions.iter().filter_map(|region| {
            let token = describe(region.seen.caller.as_ref()?);
            Some(format!("{} with {token}", region.name))
        });
        Self {
            title: title.into(),
            tabs: TABS.map(|(label, href)| (label, href, label == tab)).into(),
            caveats: stale.chain(hidden).collect(),
            tokens: tokens.collect::<Vec<_>>().join(", "),
            rendered: text::utc(SystemTime::now()),
        }
    }
}

fn describe(token: &CallerToken) -> String {
    let scope = match token.kind() {
        TokenKind::Admin => "admin".to_owned(),
        TokenKind::Metrics => "metrics".to_owned(),
        TokenKind::Proxy => "proxy".to_owned(),
        TokenKind::Replication => "replication".to_owned(),
        TokenKind::Volume if token.directory => format!("one directory of {}", token.volume),
        TokenKind::Volume => format!("volume {}", token.volume),
    };
    match token.name.as_str() {
        "" => "the cluster token".to_owned(),
        name => format!("the token {name} ({scope})"),
    }
}

/// A value, in a table or a list of facts.
#[derive(Clone, Default)]
struct Cell {
    text: String,
    /// Smaller lines below it.
    notes: Vec<String>,
    href: Option<String>,
    /// It is shown as a badge of this level.
    level: Option<Level>,
    /// `code`, `muted` or nothing.
    style: &'static str,
    /// A bar: its length in percent, and its class.
    bar: Option<(String, &'static str)>,
}

impl Cell {
    fn new(text: impl ToString) -> Self {
        Self {
            text: text.to_string(),
            ..Self::default()
        }
    }

    fn code(text: impl ToString) -> Self {
        Self {
            style: "code",
            ..Self::new(text)
        }
    }

    /// For what is absent or unknown.
    fn muted(text: impl ToString) -> Self {
        Self {
            style: "muted",
            ..Self::new(text)
        }
    }

    fn badge(level: Level, text: impl ToString) -> Self {
        Self {
            level: Some(level),
            ..Self::new(text)
        }
    }

    /// A region's name, with the age of its data unless that is current.
    fn region(region: &Region) -> Self {
        Self::new(&region.name).notes(region.staleness())
    }

    /// An amount, with a bar if it has a limit.
    fn limited(used: u64, limit: u64, show: fn(u64) -> String) -> Self {
        match share(used, limit) {
            None => Self::new(show(used)),
            Some(share) => Self::new(format!("{} of {}", show(used), show(limit)))
                .bar(share, crate::assess::problems::fullness(share)),
        }
    }

    fn link(self, href: impl Into<Option<String>>) -> Self {
        Self {
            href: href.into(),
            ..self
        }
    }

    fn note(self, note: impl Into<String>) -> Self {
        self.notes([note.into()])
    }

    fn notes(mut self, notes: impl IntoIterator<Item = String>) -> Self {
        let notes = notes.into_iter().filter(|it| !it.is_empty());
        self.notes.extend(notes);
        self
    }

    fn bar(self, share: f64, level: Level) -> Self {
        let percent = format!("{:.1}", (share * 100.0).clamp(0.0, 100.0));
        Self {
            bar: Some((percent, level.name())),
            ..self
        }
    }
}

struct Column {
    label: &'static str,
    /// `number` aligns it to the right.
    class: &'static str,
}

struct Row {
    /// Its cluster does not respond.
    stale: bool,
    cells: Vec<(Column, Cell)>,
}

struct Table {
    columns: &'static [&'static str],
    rows: Vec<Row>,
}

impl Table {
    /// A label that begins with `#` is that of a column of numbers.
    fn new(columns: &'static [&'static str]) -> Self {
        Self {
            columns,
            rows: Vec::new(),
        }
    }

    fn header(&self) -> Vec<Column> {
        let each = self.columns.iter().map(|it| match it.strip_prefix('#') {
            Some(label) => Column {
                label,
                class: "number",
            },
            None => Column {
                label: it,
                class: "",
            },
        });
        each.collect()
    }

    fn add(&mut self, region: &Region, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(Row {
            stale: !region.seen.is_live(),
            cells: self.header().into_iter().zip(cells).collect(),
        });
    }
}

/// A panel. Its parts are shown in the order of the fields.
#[derive(Default)]
struct Section {
    title: String,
    /// Beside the title, such as the age of the data.
    aside: String,
    /// It shares its row with another one on a wide screen.
    half: bool,
    verdict: Option<Cell>,
    breadcrumbs: Vec<Cell>,
    facts: Vec<(&'static str, Cell)>,
    table: Option<Table>,
    paragraphs: Vec<String>,
    links: Vec<Cell>,
    commands: Vec<Command>,
}

impl Section {
    fn new(title: impl Into<String>) -> Self {
        Self {
            title: title.into(),
            ..Self::default()
        }
    }

    fn half(title: impl Into<String>) -> Self {
        Self {
            half: true,
            ..Self::new(title)
        }
    }

    fn fact(&mut self, label: &'static str, value: Cell) {
        self.facts.push((label, value));
    }

    fn say(&mut self, paragraph: impl Into<String>) {
        self.paragraphs.push(paragraph.into());
    }

    /// Shows `table`, or says `otherwise` if it is empty.
    fn show(&mut self, table: Table, otherwise: &str) {
        match table.rows.is_empty() {
            true => self.say(otherwise),
            false => self.table = Some(table),
        }
    }

    /// Says how old a cached result is, or why there is none, and returns it.
    fn unpack<'a, V>(&mut self, cached: &'a Cached<V>, region: &Region) -> Option<&'a V> {
        if let Some(error) = &cached.error {
            let why = text::sentence(error.message());
            self.say(format!("The last attempt failed. {why}"));
        }
        let Some((at, value)) = &cached.value else {
            match (&cached.error, region.seen.is_live()) {
                (Some(_), _) => {}
                (None, true) => self.say("Loading…"),
                (None, false) => self.say(format!("{} does not respond.", region.name)),
            }
            return None;
        };
        self.aside = format!("Checked {}", text::ago(*at));
        Some(value)
    }
}

/// Any page other than the overview.
#[derive(Template)]
#[template(path = "page.html")]
pub(crate) struct Page {
    frame: Frame,
    lead: String,
    /// The text in the search field, if the page has one.
    search: Option<String>,
    sections: Vec<Section>,
    charts: Option<Charts>,
}

impl Page {
    fn new(frame: Frame, lead: impl Into<String>, sections: Vec<Section>) -> Self {
        Self {
            frame,
            lead: lead.into(),
            search: None,
            sections,
            charts: None,
        }
    }
}

/// Why a signed-in viewer does not get a page.
pub(crate) enum Denial {
    /// It does not exist or is outside the token's scope. The two look alike.
    NotFound,
    /// The tab, and the tokens that it needs.
    OutOfScope(&'static str, &'static str),
}

impl Denial {
    pub(crate) fn page(&self, all: &Deployment) -> Page {
        let (frame, lead) = match self {
            Self::NotFound => (
                Frame::new(all, "", "Not found"),
                "This does not exist any more, or your token does not show it.".to_owned(),
            ),
            Self::OutOfScope(tab, tokens) => (
                Frame::new(all, tab, *tab),
                format!("Your token does not permit this page. It needs {tokens}."),
            ),
        };
        Page::new(frame, lead, Vec::new())
    }
}
