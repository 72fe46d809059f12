//! Tables for people, JSON for programs.
//!
//! All text that the commands print passes through here, and is escaped: any user of a volume can
//! put a terminal's control sequences into a file name.

use std::fmt::Display;
use std::io::{self, BufWriter, Write};

use comfy_table::presets;
use heliofs_proto::printable::{Lines, Name};
use serde::Serialize;

use crate::show::failure::{Outcome, While};

/// Each cell is one line.
pub(crate) struct Table(comfy_table::Table);

impl Table {
    pub(crate) fn add_row(&mut self, cells: impl IntoIterator<Item: AsRef<str>>) {
        let cells: Vec<String> = cells.into_iter().map(name).collect();
        self.0.add_row(cells);
    }
}

/// A file name or a path, which cannot begin another line.
pub(crate) fn name(text: impl AsRef<str>) -> String {
    Name(text.as_ref().as_bytes()).to_string()
}

/// A table without frames: reads well, and pipes into other tools.
pub(crate) fn table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = comfy_table::Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header.map(|name| name.to_uppercase()));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    Table(table)
}

/// One line to standard output. A reader that went away (`| head`) ends the command quietly.
pub(crate) fn line(text: impl Display) -> Outcome {
    let (mut out, text) = (io::stdout().lock(), text.to_string());
    written(writeln!(out, "{}", Lines(&text)).and_then(|()| out.flush()))
}

/// A service's line to standard output. A full disk or a closed pipe there does not end it.
pub(crate) fn ready(text: impl Display) {
    let (mut out, text) = (io::stdout().lock(), text.to_string());
    if let Err(error) = writeln!(out, "{}", Lines(&text)).and_then(|()| out.flush()) {
        tracing::warn!(%error, "cannot write to standard output");
    }
}

/// One line to standard error.
pub(crate) fn note(text: impl Display) {
    prompt(format_args!("{text}\n"));
}

/// Text to standard error, without a line feed after it.
pub(crate) fn prompt(text: impl Display) {
    // Nothing is left to report a failure to.
    write!(io::stderr(), "{}", Lines(&text.to_string())).ok();
}

/// Empties the terminal at standard output.
pub(crate) fn clear_screen() -> Outcome {
    written(io::stdout().write_all(b"\x1b[H\x1b[2J"))
}

fn written(result: io::Result<()>) -> Outcome {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => other.while_("write to standard output"),
    }
}

/// A table, its trailing blanks trimmed.
pub(crate) fn print_table(table: &Table) -> Outcome {
    line(table.0.trim_fmt())
}

/// Pretty for people who look at it; any parser takes it.
pub(crate) fn print_json(value: &serde_json::Value) -> Outcome {
    stream_json(value)
}

/// Prints JSON without a copy in memory, which for a long list is many times its size.
pub(crate) fn stream_json(value: &impl Serialize) -> Outcome {
    let mut out = EscapedJson(BufWriter::new(io::stdout().lock()));
    written(serde_json::to_writer_pretty(&mut out, value).map_err(io::Error::from))?;
    written(writeln!(out).and_then(|()| out.flush()))
}

/// `serde_json` escapes only the control characters of ASCII. It writes whole characters at a time.
struct EscapedJson<W>(W);

impl<W: Write> Write for EscapedJson<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = str::from_utf8(bytes).map_err(io::Error::other)?;
        write!(self.0, "{}", Lines(text)).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
