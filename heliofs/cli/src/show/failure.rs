//! Prints an error with its hint, and turns it into an exit status.

use crate::show::output;
use std::process::ExitCode;

pub(crate) use heliofs_sdk::internal::While;
pub(crate) use heliofs_sdk::{Error as Failure, Result as Outcome};

/// How a command ends with a [`Failure`].
pub(crate) trait Report {
    /// Prints it and returns the exit status.
    fn report(&self, json: bool) -> ExitCode;

    /// 1, 2 or 4.
    fn exit_code(&self) -> ExitCode;
}

impl Report for Failure {
    fn report(&self, json: bool) -> ExitCode {
        if json {
            output::note(self.to_json());
        } else {
            output::note(format_args!("error: {self}"));
            if let Some(hint) = self.hint_text() {
                output::note(format_args!("hint: {hint}"));
            }
        }
        self.exit_code()
    }

    fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code())
    }
}
