//! Continuous backups: their settings, their state, and what can be restored from them.
//!
//! The leader of a volume's cluster writes the backup. The operations that read one take an
//! [`Origin`], and need no cluster if it names the bucket.

pub mod history;
pub mod list;
pub mod marks;
pub(crate) mod origin;
pub mod past;
pub mod recover;
pub mod restore;
pub(crate) mod sets;
pub mod settings;
mod state;
pub mod time;
pub mod verify;
mod workspace;

pub use heliofs_backup::replay::At;
use heliofs_sdk::{Error, ErrorKind};

pub use self::origin::{Origin, ReadOptions};
pub use self::state::{
    BackupInfo, Mark, State, Verification, Window, further_stores, status, status_of,
};

/// Adds the kind and the advice to an error of the backup library.
fn failure(error: heliofs_backup::Error) -> Error {
    use heliofs_backup::Error as Is;
    match error {
        Is::Store(error) => error.into(),
        Is::Absent(_) => Error::new(error).with_kind(ErrorKind::NotFound).hint(
            "check the bucket and the volume's name; `heliofs backup status` shows where a backup is",
        ),
        Is::Damaged {
            latest: Some(latest),
            ..
        } => Error::damaged(error).hint(format!(
            "to use that moment, pass --at {}",
            heliofs_backup::show_time(latest.time)
        )),
        Is::Damaged { .. } => Error::damaged(error),
        Is::NotCovered(_) => Error::new(error)
            .with_kind(ErrorKind::NotFound)
            .hint("`heliofs backup list` shows what can be restored"),
        _ => Error::new(error),
    }
}

/// Compiles only while a program can run every operation with `tokio::spawn`.
#[cfg(test)]
#[expect(dead_code, reason = "the compiler is the check")]
fn operations_are_send(target: &crate::Target, origin: &Origin, from: &recover::RecoverOptions) {
    fn send(_: impl Future + Send) {}
    let (silent, path) = (&crate::progress::Silent, std::path::Path::new(""));
    let options = &ReadOptions::default();
    send(history::history(origin, path, options, silent));
    send(list::list(origin, options, silent));
    send(marks::mark(target, None, silent));
    send(past::Past::open(origin, &At::Latest, options, silent));
    send(recover::recover(&target.cluster, from, silent));
    send(restore::restore(
        target,
        path,
        None,
        &At::Latest,
        options,
        silent,
    ));
    send(settings::create(target, &Default::default()));
    send(settings::remove(target));
    send(verify::verify(origin, options, silent));
}
