//! A program writes a file under a temporary path and publishes it without fsync. Others read it.

use heliofs_jepsen::stream;
use heliofs_vfs::{Errno, FsResult};

use super::{LENGTHS, Program};
use crate::invariants::published;
use crate::machine::pause;
use crate::mount::Mount;

/// One file, and how it gets its final path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checkpoint {
    number: u64,
    length: u64,
    method: Method,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Method {
    Rename,
    Link,
    /// The directory this many levels above the file is renamed.
    RenameAncestor(usize),
}

impl Checkpoint {
    pub(crate) fn new(number: u64, method: Method) -> Self {
        Self {
            number,
            length: LENGTHS[rand::random_range(0..LENGTHS.len())],
            method,
        }
    }

    fn depth(self) -> usize {
        match self.method {
            Method::Rename | Method::Link => 0,
            Method::RenameAncestor(depth) => depth,
        }
    }

    fn content(self) -> Vec<u8> {
        stream::text(self.number, 0, self.length)
    }

    /// Writes the file and publishes it in the directory `place`.
    pub(crate) async fn publish(self, mount: &Mount, place: u64) -> FsResult<()> {
        let (temporary, target) = (format!("{}.tmp", self.number), self.number.to_string());
        let (mut parent, mut name) = (place, temporary.as_str());
        // Every other link comes from another directory, as in a Maildir.
        let is_across = self.method == Method::Link && !self.number.is_multiple_of(2);
        for _ in 0..self.depth() + usize::from(is_across) {
            (parent, name) = (mount.directory_in(parent, name).await?, "part");
        }
        let open = mount.open(parent, name, true).await?;
        let ino = open.ino;
        open.write_at(0, self.content()).await?;
        open.close().await?;
        if rand::random() {
            pause(0..200).await;
        }
        tracing::info!(ino, "{self:?} is being published");
        if self.method == Method::Link {
            mount.hard_link(ino, place, &target).await?;
            return mount.unlink(parent, name).await;
        }
        mount.rename(place, &temporary, &target).await
    }

    /// Checks that the file is whole if it is published. Returns whether it is published.
    pub(crate) async fn verify(self, mount: &Mount, place: u64) -> FsResult<bool> {
        let target = self.number.to_string();
        let found = match mount.find(place, &target).await {
            Err(Errno::NOENT) => None,
            Err(error) => return Err(error),
            Ok(top) => match self.read_below(mount, top).await {
                Err(Errno::NOENT) => Some(Vec::new()),
                read => Some(read?),
            },
        };
        let is_published = found.is_some();
        published::check(self, &self.content(), found);
        Ok(is_published)
    }

    async fn read_below(self, mount: &Mount, mut ino: u64) -> FsResult<Vec<u8>> {
        for _ in 0..self.depth() {
            ino = mount.find(ino, "part").await?;
        }
        mount.open_found(ino).await?.read_all().await
    }
}

impl Program {
    pub(super) async fn checkpoint(&self) -> FsResult<()> {
        let ancestor = Method::RenameAncestor(rand::random_range(1..3));
        let method = [Method::Rename, Method::Link, ancestor][rand::random_range(0..3)];
        let number = self.seen.checkpoints.borrow().len() as u64;
        let checkpoint = Checkpoint::new(number, method);
        self.seen.checkpoints.borrow_mut().push(checkpoint);
        let place = self.place("checkpoint", number).await?;
        checkpoint.publish(&self.mount, place).await
    }

    pub(super) async fn read_checkpoint(&self, number: u64) -> FsResult<()> {
        let Some(checkpoint) = self.seen.checkpoints.borrow().get(number as usize).copied() else {
            return Ok(());
        };
        let place = self.place("checkpoint", number).await?;
        checkpoint.verify(&self.mount, place).await.map(drop)
    }
}
