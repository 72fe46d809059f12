//! All programs write over one file, without a lock.

use std::rc::Rc;

use heliofs_vfs::FsResult;

use super::{LENGTHS, Program};
use crate::invariants::covering::{self, Write};

impl Program {
    pub(super) async fn overwrite(&self) -> FsResult<()> {
        let seen = &self.seen;
        let write = Rc::new(Write {
            mount: Rc::clone(&self.mount),
            begun: seen.now(),
            closed: None.into(),
            confirmed: None.into(),
        });
        let number = seen.writes.borrow().len();
        seen.writes.borrow_mut().push(Rc::clone(&write));
        tracing::info!("{} writes {number}", self.name);
        let open = self
            .mount
            .open(self.place("shared", 0).await?, "0", true)
            .await?;
        let copies = LENGTHS[rand::random_range(0..2)] as usize / size_of::<usize>();
        open.write_at(0, number.to_be_bytes().repeat(copies))
            .await?;
        if rand::random_ratio(1, 3) {
            open.sync().await?;
            write.closed.set(Some(seen.now()));
            write
                .confirmed
                .set(write.closed.get().filter(|_| self.shows_synced()));
        }
        open.close().await?;
        let closed = Some(seen.now());
        write.closed.set(write.closed.get().or(closed));
        if !seen.harsh {
            write.confirmed.set(write.confirmed.get().or(closed));
        }
        tracing::info!(confirmed = ?write.confirmed.get(), "{} has written {number}", self.name);
        Ok(())
    }

    pub(super) async fn read_overwritten(&self) -> FsResult<()> {
        let begun = self.seen.now();
        tracing::info!(?begun, "{} reads", self.name);
        let bytes = self.content("shared", 0).await?.unwrap_or_default();
        let found = bytes.first_chunk().copied().map(usize::from_be_bytes);
        tracing::info!(?found, "{} has read", self.name);
        covering::check(&self.seen.writes.borrow(), &self.mount, begun, found);
        Ok(())
    }
}
