//! [`Cloner`]: copies a tree within a volume by sharing its data, or from a backup by copying it.

use std::time::Duration;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::names::{CLONE_PREFIX, KEPT_CLONE_PREFIX};
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, FsError};
use heliofs_sdk::internal::{VolumePath, units};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{ClientError, Session};

use super::Cloned;
use super::source::Source;
use super::target::Target;
use super::tree::TreeCopy;
use crate::backup::restore::{Copier, until_cancelled};
use crate::progress::{Progress, Stage, Unit};
use crate::volume::snapshot::access::{self, Top};
use crate::volume::snapshot::layout;
use crate::volume::{paths, unstored};

/// How often a copy begins before it gives up, because each leader change restarts it.
const ATTEMPTS: usize = 10;

const REMOVAL_POLL: Duration = Duration::from_secs(2);

/// What a copy is for.
pub(crate) enum Kind<'a> {
    /// Somebody's own from then on.
    Clone,
    /// A snapshot.
    Snapshot {
        /// What it says about itself.
        marks: &'a layout::Marks,
        /// The top directory of the previous snapshot of the same source, or 0.
        base: u64,
    },
    /// The originals are in an earlier state of the volume, whose objects cannot be shared.
    Restore(&'a Copier),
}

impl Kind<'_> {
    /// The directory whose unchanged files the copy shares, or 0.
    pub(super) fn base(&self) -> u64 {
        match self {
            Self::Snapshot { base, .. } => *base,
            Self::Clone | Self::Restore(_) => 0,
        }
    }

    /// A snapshot or a restore of the root holds neither the snapshots nor the trash.
    /// In a volume without those, their names are ordinary.
    pub(super) fn leaves_out(&self, parent: u64, entry: &v1::DirEntry, has_trash: bool) -> bool {
        let is_snapshot = |attr: v1::Attr| attr.flags & v1::AttrFlag::Snapshot as u32 != 0;
        !matches!(self, Self::Clone)
            && parent == Ino::ROOT.0
            && (entry.name == layout::DIRECTORY && entry.attr.is_none_or(is_snapshot)
                || has_trash && entry.name == meta_core::trash::NAME)
    }
}

/// What is copied.
#[derive(Clone, Copy)]
enum Original<'a> {
    /// With the inode that it named when the copy began.
    Path(&'a VolumePath, u64),
    Inode(u64),
}

/// Copies trees within a volume.
pub(crate) struct Cloner<'a> {
    target: Target<'a>,
    progress: &'a dyn Progress,
}

impl<'a> Cloner<'a> {
    /// Copies for `kind`, through a session that may write.
    pub(crate) fn new(session: &'a Session, kind: Kind<'a>, progress: &'a dyn Progress) -> Self {
        let target = Target { session, kind };
        Self { target, progress }
    }

    fn stage(&self) -> Box<dyn Stage> {
        let what = match self.target.kind {
            Kind::Clone => "clone",
            Kind::Snapshot { .. } => "snapshot",
            Kind::Restore(_) => "restore",
        };
        self.progress.stage(what, 0, Unit::Items)
    }

    /// Copies what is at `from` as `to`. Both are paths inside the volume.
    pub(crate) async fn run(&self, from: &VolumePath, to: &VolumePath) -> Result<Cloned> {
        let (session, bar) = (self.target.session, self.stage());
        let mut top = 0;
        // What was closed anywhere is whole in the copy.
        if !matches!(self.target.kind, Kind::Restore(_)) {
            unstored::store_below(session, from, |what| bar.waiting(&what)).await?;
            let found = paths::find(session, from).await?;
            top = found.ok_or_else(|| Error::no_file(from))?.ino;
        }
        let Some((parent, name)) = to.split_last() else {
            return Err(Error::usage("the root of the volume cannot be the target"));
        };
        let parent = paths::find(session, &parent)
            .await?
            .ok_or_else(|| Error::no_file(&parent))?;
        let exists = || {
            Error::new(format!("{to} exists already"))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("choose another name, or remove the existing one")
        };
        if paths::find(session, to).await?.is_some() {
            return Err(exists());
        }
        let copied = self.copy(Original::Path(from, top), parent.ino, &name, bar);
        copied.await?.ok_or_else(exists)
    }

    /// As [`Cloner::run`] to the same path, after creating the missing directories above it as
    /// `past` has them.
    pub(crate) async fn run_with_parents(
        &self,
        past: &Session,
        path: &VolumePath,
    ) -> Result<Cloned> {
        let (above, _) = path.split_last().unwrap_or_default();
        let source = Source::live(past);
        let originals = source.walk(&above).await?;
        let existing = Source::live(self.target.session).walk(&above).await?;
        let mut parent = existing.last().map_or(Ino::ROOT.0, |attr| attr.ino);
        let missing = originals
            .iter()
            .skip(1)
            .zip(above.names())
            .skip(existing.len() - 1);
        let mut created = Vec::new();
        let copied = async {
            for (original, name) in missing {
                let name = Bytes::copy_from_slice(name);
                let made = self.target.create(original, parent, &name, Bytes::new());
                parent = made.await?.ino;
                created.push((original, parent));
            }
            self.run(path, path).await
        };
        let copied = copied.await;
        for (original, directory) in created {
            self.target
                .dress(&source, original, directory, None)
                .await?;
        }
        copied
    }

    /// Copies an inode and all below it as `name` of directory `parent`. Returns `false` if that
    /// name is taken, and nothing was copied.
    pub(crate) async fn copy_as(&self, ino: u64, parent: u64, name: &Bytes) -> Result<bool> {
        let copied = self.copy(Original::Inode(ino), parent, name, self.stage());
        Ok(copied.await?.is_some())
    }

    /// `None`: the name is taken.
    async fn copy(
        &self,
        original: Original<'_>,
        parent: u64,
        name: &Bytes,
        mut bar: Box<dyn Stage>,
    ) -> Result<Option<Cloned>> {
        let session = self.target.session;
        // The session may be older than the last upgrade. Older nodes report no version here.
        let version = session.stat_fs(Ino(0)).await?.core_level;
        let version = version.max(session.settings().core_level);
        let mut last_error = None;
        for attempt in 0..ATTEMPTS {
            let source = match self.target.kind {
                Kind::Restore(copier) => Source::live(&copier.source),
                _ => {
                    let (Original::Path(_, top) | Original::Inode(top)) = original;
                    match Source::pinned(session, version, top, |what| bar.waiting(&what)).await? {
                        Some(pinned) => pinned,
                        None => continue,
                    }
                }
            };
            let tree = TreeCopy::new(&source, &self.target, version, &*bar);
            let published = async {
                let top = self.top(&source, original).await?;
                Box::pin(self.publish(&tree, &top, (parent, name), source.keeper())).await
            };
            let published = published.await;
            let (cloned, is_live, is_lost) = (tree.outcome(), tree.is_live(), source.is_lost());
            drop(tree);
            drop((source, bar));
            match published {
                Ok(false) => return Ok(None),
                Ok(true) => {
                    if is_live {
                        self.progress.note(&warning(version, cloned.source_changed));
                    }
                    return Ok(Some(cloned));
                }
                Err(_) if is_lost => {
                    let why = "the cluster has lost its view of the source, as it does when its leader changes";
                    self.progress
                        .note(&format!("{why}, so the copy begins again"));
                    last_error = None;
                }
                // The partial copy of the earlier attempt may still count.
                Err(error) if attempt > 0 && is_full(&error) => {
                    self.await_removals().await?;
                    last_error = Some(error);
                }
                Err(error) => return Err(error),
            }
            bar = self.stage();
        }
        Err(last_error.unwrap_or_else(|| {
            Error::new("the metadata leader keeps changing, so nothing was copied")
                .with_kind(ErrorKind::Unavailable)
                .hint("`heliofs status` shows the state of the nodes")
        }))
    }

    /// Waits for as long as the volume's usage falls.
    async fn await_removals(&self) -> Result<()> {
        let mut before = (u64::MAX, u64::MAX);
        loop {
            let now = self.target.session.stat_fs(Ino(0)).await?;
            if now.used_inodes >= before.0 && now.used_bytes >= before.1 {
                return Ok(());
            }
            before = (now.used_inodes, now.used_bytes);
            tokio::time::sleep(REMOVAL_POLL).await;
        }
    }

    /// The original, with the permissions that its copy gets.
    async fn top(&self, source: &Source<'_>, original: Original<'_>) -> Result<Top> {
        let (attr, ancestors): (Attr, Vec<Attr>) = match original {
            Original::Inode(ino) => {
                let attr = source.attr(ino).await?;
                (
                    attr.ok_or(ClientError::Verdict(FsError::Stale))?,
                    Vec::new(),
                )
            }
            Original::Path(path, _) => {
                let (walked, depth) = (source.walk(path).await?, path.depth());
                let attr = *walked.get(depth).ok_or_else(|| Error::no_file(path))?;
                // The root protects a snapshot as it protects the source.
                (attr, walked.get(1..depth).unwrap_or_default().to_vec())
            }
        };
        match self.target.kind {
            Kind::Clone => access::original(source, &attr).await,
            Kind::Snapshot { .. } => access::restricted(source, &attr, &ancestors).await,
            // A snapshot must come back as restricted as it was.
            Kind::Restore(_) => Ok(Top {
                attr,
                instead_of_acl: None,
            }),
        }
    }

    /// Makes the copy under a hidden name, and then renames it. Returns `false` if `name` is taken.
    async fn publish(
        &self,
        tree: &TreeCopy<'_>,
        top: &Top,
        (parent, name): (u64, &Bytes),
        keeper: Option<u64>,
    ) -> Result<bool> {
        // Nobody else has this name, so it can be removed after any failure.
        let random = units::random_hex();
        let hidden = Bytes::from(match keeper {
            Some(keeper) => format!("{KEPT_CLONE_PREFIX}{keeper}-{random}"),
            None => format!("{CLONE_PREFIX}{random}"),
        });
        let outcome = async {
            let copied = tree.run(top, parent, &hidden);
            let directory = match self.target.kind {
                Kind::Restore(copier) => until_cancelled(&copier.cancel, copied).await?,
                _ => copied.await?,
            };
            if let (Some(top), Kind::Snapshot { marks, .. }) = (directory, &self.target.kind) {
                for mark in marks.ops(top) {
                    self.target.change(mark).await?;
                }
            }
            let rename = Op::Rename(v1::Rename {
                parent,
                name: hidden.clone(),
                new_parent: parent,
                new_name: name.clone(),
                no_replace: true,
                exchange: false,
            });
            match self.target.change(rename).await {
                Err(ClientError::Verdict(FsError::Exists)) => Ok(false),
                other => Ok(other.map(|_| true)?),
            }
        }
        .await;
        if !matches!(outcome, Ok(true)) {
            match self.target.remove(parent, &hidden).await {
                Ok(()) | Err(ClientError::Verdict(FsError::NotFound)) => {}
                Err(error) => {
                    let hidden = String::from_utf8_lossy(&hidden);
                    tracing::warn!(%error, %hidden, "cannot remove the partial clone");
                }
            }
        }
        outcome
    }
}

fn is_full(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::QuotaExceeded | ErrorKind::StorageFull
    )
}

/// For a copy that was made without a view.
fn warning(feature_version: u32, source_changed: bool) -> String {
    let effect = if source_changed {
        "the source changed meanwhile, so files that were moved or removed may be missing"
    } else {
        "it is consistent only if nobody wrote to the source meanwhile"
    };
    format!(
        "warning: the volume has feature version {feature_version}, so the copy was made file by \
         file, and {effect}; finish the upgrade of all nodes and mirrors to get copies of one moment"
    )
}
