//! Open files. Python keeps their positions, and closes them by dropping them.

use heliofs_sdk::{File, Replacement};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PySlice};

use crate::error::os_error;
use crate::exit;
use crate::fork::Owned;
use crate::runtime::{GRACE, call, note_interruption, wait};

/// The most that is held outside both the caller's memory and the client's buffers.
pub(crate) const PIECE_BYTES: usize = 4 << 20;

/// A file that is open for reading.
#[pyclass(frozen, module = "heliofs._native")]
pub(crate) struct Source {
    pub(crate) file: Owned<File>,
    #[pyo3(get)]
    pub(crate) size: u64,
    #[pyo3(get)]
    pub(crate) ino: u64,
}

#[pymethods]
impl Source {
    fn read<'py>(
        &self,
        py: Python<'py>,
        offset: u64,
        length: usize,
    ) -> PyResult<Bound<'py, PyBytes>> {
        read_bytes(py, self.file.get()?, offset, length)
    }

    /// Reads one piece. Other threads can reach `view`, so it is written only under the GIL.
    fn read_into(&self, py: Python<'_>, offset: u64, view: &Bound<'_, PyAny>) -> PyResult<usize> {
        let length = view.len()?.min(PIECE_BYTES);
        let piece = call(py, self.file.get()?.read_at(offset, length))?;
        if !piece.is_empty() {
            let filled = view.get_item(PySlice::new(py, 0, piece.len() as isize, 1))?;
            PyBuffer::<u8>::get(&filled)?.copy_from_slice(py, &piece)?;
        }
        Ok(piece.len())
    }
}

/// Reads straight into a `bytes` object, so that a large file needs its memory only once.
pub(crate) fn read_bytes<'py>(
    py: Python<'py>,
    file: &File,
    offset: u64,
    length: usize,
) -> PyResult<Bound<'py, PyBytes>> {
    let mut filled = 0;
    let bytes = PyBytes::new_with(py, length, |buffer| {
        filled = call(py, file.read_into(offset, buffer))?;
        Ok(())
    })?;
    if filled < length {
        return Ok(PyBytes::new(py, &bytes.as_bytes()[..filled]));
    }
    Ok(bytes)
}

pub(crate) enum Destination {
    Replace(Replacement),
    Append(File),
}

/// A file that is open for writing. A write that fails or is interrupted makes it unusable.
#[pyclass(module = "heliofs._native")]
pub(crate) struct Sink {
    pub(crate) destination: Owned<Destination>,
    /// The length when it was opened.
    #[pyo3(get)]
    pub(crate) size: u64,
    /// From [`exit::expect_close`].
    pub(crate) id: u64,
}

#[pymethods]
impl Sink {
    /// The program knows, or has been told, what has become of the file.
    fn settle(&self) {
        exit::forget(self.id);
    }

    fn write(&mut self, py: Python<'_>, data: PyBuffer<u8>) -> PyResult<()> {
        self.send(py, || data.to_vec(py))
    }

    /// Writes `buffer` and empties it. In Python, a signal handler could run between the two.
    fn drain(&mut self, py: Python<'_>, buffer: &Bound<'_, PyByteArray>) -> PyResult<()> {
        self.send(py, || take(buffer))
    }

    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        match self.destination.get()? {
            Destination::Replace(_) => Ok(()),
            Destination::Append(file) => call(py, file.sync()),
        }
    }

    fn commit(&mut self, py: Python<'_>, exclusive: bool) -> PyResult<()> {
        self.settle();
        match self.destination.take()? {
            Destination::Replace(file) if exclusive => call(py, file.commit_new()),
            Destination::Replace(file) => call(py, file.commit()),
            Destination::Append(file) => call(py, file.close()),
        }
    }

    /// Drains `data` and syncs the file after Ctrl-C. Returns whether that has ended in time.
    fn flush_promptly(&mut self, py: Python<'_>, data: &Bound<'_, PyByteArray>) -> PyResult<bool> {
        let (Destination::Append(file), data) = (self.destination.take()?, take(data)?) else {
            return Ok(false);
        };
        note_interruption();
        let flush = async {
            file.append(data).await?;
            file.sync().await
        };
        let Ok(flushed) = wait(py, async { tokio::time::timeout(GRACE, flush).await })? else {
            return Ok(false);
        };
        flushed.map_err(os_error)?;
        self.destination = Owned::new(Destination::Append(file));
        Ok(true)
    }
}

impl Sink {
    /// After a failure, every later call fails too.
    fn send(&mut self, py: Python<'_>, data: impl FnOnce() -> PyResult<Vec<u8>>) -> PyResult<()> {
        let mut destination = self.destination.take()?;
        let data = data()?;
        match &mut destination {
            Destination::Replace(file) => call(py, file.write(data))?,
            Destination::Append(file) => call(py, file.append(data))?,
        }
        self.destination = Owned::new(destination);
        Ok(())
    }
}

fn take(buffer: &Bound<'_, PyByteArray>) -> PyResult<Vec<u8>> {
    let data = buffer.to_vec();
    buffer.resize(0)?;
    Ok(data)
}

/// Calls a function when it is freed, and tells it whether an exception is propagating. Python
/// hides that from `__del__`.
#[pyclass(module = "heliofs._native")]
pub(crate) struct OnDrop(Option<Py<PyAny>>);

#[pymethods]
impl OnDrop {
    #[new]
    fn new(function: Py<PyAny>) -> Self {
        Self(Some(function))
    }

    fn cancel(&mut self) {
        self.0 = None;
    }
}

impl Drop for OnDrop {
    fn drop(&mut self) {
        let Some(function) = self.0.take() else {
            return;
        };
        Python::attach(|py| {
            let propagating = PyErr::take(py);
            if let Err(error) = function.call1(py, (propagating.is_some(),)) {
                error.write_unraisable(py, Some(function.bind(py)));
            }
            function.drop_ref(py);
            if let Some(exception) = propagating {
                exception.restore(py);
            }
        });
    }
}
