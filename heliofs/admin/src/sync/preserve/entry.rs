//! Synchronises one entry that is not a directory.

use std::ffi::OsStr;
use std::io;

use blockstore::object::marker::MARKER_NAME;
use rustix::fs::FileType;

use super::attributes::Attributes;
use super::directory::Directory;
use super::links::FirstName;
use super::node::{Node, same_version};
use super::{Change, Outcome, Run, content, doing, show};
use crate::sync::files::{File, Identity};
use crate::sync::marker;
use crate::sync::place::PIECE;

/// How often a file is copied before it counts as failed because it keeps changing.
const ATTEMPTS: u32 = 3;

/// The error for a source that changed. A read beyond a new end has the same kind.
fn changed() -> io::Error {
    let text = "it changed while it was being copied";
    io::Error::new(io::ErrorKind::UnexpectedEof, text)
}

/// The entry `name` of `directory`.
pub(super) struct Entry<'a> {
    pub(super) run: &'a Run,
    pub(super) directory: &'a Directory,
    pub(super) name: &'a OsStr,
}

impl Entry<'_> {
    pub(super) fn synchronise(&self) {
        let mut attempts = 1;
        let outcome = loop {
            match self.attempt() {
                Ok(outcome) => break outcome,
                Err(_) if self.run.stop.is_cancelled() => return,
                Err(error) if error.kind() != changed().kind() => break Outcome::failed(error),
                Err(_) if attempts == ATTEMPTS => break Outcome::failed(changed()),
                Err(_) => attempts += 1,
            }
        };
        self.run
            .record(&self.directory.path.join(self.name), outcome);
    }

    fn attempt(&self) -> io::Result<Outcome> {
        self.run.admit(0)?;
        let source = self.directory.source.child(self.name);
        let Some(source) = source.map_err(doing("open it"))? else {
            return Ok(Outcome::lost());
        };
        if source.stat.is_dir() {
            return Err(changed());
        }
        let group = self.run.links.group(&source);
        let mut first = group.as_ref().map(|group| group.lock());
        let mut existing = self.directory.existing(self.name)?;
        if self.is_left_alone(&source, existing.as_ref())
            || self.keeps_marker(&source, existing.as_ref())?
        {
            return Ok(Outcome::default());
        }
        if existing.take_if(|it| it.stat.is_dir()).is_some() {
            self.run.remove_obstacle(self.directory, self.name)?;
        }
        if let Some(Some(first)) = first.as_deref() {
            return self.link(first, &source, existing.map(|it| it.identity()));
        }
        let (outcome, copy) = self.update_or_copy(&source, existing)?;
        if let Some(first) = &mut first {
            **first = Some(FirstName {
                path: self.directory.path.join(self.name),
                source: source.stat,
                copy,
            });
        }
        Ok(outcome)
    }

    fn is_left_alone(&self, source: &Node, existing: Option<&Node>) -> bool {
        existing.map_or(self.run.options.rules.existing, |existing| {
            self.run.protects(existing, source)
        })
    }

    fn keeps_marker(&self, source: &Node, existing: Option<&Node>) -> io::Result<bool> {
        let Some(existing) = existing.filter(|_| self.name == MARKER_NAME) else {
            return Ok(false);
        };
        let read = |node: &Node| match node.kind() {
            FileType::RegularFile => node.open()?.read(0, node.stat.len.min(PIECE) as usize),
            _ => Ok(bytes::Bytes::new()),
        };
        let key = show(&self.directory.path.join(self.name));
        Ok(marker::stays(&key, &read(existing)?, &read(source)?))
    }

    /// Makes this entry another name of the copy that `first` describes.
    fn link(
        &self,
        first: &FirstName,
        source: &Node,
        existing: Option<Identity>,
    ) -> io::Result<Outcome> {
        // This also detects a new file that has taken over the inode number.
        if !same_version(&first.source, &source.stat) {
            return Err(changed());
        }
        if existing.is_some() && existing == first.copy {
            return Ok(Outcome::default());
        }
        if self.run.options.dry_run {
            return Ok(Outcome::of(Change::Link));
        }
        let what = format!("link it to {}", show(&first.path));
        let mut target = self.run.destination.clone();
        for name in &first.path {
            let next = target.map(|directory| directory.child(name)).transpose();
            target = next.map_err(doing(&what))?.flatten();
        }
        let target = target.filter(|target| Some(target.identity()) == first.copy);
        let target = target.ok_or_else(|| doing(&what)(io::Error::other("that was replaced")))?;
        self.directory.replace(self.name, |directory, name| {
            directory.link(name, &target).map_err(doing(&what))
        })?;
        Ok(Outcome::of(Change::Link))
    }

    /// Also returns the identity of the copy, unless a dry run would have created it.
    fn update_or_copy(
        &self,
        source: &Node,
        existing: Option<Node>,
    ) -> io::Result<(Outcome, Option<Identity>)> {
        let attributes = Attributes::of(source, self.run.preserve)?;
        let mut outcome = Outcome::default();
        if let Some(copy) = existing
            && self.has_content(source, &copy, &mut outcome)?
            && self.run.links.claim(&copy, source)
        {
            if attributes.are_on(&copy)? {
                return Ok((outcome, Some(copy.identity())));
            }
            if self.may_update(source, &attributes, &copy)? {
                if !self.run.options.dry_run {
                    self.directory.begin_change();
                    outcome.problems = attributes.apply(&copy)?;
                }
                outcome.change = outcome.problems.is_empty().then_some(Change::Update);
                return Ok((outcome, Some(copy.identity())));
            }
        }
        outcome.change = Some(Change::Copy);
        if source.stat.is_file() {
            outcome.bytes = source.stat.len;
        }
        if self.run.options.dry_run {
            return Ok((outcome, None));
        }
        // The file stays open, and therefore locked, until it has its name.
        let (copy, _file) = self.directory.replace(self.name, |directory, name| {
            let (copy, file) = if source.stat.is_file() {
                let (copy, file) = self.create_file(source, directory, name)?;
                (copy, Some(file))
            } else {
                (Self::create_special(source, directory, name)?, None)
            };
            outcome.problems = attributes.apply(&copy)?;
            // After a crash, a file with the right size and time must also have its content.
            if let Some(file) = &file {
                file.sync_all().map_err(doing("flush its copy"))?;
            }
            Ok((copy, file))
        })?;
        Ok((outcome, Some(copy.identity())))
    }

    /// Whether `copy` may get the attributes of `source` in place.
    fn may_update(&self, source: &Node, attributes: &Attributes, copy: &Node) -> io::Result<bool> {
        // Another name may be outside the tree, such as in a backup. And whoever has the old copy
        // open for writing must not end up with a privileged program.
        if copy.stat.nlink > 1 || attributes.are_privileged() {
            return Ok(false);
        }
        // Any user can imitate a size and a time, so they must not decide who owns which content.
        Ok(!source.stat.is_file() || self.compare(source, copy)?)
    }

    fn compare(&self, source: &Node, copy: &Node) -> io::Result<bool> {
        let ours = source.open().map_err(doing("read it"))?;
        let theirs = copy.open().map_err(doing("read its copy"))?;
        let admit = |bytes| self.run.admit(bytes);
        content::equal(&ours, &theirs, source.stat.len, &admit)
    }

    /// Whether `copy` differs from `source` at most in its attributes.
    fn has_content(&self, source: &Node, copy: &Node, outcome: &mut Outcome) -> io::Result<bool> {
        let rules = &self.run.options.rules;
        if rules.force_update || source.kind() != copy.kind() {
            return Ok(false);
        }
        match source.kind() {
            FileType::Symlink => Ok(source.target()? == copy.target()?),
            FileType::RegularFile if !same_version(&source.stat, &copy.stat) => Ok(false),
            FileType::RegularFile if rules.check_all => {
                outcome.checked = true;
                self.compare(source, copy)
            }
            _ => Ok(source.stat.rdev == copy.stat.rdev),
        }
    }

    /// Creates a private copy of `source` as the entry `name` of `directory`.
    fn create_special(source: &Node, directory: &Node, name: &OsStr) -> io::Result<Node> {
        let created = directory.create_like(name, source);
        created.map_err(doing("create its copy"))?;
        // Somebody who can write the directory could have put their own choice under the name.
        let is_ours = |copy: &Node| copy.kind() == source.kind() && copy.stat.nlink == 1;
        let copy = directory.child(name)?.filter(is_ours);
        copy.ok_or_else(|| io::Error::other("another program replaced its copy"))
    }

    fn create_file(
        &self,
        source: &Node,
        directory: &Node,
        name: &OsStr,
    ) -> io::Result<(Node, File)> {
        let reader = source.open().map_err(doing("read it"))?;
        let (copy, file) = directory.create(name).map_err(doing("create its copy"))?;
        file.claim();
        let admit = |bytes| self.run.admit(bytes);
        content::copy(&reader, &source.stat, &file, &admit)?;
        let verified = !self.run.options.check_new || {
            file.sync_all().map_err(doing("flush its copy"))?;
            // Without this, the kernel would serve the comparison from its cache.
            file.drop_pages()?;
            content::equal(&reader, &file, source.stat.len, &admit)?
        };
        if !same_version(&reader.stat()?, &source.stat) {
            return Err(changed());
        }
        match verified {
            true => Ok((copy, file)),
            false => Err(io::Error::other(
                "its copy has other content when read back",
            )),
        }
    }
}
