//! What readers are shown who see only what the region's bucket has all of, kept on disk when it stands still: while the source is
//! out of reach nothing else can become complete, and after a restart of all nodes those readers would have to wait for it.
//!
//! The records as of that position, in a small database of their own (`shown-<volume>/`). It counts only as long as the log says
//! that nothing later was shown.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Position, VolumeId};
use meta_core::{Corruption, View, keys, query};
use nix::sys::statvfs::statvfs;
use rocksdb::WriteBatch;
use tokio_util::sync::CancellationToken;

use super::OpenError;
use super::directory::sync_tree;
use super::identity::sync_directory;
use super::pins::{Line, Pin};
use super::state::{State, bad};

/// How long it stands still before it is kept.
const STANDS: Duration = Duration::from_secs(5);

/// Pause between two attempts of a volume: all of its records are written each time. At least this, and this many times what the
/// last one took.
const PAUSE: Duration = Duration::from_secs(600);
const PAUSE_TIMES: u32 = 20;

/// Room on the disk that is left to the log, beside as much as the records take.
const ROOM: u64 = 1 << 30;

/// Records written at once.
const RECORDS: usize = 4096;

/// Which load the records are of, in the local family.
const LOAD: &[u8] = b"load";

impl State {
    /// Keeps on disk what is shown of a volume if it stands still, and removes what is not shown any more. Blocks, for as long as
    /// it takes to write all records of the volume.
    pub fn keep_shown(&self, volume: VolumeId, stop: &CancellationToken) -> Result<(), OpenError> {
        let path = self.directory().shown_path(volume);
        let (outdated, standing) = {
            let mut pins = self.pins();
            let Some(line) = pins.get_mut(&volume) else {
                return Ok(());
            };
            let complete = line.complete.as_ref().map(|pin| pin.position);
            let outdated = line.kept.is_some() && line.kept != complete;
            if outdated {
                line.kept = None;
            }
            let rests = line.rests_until.is_some_and(|until| Instant::now() < until);
            let standing = line.standing(STANDS).cloned();
            (outdated, standing.filter(|_| line.kept.is_none() && !rests))
        };
        if outdated {
            remove(&path)?;
        }
        let Some(standing) = standing else {
            return Ok(());
        };
        let began = Instant::now();
        let written = self.write_shown(&standing, volume, &path, stop);
        let took = began.elapsed();
        if let Some(line) = self.pins().get_mut(&volume) {
            line.rests_until = Some(Instant::now() + PAUSE.max(took * PAUSE_TIMES));
            if let Ok(true) = written {
                line.kept = Some(standing.position);
            }
        }
        if written? {
            tracing::info!(volume = self.name(volume), position = %standing.position, ?took, "saved a checkpoint of the complete position, which is not advancing");
        }
        Ok(())
    }

    /// `false`: there is no room for it, or the node stops.
    fn write_shown(
        &self,
        pin: &Pin,
        volume: VolumeId,
        path: &Path,
        stop: &CancellationToken,
    ) -> Result<bool, OpenError> {
        let free = statvfs(path.parent().unwrap_or(path))
            .map(|disk| disk.blocks_available() * disk.fragment_size())
            .map_err(|error| OpenError::io("check free space")(error.into()))?;
        let bytes = self.bytes().map_err(OpenError::io("check free space"))?;
        if free < 2 * bytes + ROOM {
            tracing::warn!(
                volume = self.name(volume),
                free,
                "not enough free space for a checkpoint of the complete position: readers may \
                 have to wait after all nodes restart"
            );
            return Ok(false);
        }
        // A crash leaves it to be removed.
        let building = self
            .directory()
            .snapshot_path(&format!("shown-{}", volume.0));
        remove(&building)?;
        let written = self.write_records(pin, volume, &building, stop);
        if !matches!(written, Ok(true)) {
            remove(&building)?;
            return written;
        }
        remove(path)?;
        fs::rename(&building, path)
            .and_then(|()| sync_directory(path.parent().unwrap_or(path)))
            .map_err(OpenError::io(
                "save the checkpoint of the complete position",
            ))?;
        Ok(true)
    }

    fn write_records(
        &self,
        pin: &Pin,
        volume: VolumeId,
        path: &Path,
        stop: &CancellationToken,
    ) -> Result<bool, OpenError> {
        let generation = self.create_beside(path)?;
        let (mut from, to) = keys::volume_range(volume);
        loop {
            if stop.is_cancelled() {
                return Ok(false);
            }
            let page = pin.view().scan(&from, &to, RECORDS).map_err(unreadable)?;
            let mut batch = WriteBatch::default();
            for (key, value) in &page {
                batch.put_cf(generation.replicated(), key, value);
            }
            generation.write(batch).map_err(OpenError::state)?;
            let Some((last, _)) = page.last() else {
                break;
            };
            from = keys::after(last);
        }
        let mut batch = WriteBatch::default();
        batch.put_cf(generation.local(), LOAD, pin.load.to_be_bytes());
        generation.write(batch).map_err(OpenError::state)?;
        generation.flush().map_err(OpenError::state)?;
        drop(generation);
        sync_tree(path).map_err(OpenError::io(
            "save the checkpoint of the complete position",
        ))?;
        Ok(true)
    }

    /// Takes what was kept on disk for what is complete, if nothing later was shown since; what is held in memory says nothing any
    /// more. For a state that was just opened.
    pub(super) fn load_shown(&self) {
        self.pins().clear();
        let volumes = self.directory().shown().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot find the checkpoints of complete positions");
            Vec::new()
        });
        for volume in volumes {
            let path = self.directory().shown_path(volume);
            let shown = self.copy_state(volume).and_then(|copies| copies.shown);
            match self.read_shown(volume, &path) {
                // The state is from before a crash: what the log says since is applied later, and `advance_pins` heeds it.
                Ok(pin) if shown.map(Position::from) <= Some(pin.position) => {
                    self.pins().insert(volume, Line::of(pin));
                    continue;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::error!(volume = self.name(volume), %error, "the checkpoint of the complete position is lost")
                }
            }
            if let Err(error) = remove(&path) {
                tracing::error!(volume = self.name(volume), %error, "cannot remove an obsolete checkpoint");
            }
        }
    }

    fn read_shown(&self, volume: VolumeId, path: &Path) -> Result<Pin, OpenError> {
        let generation = Arc::new(self.open_beside(path)?);
        let load = generation.local_get(LOAD)?;
        let load = load.as_deref().and_then(|load| load.try_into().ok());
        let load = load.map_or(0, u64::from_be_bytes);
        let pin = Pin::new(generation, Position::START, load);
        let head = query::head(pin.view(), volume).map_err(unreadable)?;
        let position = head.map_or(Position::START, |head| head.position);
        Ok(pin.at(position))
    }
}

fn remove(path: &Path) -> Result<(), OpenError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(OpenError::io(
            "remove the checkpoint of the complete position",
        )(error)),
        _ => Ok(()),
    }
}

fn unreadable(error: Corruption) -> OpenError {
    bad("the checkpoint of the complete position", error)
}
