//! Bars for long work: on a terminal, on standard error, so that output can be piped.

use std::io::IsTerminal;

use heliofs_admin::progress::{Progress, Stage, Unit};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::show::output;

/// A bar over `length` of something; invisible unless somebody looks. `bytes`: shown as sizes.
pub(crate) fn bar(what: &str, length: u64, bytes: bool, json: bool) -> ProgressBar {
    let seen = std::io::stderr().is_terminal() && !json;
    let target = match seen {
        true => ProgressDrawTarget::stderr(),
        false => ProgressDrawTarget::hidden(),
    };
    let bar = ProgressBar::with_draw_target(Some(length), target);
    let counts = match bytes {
        true => "{bytes}/{total_bytes} {bytes_per_sec}",
        false => "{pos}/{len} {per_sec}",
    };
    let template = format!("{{msg}} {{wide_bar}} {counts}, {{eta}} left");
    if let Ok(style) = ProgressStyle::with_template(&template) {
        bar.set_style(style);
    }
    bar.set_message(output::name(what));
    bar
}

/// Shows the progress of an administrative operation on standard error.
pub(crate) struct Bars {
    /// Programs that read JSON get no bars.
    pub(crate) json: bool,
}

impl Progress for Bars {
    fn stage(&self, name: &str, total: u64, unit: Unit) -> Box<dyn Stage> {
        Box::new(Bar(bar(name, total, unit == Unit::Bytes, self.json)))
    }

    fn note(&self, text: &str) {
        output::note(text);
    }
}

struct Bar(ProgressBar);

impl Stage for Bar {
    fn advance(&self, amount: u64) {
        self.0.inc(amount);
    }

    fn extend(&self, amount: u64) {
        self.0.inc_length(amount);
    }

    fn waiting(&self, text: &str) {
        self.0.println(output::name(text));
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
