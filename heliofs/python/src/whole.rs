//! Reads and writes many files concurrently, so that they share round trips, commits and objects.

use std::path::{Path, PathBuf};

use futures::{StreamExt, TryStreamExt, stream};
use heliofs_sdk::{Bytes, ErrorKind, File, Result, Volume};
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::error::os_error;
use crate::file::{PIECE_BYTES, read_bytes};
use crate::runtime::{call, wait};

/// The files in progress, which matches the client's default number of uploads.
const CONCURRENCY: usize = 64;

/// Each file in progress holds one such copy while the write buffer is full.
const WRITE_BYTES: usize = 256 << 10;

/// A path, and the bounds of a Python slice.
#[derive(FromPyObject)]
pub(crate) struct Range(PathBuf, Option<i64>, Option<i64>);

enum Fetched {
    Data(Bytes),
    /// Too long to be copied, and long enough for read-ahead.
    Long {
        file: File,
        offset: u64,
        length: usize,
    },
}

async fn fetch(volume: Volume, Range(path, start, end): Range) -> Result<Fetched> {
    let file = volume.open_file(path).await?;
    let size = file.metadata().await?.len();
    let place = |bound: i64| match u64::try_from(bound) {
        Ok(offset) => offset.min(size),
        Err(_) => size.saturating_add_signed(bound),
    };
    let offset = start.map_or(0, place);
    let length = end.map_or(size, place).saturating_sub(offset) as usize;
    if length > PIECE_BYTES {
        return Ok(Fetched::Long {
            file,
            offset,
            length,
        });
    }
    file.read_at(offset, length).await.map(Fetched::Data)
}

/// The bytes of each range, or its `OSError`.
pub(crate) fn read(
    py: Python<'_>,
    volume: &Volume,
    ranges: Vec<Range>,
) -> PyResult<Vec<Py<PyAny>>> {
    let count = ranges.len();
    let mut results = Vec::with_capacity(count);
    let mut fetches = stream::iter(ranges)
        .map(|range| tokio::spawn(fetch(volume.clone(), range)))
        .buffered(CONCURRENCY);
    while results.len() < count
        && let Some(fetched) = wait(py, fetches.next())?
    {
        let read = match fetched.map_err(std::io::Error::from)? {
            Ok(Fetched::Data(data)) => Ok(PyBytes::new(py, &data)),
            Ok(Fetched::Long {
                file,
                offset,
                length,
            }) => read_bytes(py, &file, offset, length),
            Err(error) => Err(os_error(error)),
        };
        results.push(match read {
            Ok(bytes) => bytes.into_any().unbind(),
            Err(error) if error.is_instance_of::<PyOSError>(py) => error.into_value(py).into_any(),
            Err(interrupt) => return Err(interrupt),
        });
    }
    Ok(results)
}

/// Publishes each file atomically, and stops at the first failure.
pub(crate) fn write(
    py: Python<'_>,
    volume: &Volume,
    files: &[(PathBuf, PyBackedBytes)],
    exclusive: bool,
) -> PyResult<()> {
    // In a batch, lookups overlap, and they find a missing parent before any data is sent.
    if let [(path, data)] = files
        && !exclusive
        && data.len() <= WRITE_BYTES
    {
        let replace = || volume.replace_with(path, Bytes::copy_from_slice(data));
        return call(py, with_parents(volume, path, replace));
    }
    let write = |index: usize| async move {
        let (path, data) = &files[index];
        let mut file = with_parents(volume, path, || volume.replace(path)).await?;
        for piece in data.chunks(WRITE_BYTES) {
            file.write(Bytes::copy_from_slice(piece)).await?;
        }
        if exclusive {
            file.commit_new().await
        } else {
            file.commit().await
        }
    };
    let writes = stream::iter(0..files.len()).map(write);
    call(py, writes.buffer_unordered(CONCURRENCY).try_collect())
}

/// Programs that were written for object stores do not create directories.
pub(crate) async fn with_parents<T, F>(
    volume: &Volume,
    path: &Path,
    create: impl Fn() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    match (create().await, path.parent()) {
        (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => {
            volume.create_dir_all(parent).await?;
            create().await
        }
        (created, _) => created,
    }
}
