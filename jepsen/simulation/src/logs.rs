//! The log of a schedule: errors are kept for the invariants, and `--trace` prints everything.

use std::fmt::{Debug, Write};

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::{EnvFilter, LevelFilter};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::prelude::*;

use crate::machine::elapsed;

const TRACED: &str =
    "simulate=info,meta_leader=debug,meta_client=debug,heliofs_vfs=debug,blockstore=debug";

/// The fields of all errors that mounts have logged. A process runs one schedule.
static ERRORS: Mutex<String> = Mutex::new(String::new());

struct KeepErrors;

impl<S: Subscriber> Layer<S> for KeepErrors {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target().starts_with("heliofs_vfs") {
            event.record(&mut |_: &Field, value: &dyn Debug| {
                writeln!(ERRORS.lock(), "{value:?}").expect("a string can grow");
            });
        }
    }
}

pub(crate) fn init(trace: bool) {
    let time: fn(&mut Writer<'_>) -> _ = |to| write!(to, "{:7.3}", elapsed().as_secs_f64());
    let printed = trace.then(|| {
        tracing_subscriber::fmt::layer()
            .with_timer(time)
            .with_ansi(false)
            .with_filter(EnvFilter::new(TRACED))
    });
    tracing_subscriber::registry()
        .with(KeepErrors.with_filter(LevelFilter::ERROR))
        .with(printed)
        .init();
}

/// Whether a mount has logged an error that contains `text`.
pub(crate) fn has_error(text: &str) -> bool {
    ERRORS.lock().contains(text)
}
