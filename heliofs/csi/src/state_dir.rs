//! [`StateDir`]: the directory that the node plugin and the mounter share.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use heliofs_sdk::internal::While;

use crate::serve::ignore_missing;
use crate::status::{Outcome, internal};

/// Both processes must see it at the same path, with bidirectional mount propagation.
#[derive(Clone)]
pub(crate) struct StateDir(PathBuf);

impl StateDir {
    pub(crate) fn open(path: &Path) -> heliofs_sdk::Result<Self> {
        // Other users of the node must not reach the volumes through it.
        let mut builder = DirBuilder::new();
        let created = builder
            .recursive(true)
            .mode(0o700)
            .create(path.join("mounts"));
        let resolved = created.and_then(|()| fs::canonicalize(path));
        Ok(Self(
            resolved.while_(format_args!("create {}", path.display()))?,
        ))
    }

    pub(crate) fn csi_socket(&self) -> PathBuf {
        self.0.join("csi.sock")
    }

    pub(crate) fn mounter_socket(&self) -> PathBuf {
        self.0.join("mounter.sock")
    }

    pub(crate) fn mount_point(&self, name: &str) -> PathBuf {
        self.0.join("mounts").join(name)
    }

    /// The names of all mount points, including those of mounts that are starting or dead.
    pub(crate) fn names(&self) -> Outcome<Vec<String>> {
        let listed = fs::read_dir(self.0.join("mounts")).and_then(|entries| {
            entries
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect()
        });
        listed.map_err(internal("list the node's mounts"))
    }

    /// The program that mounts should run.
    pub(crate) fn program(&self) -> PathBuf {
        self.0.join("heliofs")
    }

    /// Makes `source` the program that mounts should run. An equal program is left in place, so
    /// that a mere restart of the plugin hands off no mount.
    pub(crate) fn install(&self, source: &Path) -> io::Result<()> {
        let (program, part) = (self.program(), self.0.join("heliofs.part"));
        if program.exists() && have_same_content(source, &program)? {
            return Ok(());
        }
        ignore_missing(fs::remove_file(&part))?;
        if fs::hard_link(source, &part).is_err() {
            fs::copy(source, &part)?;
        }
        fs::rename(part, program)
    }
}

fn have_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let (one, mut other) = (File::open(one)?, File::open(other)?);
    if one.metadata()?.len() != other.metadata()?.len() {
        return Ok(false);
    }
    let (mut one, mut buffer) = (BufReader::with_capacity(1 << 20, one), vec![0; 1 << 20]);
    loop {
        let chunk = one.fill_buf()?;
        let length = chunk.len();
        other.read_exact(&mut buffer[..length])?;
        if length == 0 || *chunk != buffer[..length] {
            return Ok(length == 0);
        }
        one.consume(length);
    }
}
