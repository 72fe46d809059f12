//! Adds the files to a copy that its walk has missed because they were moved.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, FileKind, set_time};
use heliofs_sdk::{Error, ErrorKind, Result};

use super::{Cloner, Copied, Kind, UNFINISHED_MODE};
use crate::volume::clone::audit::{Audit, Findings, Start};

impl Cloner<'_> {
    /// Copies the inodes below `source` that are older than the copy `hidden` and missing from it.
    /// They are read by number, so it does not matter whether they move again.
    pub(super) async fn copy_missed(&self, source: u64, hidden: u64) -> Result<()> {
        if matches!(self.kind, Kind::Restore(_)) {
            return Ok(());
        }
        // Only a command tells the volume's time together with its position.
        let touch = Op::SetAttr(v1::SetAttr {
            ino: hidden,
            mode: Some(UNFINISHED_MODE),
            ..v1::SetAttr::default()
        });
        let reply = self.change(self.root(), touch).await?;
        let (Some(position), Some(top)) = (reply.position, reply.attr) else {
            return Err(Error::new("the cluster sent an unexpected response"));
        };
        let start = Start {
            source,
            position: position.into(),
            time: top.ctime,
        };
        let manifest = std::mem::take(&mut *self.manifest.lock());
        let audit = Audit::new(&self.kind, manifest, hidden);
        let findings = audit.run(self.source, start).await?;
        let inos: Vec<u64> = findings.uncopied.keys().copied().collect();
        let mut attrs = stream::iter(inos)
            .map(|ino| self.unless_removed(ino))
            .buffer_unordered(self.at_once);
        // No birth time is ahead of the volume's time, so an old file never passes for a new one.
        let began = top.btime;
        let mut missed: Vec<Attr> = Vec::new();
        while let Some(attr) = attrs.try_next().await? {
            missed.extend(attr.filter(|it| it.btime <= began));
        }
        let repair = Repair {
            cloner: self,
            findings,
            mtimes: HashMap::new(),
        };
        repair.run(missed).await
    }
}

struct Repair<'a> {
    cloner: &'a Cloner<'a>,
    findings: Findings,
    /// The modification times that directories of the copy had before they got more entries.
    mtimes: HashMap<u64, i64>,
}

impl Repair<'_> {
    async fn run(mut self, missed: Vec<Attr>) -> Result<()> {
        let cloner = self.cloner;
        let mut files: Vec<(Attr, u64, Bytes)> = Vec::new();
        for attr in missed {
            if attr.kind() == FileKind::Directory {
                self.copy_directory(attr.ino, &attr).await?;
            } else {
                let directory = self.findings.uncopied[&attr.ino].0;
                self.copy_directory(directory, &attr).await?;
                let (parent, name) = self.place(attr.ino).await?;
                files.push((attr, parent, name));
            }
        }
        let mut added = stream::iter(files)
            .map(|(attr, parent, name)| add(cloner, attr, parent, name))
            .buffer_unordered(cloner.at_once);
        while added.try_next().await?.is_some() {}
        for (ino, mtime) in self.mtimes {
            let set = Op::SetAttr(v1::SetAttr {
                ino,
                mtime: Some(v1::SetTime {
                    to: Some(set_time::To::Nanos(mtime)),
                }),
                ..v1::SetAttr::default()
            });
            cloner.change(cloner.root(), set).await?;
        }
        Ok(())
    }

    /// Creates what the copy lacks of `directory` and its ancestors, to make a place for `missed`.
    async fn copy_directory(&mut self, mut directory: u64, missed: &Attr) -> Result<()> {
        let mut lacking = Vec::new();
        while !self.findings.copies.contains_key(&directory) {
            lacking.push(directory);
            directory = self.findings.uncopied[&directory].0;
        }
        while let Some(ino) = lacking.pop() {
            // Nobody knows whom a removed directory admitted, so its copy is private.
            let attr = self.cloner.unless_removed(ino).await?.unwrap_or(Attr {
                ino,
                kind: FileKind::Directory as i32,
                mode: UNFINISHED_MODE,
                flags: 0,
                rdev: 0,
                ..*missed
            });
            let (parent, name) = self.place(ino).await?;
            if let Copied::Directory(pair) = add(self.cloner, attr, parent, name).await? {
                self.cloner.dress(&attr, pair.target, None).await?;
                self.findings.copies.insert(ino, pair.target);
            }
        }
        Ok(())
    }

    /// The directory of the copy and the name for an inode whose own directory has been copied.
    async fn place(&mut self, ino: u64) -> Result<(u64, Bytes)> {
        let (directory, name) = self.findings.uncopied[&ino].clone();
        let parent = self.findings.copies[&directory];
        if let Entry::Vacant(unknown) = self.mtimes.entry(parent) {
            let (attr, _) = self.cloner.session.get_attr(Ino(parent)).await?;
            unknown.insert(attr.mtime);
        }
        Ok((parent, name))
    }
}

async fn add(cloner: &Cloner<'_>, attr: Attr, parent: u64, name: Bytes) -> Result<Copied> {
    cloner.source_changed.store(true, Ordering::Relaxed);
    cloner.bar.extend(1);
    match cloner.entry(&attr, parent, &name).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        copied => return copied,
    }
    // The file that had this name may have moved too, so its copy must stay.
    let name = Bytes::from(format!(".heliofs-moved-{}", attr.ino));
    cloner.entry(&attr, parent, &name).await
}
