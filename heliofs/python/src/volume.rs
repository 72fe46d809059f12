//! An open volume, and its operations by path.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use heliofs_sdk::internal::python::{Attributes, replace_with_copy, with_umask};
use heliofs_sdk::{FileType, Metadata, OpenOptions};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use crate::config::Settings;
use crate::error::os_error;
use crate::file::{Destination, Sink, Source};
use crate::fork::Owned;
use crate::runtime::call;
use crate::whole::{self, Range, with_parents};
use crate::{exit, umask};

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
pub(crate) struct Volume {
    volume: Owned<heliofs_sdk::Volume>,
    id: u64,
    follows_umask: bool,
}

impl Volume {
    /// The client for a call that creates something.
    fn creating(&self) -> PyResult<heliofs_sdk::Volume> {
        let volume = self.volume.get()?;
        Ok(if self.follows_umask {
            with_umask(volume, umask::current())
        } else {
            volume.clone()
        })
    }
}

#[pymethods]
impl Volume {
    #[new]
    fn new(py: Python<'_>, url: &str, settings: Settings) -> PyResult<Self> {
        let follows_umask = settings.umask.is_none();
        let config = settings.into_config().map_err(os_error)?;
        let volume = call(py, heliofs_sdk::Volume::open(url, config))?;
        Ok(Self {
            id: exit::remember(&volume),
            volume: Owned::new(volume),
            follows_umask,
        })
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let volume = self.volume.get()?.clone();
        exit::forget(self.id);
        call(py, volume.close())
    }

    fn stat(&self, py: Python<'_>, path: PathBuf) -> PyResult<Info> {
        call(py, self.volume.get()?.metadata(path)).map(Info::from)
    }

    fn lstat(&self, py: Python<'_>, path: PathBuf) -> PyResult<Info> {
        call(py, self.volume.get()?.symlink_metadata(path)).map(Info::from)
    }

    fn read_dir(
        &self,
        py: Python<'_>,
        path: PathBuf,
        with_internal: bool,
    ) -> PyResult<Vec<(OsString, Option<Info>)>> {
        let volume = self.volume.get()?;
        call(py, async {
            let mut listing = volume.read_dir_with_metadata(path).await?;
            let mut entries = Vec::new();
            while let Some(entry) = listing.next_entry().await? {
                if entry.is_internal() && !with_internal {
                    continue;
                }
                entries.push((
                    entry.file_name().to_owned(),
                    entry.metadata().map(Info::from),
                ));
            }
            Ok(entries)
        })
    }

    fn open(&self, py: Python<'_>, path: PathBuf) -> PyResult<Source> {
        let volume = self.volume.get()?;
        call(py, async {
            let file = volume.open_file(path).await?;
            let metadata = file.metadata().await?;
            Ok(Source {
                size: metadata.len(),
                ino: metadata.ino(),
                file: Owned::new(file),
            })
        })
    }

    fn replace(&self, py: Python<'_>, path: PathBuf) -> PyResult<Sink> {
        let volume = &self.creating()?;
        let file = call(py, with_parents(volume, &path, || volume.replace(&path)))?;
        Ok(Sink {
            size: 0,
            id: exit::expect_close(&path),
            destination: Owned::new(Destination::Replace(file)),
        })
    }

    fn append(&self, py: Python<'_>, path: PathBuf) -> PyResult<Sink> {
        let (volume, options) = (
            &self.creating()?,
            OpenOptions::new().write(true).create(true),
        );
        let open = || volume.open_with(&path, options);
        let file = call(py, with_parents(volume, &path, open))?;
        Ok(Sink {
            size: call(py, file.metadata())?.len(),
            id: exit::expect_close(&path),
            destination: Owned::new(Destination::Append(file)),
        })
    }

    fn read(&self, py: Python<'_>, ranges: Vec<Range>) -> PyResult<Vec<Py<PyAny>>> {
        whole::read(py, self.volume.get()?, ranges)
    }

    fn write(
        &self,
        py: Python<'_>,
        files: Vec<(PathBuf, PyBackedBytes)>,
        exclusive: bool,
    ) -> PyResult<()> {
        whole::write(py, &self.creating()?, &files, exclusive)
    }

    fn copy(&self, py: Python<'_>, source: PathBuf, target: PathBuf) -> PyResult<u64> {
        let volume = &self.creating()?;
        let copy = || replace_with_copy(volume, source.clone(), target.clone());
        call(py, with_parents(volume, &target, copy))
    }

    /// Gives `target` in `other` the owner, permissions, times and extended attributes of `source`.
    fn copy_attributes(
        &self,
        py: Python<'_>,
        source: PathBuf,
        other: &Self,
        target: PathBuf,
    ) -> PyResult<()> {
        let attributes = call(py, Attributes::read(self.volume.get()?, &source))?;
        call(py, attributes.write(other.volume.get()?, &target))
    }

    fn rename(&self, py: Python<'_>, source: PathBuf, target: PathBuf) -> PyResult<()> {
        let volume = &self.creating()?;
        call(
            py,
            with_parents(volume, &target, || volume.rename(&source, &target)),
        )
    }

    fn create_dir(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.creating()?.create_dir(path))
    }

    fn create_dir_all(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.creating()?.create_dir_all(path))
    }

    fn remove_file(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.volume.get()?.remove_file(path))
    }

    fn remove_dir(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.volume.get()?.remove_dir(path))
    }

    fn remove_dir_all(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, self.volume.get()?.remove_dir_all(path))
    }

    fn touch(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        let now = Some(SystemTime::now());
        call(py, self.volume.get()?.set_times(path, now, now))
    }

    fn symlink(&self, py: Python<'_>, target: PathBuf, link: PathBuf) -> PyResult<()> {
        call(py, self.volume.get()?.symlink(target, link))
    }

    fn read_link(&self, py: Python<'_>, path: PathBuf) -> PyResult<OsString> {
        call(py, self.volume.get()?.read_link(path)).map(PathBuf::into_os_string)
    }

    fn chmod(&self, py: Python<'_>, path: PathBuf, mode: u32) -> PyResult<()> {
        call(py, self.volume.get()?.set_permissions(path, mode))
    }

    fn consistency_token(&self, py: Python<'_>) -> PyResult<String> {
        Ok(call(py, self.volume.get()?.consistency_token())?.to_string())
    }

    fn wait_for(&self, py: Python<'_>, token: &str, timeout: Duration) -> PyResult<()> {
        let token = token.parse().map_err(os_error)?;
        call(py, self.volume.get()?.wait_for(token, timeout))
    }

    fn metrics(&self) -> PyResult<String> {
        Ok(self.volume.get()?.metrics())
    }
}
