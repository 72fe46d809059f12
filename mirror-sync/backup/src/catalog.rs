//! The catalog: what a recovery needs beside the records, and which files must exist.

use blockstore::AgeKey;
use blockstore::keys::envelope;
use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1::{self, BackupCatalog, BackupSecrets};
use prost::Message;

use crate::archive::Archive;
use crate::error::{Error, Result, show_time};
use crate::index::{Index, Name, Point};

/// The catalog has the wrapped key and the tokens. One damaged object must not lose them.
pub(crate) const COPIES: [u8; 2] = [0, 1];

/// How often a reader lists again because the writer has replaced the catalog meanwhile.
const ATTEMPTS: usize = 5;

const SECRETS_CONTEXT: &[u8] = b"heliofs backup secrets 1";

/// A backup as it was listed at one time.
#[derive(Clone, Debug)]
pub struct Contents {
    /// The newest catalog.
    pub catalog: BackupCatalog,
    /// The files. The writer stores a catalog after the files that it names.
    pub index: Index,
}

impl Archive {
    /// Reads the newest catalog and lists the files.
    ///
    /// Errors: `Absent` without any file, and `Damaged` without a readable catalog.
    pub async fn contents(&self) -> Result<Contents> {
        let mut index = self.list().await?;
        for _ in 0..ATTEMPTS {
            let catalog = self.catalog(&index).await;
            // A listing is not a snapshot. The second one began after the catalog was complete.
            let before = std::mem::replace(&mut index, self.list().await?);
            if before.catalogs().next_back() == index.catalogs().next_back() {
                let catalog = catalog?;
                return Ok(Contents { catalog, index });
            }
        }
        let catalog = self.catalog(&index).await?;
        Ok(Contents { catalog, index })
    }

    /// An older version is never used instead, because it may have tokens that were revoked since.
    pub(crate) async fn catalog(&self, index: &Index) -> Result<BackupCatalog> {
        let Some(newest) = index.catalogs().next_back() else {
            return Err(match index.0.is_empty() {
                true => self.absent(),
                false => Error::damage("its catalog is missing"),
            });
        };
        let [first, second] = COPIES.map(|copy| Name::Catalog(newest, copy));
        let bytes = index.0.get(&first).copied().unwrap_or_default();
        match self.require(first, bytes).await {
            Err(Error::Damaged { .. }) => self.require(second, bytes).await,
            read => read,
        }
    }
}

impl Contents {
    /// The volume, without credentials.
    pub fn volume(&self) -> v1::Volume {
        self.catalog.volume.clone().unwrap_or_default()
    }

    /// What the volume retained. Its marks are those that had been uploaded.
    pub fn retention(&self) -> v1::Retention {
        self.catalog.retention.clone().unwrap_or_default()
    }

    /// The epoch of the cluster that wrote the catalog.
    pub fn epoch(&self) -> Epoch {
        self.index.catalogs().next_back().unwrap_or_default().epoch
    }

    /// The oldest moment whose objects are retained.
    pub fn horizon(&self) -> Point {
        (self.retention().horizon.as_ref()).map_or_else(Point::default, Point::from)
    }

    /// The moments that can be restored if all files are sound.
    pub fn windows(&self) -> Vec<crate::index::Window> {
        self.index.windows(self.horizon())
    }

    /// The number of files that the writer has yet to delete: expired ones and replaced catalogs.
    pub fn obsolete_files(&self) -> u64 {
        let newest = self.index.catalogs().next_back();
        let replaced = self.index.catalogs().filter(|it| Some(*it) != newest);
        (replaced.count() + self.index.expired(self.horizon().position).len()) as u64
    }

    /// The first and last moments that could be restored when the catalog was written.
    pub(crate) fn promised(&self) -> impl Iterator<Item = (Point, Point)> {
        let point = |it: &Option<v1::Moment>| it.as_ref().map(Point::from).unwrap_or_default();
        (self.catalog.windows.iter()).map(move |it| (point(&it.first), point(&it.last)))
    }

    /// The newest moment that the backup has any trace of.
    pub(crate) fn newest(&self) -> Option<Point> {
        let marks = self.retention().marks;
        let promised = self.promised().map(|(_, last)| last);
        let known = promised.chain(marks.iter().map(Point::from));
        known.chain(self.index.newest()).max()
    }

    /// Whether the backup has the commit `last`, or had it before it expired. A commit that was made
    /// after the backup had reached its position is of another history.
    pub fn has_passed(&self, last: Point) -> bool {
        let ends = self.index.names().filter_map(Name::end);
        let mut ends = ends
            .filter(|end| end.position.epoch == last.position.epoch)
            .chain([self.horizon()]);
        ends.any(|end| end.position >= last.position && end.time >= last.time)
    }

    /// The backup without the moments of other epochs.
    pub(crate) fn only(mut self, epoch: Option<Epoch>) -> Self {
        let is_kept = |at: Position| epoch.is_none_or(|epoch| at.epoch == epoch);
        (self.index.0).retain(|name, _| name.end().is_none_or(|end| is_kept(end.position)));
        (self.catalog.windows).retain(|it| it.first.iter().all(|first| is_kept(first.at())));
        if let Some(retention) = &mut self.catalog.retention {
            retention.marks.retain(|mark| is_kept(mark.at()));
        }
        self
    }

    /// What the catalog names and the bucket lacks, for people.
    pub(crate) fn lost(&self) -> Vec<String> {
        let (windows, mut lost) = (self.windows(), Vec::new());
        for position in self.catalog.checkpoints.iter().copied().map(Position::from) {
            if !self.index.checkpoints().any(|it| it.position == position) {
                lost.push(format!("the checkpoint at position {position} is missing"));
            }
        }
        for (first, last) in self.promised() {
            let window = windows.iter().find(|it| it.contains(first.position));
            if let Some(window) = window.filter(|it| !it.contains(last.position)) {
                lost.push(lost_after(window.last));
            }
        }
        lost
    }

    /// Decrypts the tokens, the credentials and the nodes' addresses. `token_hash` is the SHA-256 of
    /// a token. Returns `None` unless that was an admin token when the catalog was written.
    pub fn secrets(&self, token_hash: &[u8]) -> Option<BackupSecrets> {
        unseal(&self.catalog, token_hash)
    }
}

/// See [`Contents::secrets`].
pub(crate) fn unseal(catalog: &BackupCatalog, token_hash: &[u8]) -> Option<BackupSecrets> {
    let key = AgeKey::derive(token_hash, SECRETS_CONTEXT);
    let opened = envelope::open(&key, SECRETS_CONTEXT, &catalog.secrets)?;
    BackupSecrets::decode(&opened[..]).ok()
}

pub(crate) fn lost_after(last: Point) -> String {
    format!(
        "the log after {} (position {}) is missing",
        show_time(last.time),
        last.position
    )
}

/// Encrypts the secrets for each admin token. Only the holder of such a token can derive the public
/// key, so the result also proves who wrote it.
pub(crate) fn seal(secrets: &BackupSecrets, token_hashes: &[bytes::Bytes]) -> Result<Vec<u8>> {
    let key = |hash: &bytes::Bytes| AgeKey::derive(hash, SECRETS_CONTEXT);
    let keys: Vec<_> = token_hashes.iter().map(key).collect();
    let plain = secrets.encode_to_vec();
    Ok(envelope::seal(&keys, SECRETS_CONTEXT, plain)?)
}

/// Builds the public description of a volume from a list of fields, so that a secret that is added
/// to the record later is not published by accident.
pub(crate) fn public(volume: &v1::Volume) -> v1::Volume {
    let bucket = |it: &v1::StorageConfig| v1::StorageConfig {
        storage: it.storage.clone(),
        // The query of an Azure address may be a SAS token.
        bucket: match it.bucket.split_once('?') {
            Some((address, query)) if query.contains("sig=") => address.to_owned(),
            _ => it.bucket.clone(),
        },
        region: it.region.clone(),
        uuid: it.uuid.clone(),
        segment_bytes: it.segment_bytes,
        compress: it.compress.clone(),
        encryption: it.encryption.clone(),
        sse: it.sse.clone(),
        sse_kms_key: it.sse_kms_key.clone(),
        storage_class: it.storage_class.clone(),
        ..v1::StorageConfig::default()
    };
    v1::Volume {
        id: volume.id,
        name: volume.name.clone(),
        prefix: volume.prefix.clone(),
        storage: volume.storage.as_ref().map(bucket),
        second: volume.second.as_ref().map(bucket),
        // Only that there is one.
        fence: volume.fence.as_ref().map(|_| v1::FenceStore::default()),
        ..v1::Volume::default()
    }
}
