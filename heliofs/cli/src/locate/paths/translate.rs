//! Translates a path in a mount into the path by which a command's session reaches the same file.
//!
//! The mount and the session may each have another root. Both call their own root inode 1, and
//! agree on all other inode numbers. A translation therefore counts only if the session finds the
//! directory there that the kernel finds at the local path.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use heliofs_admin::volume::paths::walk;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;
use meta_client::{ClientError, Session};

use crate::locate::control::{self, Question};
use crate::locate::mounts::local::Local;
use crate::show::failure::{Failure, Outcome, While};

/// Translates paths for one session.
pub(super) struct Translator<'a> {
    session: &'a Session,
    /// The file that the session's token came from.
    token_file: Option<&'a Path>,
    /// The inode at each mount point.
    tops: HashMap<PathBuf, Ino>,
    /// The session's paths of those inodes, since finding one lists all directories above it.
    paths: HashMap<Ino, PathBuf>,
}

impl<'a> Translator<'a> {
    pub(super) fn new(session: &'a Session, token_file: Option<&'a Path>) -> Self {
        Self {
            session,
            token_file,
            tops: HashMap::new(),
            paths: HashMap::new(),
        }
    }

    /// The path from the session's root, which is empty for the root itself.
    pub(super) async fn translate(&mut self, local: &Local) -> Outcome<PathBuf> {
        if let Some(path) = self.prove(local).await? {
            return Ok(path);
        }
        // The cluster cannot find an inode by its number while the mount defers its creation.
        let synced = File::open(&local.top).and_then(|top| top.sync_all());
        synced.while_(format_args!("sync {}", local.top.display()))?;
        self.tops.clear();
        self.paths.clear();
        self.prove(local).await?.ok_or_else(|| self.unproven(local))
    }

    fn unproven(&self, local: &Local) -> Failure {
        let shown = &local.shown;
        let instead = format!("name the path in the volume: {} /PATH", local.note.url);
        if !self.tops.contains_key(&local.top) {
            return Failure::new(format!(
                "cannot tell where {shown} is in the volume, because its mount does not say which directory it shows"
            ))
            .hint(format!("run `heliofs upgrade` on the mount, or {instead}"));
        }
        if self.root() != Ino::ROOT {
            return Failure::new(format!(
                "{shown} is outside the directory of the access token"
            ))
            .hint("pass a token that covers it with --token-file");
        }
        Failure::new(format!(
            "cannot tell where {shown} is in the volume, because the cluster has another directory there than the mount"
        ))
        .hint(format!("try again if a directory has just been moved, or {instead}"))
    }

    /// The volume's number for the session's root.
    fn root(&self) -> Ino {
        Ino(self.session.welcome().directory.max(Ino::ROOT.0))
    }

    /// The volume's number for an inode that the session has named.
    fn real(&self, ino: u64) -> Ino {
        if Ino(ino) == Ino::ROOT {
            self.root()
        } else {
            Ino(ino)
        }
    }

    async fn prove(&mut self, local: &Local) -> Outcome<Option<PathBuf>> {
        let Some(mut ino) = self.top(local).await? else {
            return Ok(None);
        };
        let (mut here, mut path) = (local.top.clone(), self.path_of(ino).await?);
        // A file is identified by its directory and name, since programs replace files all the time.
        let mut file = None;
        for name in &local.present {
            here.push(name);
            let found = stat(&here)?;
            if !found.is_dir() {
                file = Some(name);
                break;
            }
            ino = Ino(found.ino());
            path = if ino == self.root() {
                Some(PathBuf::new())
            } else {
                path.map(|it| it.join(name))
            };
        }
        let Some(mut path) = path.filter(|_| here == local.top.join(&local.present)) else {
            return Ok(None);
        };
        let found = walk(self.session, &path).await?;
        path.extend(file.into_iter().chain(&local.missing));
        Ok(found
            .is_some_and(|it| self.real(it.ino) == ino)
            .then_some(path))
    }

    /// Returns `None` if the session cannot reach the inode.
    async fn path_of(&mut self, ino: Ino) -> Outcome<Option<PathBuf>> {
        if ino == self.root() {
            return Ok(Some(PathBuf::new()));
        }
        if ino != Ino::ROOT
            && !self.paths.contains_key(&ino)
            && let Some(path) = self.session.path_of(ino).await?
        {
            self.paths.insert(ino, path.trim_start_matches('/').into());
        }
        Ok(self.paths.get(&ino).cloned())
    }

    /// The volume's number for what the mount point shows.
    async fn top(&mut self, local: &Local) -> Outcome<Option<Ino>> {
        if let Some(ino) = self.tops.get(&local.top) {
            return Ok(Some(*ino));
        }
        let ino = if !local.top_is_root {
            Some(Ino(stat(&local.top)?.ino()))
        } else if let Some(ino) = local.note.root()? {
            Some(ino)
        } else if let Some(ino) = self.parent_of_entries(&local.top).await? {
            Some(ino)
        } else {
            self.root_by_token(local).await?
        };
        self.tops.extend(ino.map(|ino| (local.top.clone(), ino)));
        Ok(ino)
    }

    /// Mounts of earlier releases do not name their root, but an entry with only one name has only
    /// one parent.
    async fn parent_of_entries(&self, top: &Path) -> Outcome<Option<Ino>> {
        let listing = format!("list {}", top.display());
        for entry in fs::read_dir(top).while_(&listing)? {
            let entry = entry.while_(&listing)?;
            let parent = match self.session.get_attr(Ino(entry.ino())).await {
                Ok((attr, _)) => attr.parent,
                Err(ClientError::Verdict(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            let name = Bytes::from(entry.file_name().into_encoded_bytes());
            let found = match self.session.try_lookup(Ino(parent), name).await {
                Ok(found) => found.0,
                Err(ClientError::Verdict(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            let is_only_name = found.is_some_and(|it| {
                it.ino == entry.ino() && (it.kind() == FileKind::Directory || it.nlink == 1)
            });
            // It may have moved to that parent since the listing.
            if is_only_name && entry.metadata().is_ok_and(|it| it.ino() == entry.ino()) {
                return Ok(Some(self.real(parent)));
            }
        }
        Ok(None)
    }

    /// Without such an entry, the session must have the same root as the mount's. It has with the
    /// mount's own token, and in an empty volume, which has no directory for another token.
    async fn root_by_token(&self, local: &Local) -> Outcome<Option<Ino>> {
        let note = &local.note;
        let mut path = Some(String::new());
        if note.subdir.is_some() {
            let answer = control::ask(note, Question::Root);
            path = answer
                .while_("ask the mount which directory it shows")?
                .root;
        }
        let Some(path) = path else { return Ok(None) };
        let Some(found) = walk(self.session, path.as_ref()).await? else {
            return Ok(None);
        };
        let ino = self.real(found.ino);
        let has_its_token =
            self.token_file.is_some() && self.token_file == note.token_file.as_deref();
        let is_empty_volume = ino == Ino::ROOT && found.size == 0;
        // The file may have another token by now.
        let shown = stat(&local.top)?;
        let is_alike = shown.size() == found.size
            && shown.ctime() * 1_000_000_000 + shown.ctime_nsec() == found.ctime;
        Ok(((has_its_token || is_empty_volume) && is_alike).then_some(ino))
    }
}

fn stat(path: &Path) -> Outcome<Metadata> {
    fs::symlink_metadata(path).while_(format_args!("find {}", path.display()))
}
