//! How a long operation reports its progress.

/// What a stage of an operation counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Files, objects or records.
    Items,
    /// Bytes.
    Bytes,
}

/// Receives the progress of a long operation, such as a progress bar does.
pub trait Progress: Send + Sync {
    /// A stage begins. It ends when the returned value is dropped.
    fn stage(&self, name: &str, total: u64, unit: Unit) -> Box<dyn Stage>;

    /// Something happened that a person should know before the operation ends.
    fn note(&self, text: &str);
}

/// One stage of an operation.
pub trait Stage: Send + Sync {
    /// `amount` more units are done.
    fn advance(&self, amount: u64);

    /// The stage has `amount` more units than was known.
    fn extend(&self, amount: u64);

    /// The stage is waiting for what `text` says. This matters only to somebody who watches it.
    fn waiting(&self, text: &str) {
        tracing::debug!("{text}");
    }
}

/// Ignores progress, and logs notes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Silent;

impl Progress for Silent {
    fn stage(&self, _name: &str, _total: u64, _unit: Unit) -> Box<dyn Stage> {
        Box::new(Self)
    }

    fn note(&self, text: &str) {
        tracing::info!("{text}");
    }
}

impl Stage for Silent {
    fn advance(&self, _amount: u64) {}

    fn extend(&self, _amount: u64) {}
}
