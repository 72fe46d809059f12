//! Turns the library's errors into subclasses of `OSError`.

use heliofs_sdk::{Error, ErrorKind};
use pyo3::PyErr;
use pyo3::exceptions::PyOSError;

/// Python chooses the subclass by the errno.
pub(crate) fn os_error(error: Error) -> PyErr {
    let errno = error.errno().unwrap_or(match error.kind() {
        ErrorKind::NotFound => libc::ENOENT,
        ErrorKind::AlreadyExists => libc::EEXIST,
        ErrorKind::PermissionDenied => libc::EACCES,
        ErrorKind::ReadOnly => libc::EROFS,
        ErrorKind::InvalidInput | ErrorKind::Usage => libc::EINVAL,
        ErrorKind::StorageFull => libc::ENOSPC,
        ErrorKind::Unavailable => libc::ETIMEDOUT,
        ErrorKind::Closed => libc::EBADF,
        _ => libc::EIO,
    });
    let mut message = error.message().to_owned();
    if error.kind() == ErrorKind::UnknownOutcome {
        message.push_str("; it may still have taken effect");
    }
    if let Some(hint) = error.hint_text() {
        message = format!("{message}; {hint}");
    }
    PyOSError::new_err((errno, message))
}
