//! SIGTERM, SIGINT and, at a terminal, SIGHUP end a service in order.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::service::background;
use crate::show::failure::{Outcome, While};

/// These signals, caught from the moment of its making.
pub(crate) struct Stop {
    terminate: Signal,
    interrupt: Signal,
    /// `None`: it means nothing.
    hangup: Option<Signal>,
}

/// Whether SIGHUP was ignored when this process began, as nohup(1) has it. Source: proc_pid_status(5).
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    ignored.is_some_and(|mask| mask & 1 != 0)
}

impl Stop {
    /// From here on the signals no longer kill the process.
    pub(crate) fn catch() -> Outcome<Self> {
        // In the background nobody hangs up: scripts that rotate logs send it.
        let ignored = background::is_child() || ignores_hangups();
        // A launcher may have set SIGCHLD to be ignored, and nobody could then wait for a child.
        drop(signal(SignalKind::child()).while_("catch SIGCHLD")?);
        let hangup = signal(SignalKind::hangup()).while_("catch SIGHUP")?;
        Ok(Self {
            hangup: (!ignored).then_some(hangup),
            terminate: signal(SignalKind::terminate()).while_("catch SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).while_("catch SIGINT")?,
        })
    }

    /// For a mount's worker, whose keeper decides what SIGHUP means.
    pub(crate) fn catch_without_hangup() -> Outcome<Self> {
        Ok(Self {
            hangup: None,
            ..Self::catch()?
        })
    }

    /// Waits for one of them; its name.
    pub(crate) async fn wait(&mut self) -> &'static str {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = hangup => "SIGHUP",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
