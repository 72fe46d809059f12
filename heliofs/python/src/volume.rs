//! An open volume, and its operations by path.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use heliofs_sdk::{FileType, Metadata, OpenOptions};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::config::Settings;
use crate::error::os_error;
use crate::file::{Destination, Sink, Source};
use crate::fork::Owned;
use crate::runtime::call;
use crate::whole::{self, Range, with_parents};

/// Attributes, as a dictionary with the keys of fsspec's local file system.
#[derive(IntoPyObject)]
struct Info {
    #[pyo3(item("type"))]
    kind: &'static str,
    size: u64,
    mtime: f64,
    created: f64,
    mode: u32,
    uid: u32,
    gid: u32,
    ino: u64,
    nlink: u32,
}

impl From<Metadata> for Info {
    fn from(metadata: Metadata) -> Self {
        let seconds = |time: SystemTime| match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => after.as_secs_f64(),
            Err(before) => -before.duration().as_secs_f64(),
        };
        let (kind, format) = match metadata.file_type() {
            FileType::File => ("file", libc::S_IFREG),
            FileType::Directory => ("directory", libc::S_IFDIR),
            FileType::Symlink => ("link", libc::S_IFLNK),
            _ => ("other", 0),
        };
        Self {
            kind,
            size: metadata.len(),
            mtime: seconds(metadata.modified()),
            created: seconds(metadata.created()),
            mode: format | metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            ino: metadata.ino(),
            nlink: metadata.nlink(),
        }
    }
}

/// A client of one volume.
#[pyclass(frozen, module = "heliofs._native")]
pub(crate) struct Volume(Owned<heliofs_sdk::Volume>);

#[pymethods]
impl Volume {
    #[new]
    fn new(py: Python<'_>, url: &str, settings: Settings) -> PyResult<Self> {
        let config = settings.into_config().map_err(os_error)?;
        let volume = call(py, heliofs_sdk::Volume::open(url, config))?;
        Ok(Self(Owned::new(volume)))
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        call(py, self.0.get()?.clone().close())
    }

    fn stat(&self, py: Python<'_>, path: PathBuf) -> PyResult<Info> {
        call(py, self.0.get()?.metadata(path)).map(Info::from)
    }

    fn lstat(&self, py: Python<'_>, path: PathBuf) -> PyResult<Info> {
        call(py, self.0.get()?.symlink_metadata(path)).map(Info::from)
    }

    fn read_dir(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<(OsString, Option<Info>)>> {
        let volume = self.0.get()?;
        call(py, async {
            let mut listing = volume.read_dir_with_metadata(path).await?;
            let mut entries = Vec::new();
            while let Some(entry) = listing.next_entry().await? {
                entries.push((
                    entry.file_name().to_owned(),
                    entry.metadata().map(Info::from),
                ));
            }
            Ok(entries)
        })
    }

    fn open(&self, py: Python<'_>, path: PathBuf) -> PyResult<Source> {
        let volume = self.0.get()?;
        call(py, async {
            let file = volume.open_file(path).await?;
            Ok(Source {
                size: file.metadata().await?.len(),
                file: Owned::new(file),
            })
        })
    }

    fn replace(&self, py: Python<'_>, path: PathBuf) -> PyResult<Sink> {
        let volume = self.0.get()?;
        let file = call(py, with_parents(volume, &path, || volume.replace(&path)))?;
        Ok(Sink {
            size: 0,
            destination: Owned::new(Destination::Replace(file)),
        })
    }

    fn append(&self, py: Python<'_>, path: PathBuf) -> PyResult<Sink> {
        let (volume, options) = (self.0.get()?, OpenOptions::new().write(true).create(true));
        let open = || volume.open_with(&path, options);
        let file = call(py, with_parents(volume, &path, open))?;
        Ok(Sink {
            size: call(py, file.metadata())?.len(),
            destination: Owned::new(Destination::Append(file)),
        })
    }

    fn read(&self, py: Python<'_>, ranges: Vec<Range>) -> PyResult<Vec<Py<PyAny>>> {
        whole::read(py, self.0.get()?, ranges)
    }

    fn write(
        &self,
        py: Python<'_>,
        files: Vec<(PathBuf, PyBackedBytes)>,
        exclusive: bool,
    ) -> PyResult<()> {
        whole::write(py, self.0.get()?, &files, exclusive)
    }

    fn copy(&self, py: Python<'_>, source: PathBuf, target: PathBuf) -> PyResult<u64> {
        let volume = self.0.get()?;
        call(
            py,
            with_parents(volume, &target, || volume.copy(&source, &target)),
        )
    }

    fn rename(&self, py: Python<'_>, source: PathBuf, target: PathBuf) -> PyResult<()> {
        let volume = self.0.get()?;
        call(
            py,
            with_parents(volume, &target, || volume.rename(&source, &target)),
        )
    }

    fn create_dir(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.0.get()?.create_dir(path))
    }

    fn create_dir_all(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.0.get()?.create_dir_all(path))
    }

    fn remove_file(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.0.get()?.remove_file(path))
    }

    fn remove_dir(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.0.get()?.remove_dir(path))
    }

    fn remove_dir_all(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.0.get()?.remove_dir_all(path))
    }

    fn touch(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        let now = Some(SystemTime::now());
        call(py, self.0.get()?.set_times(path, now, now))
    }

    fn symlink(&self, py: Python<'_>, target: PathBuf, link: PathBuf) -> PyResult<()> {
        call(py, self.0.get()?.symlink(target, link))
    }

    fn consistency_token(&self, py: Python<'_>) -> PyResult<String> {
        Ok(call(py, self.0.get()?.consistency_token())?.to_string())
    }

    fn wait_for(&self, py: Python<'_>, token: &str, timeout: Duration) -> PyResult<()> {
        let token = token.parse().map_err(os_error)?;
        call(py, self.0.get()?.wait_for(token, timeout))
    }

    fn metrics(&self) -> PyResult<String> {
        Ok(self.0.get()?.metrics())
    }
}
