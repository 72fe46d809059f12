//! A program sets the mode, owner and times of a new file before it closes it, as `tar` does.
//! Others look at them.

use heliofs_vfs::FsResult;

use super::{LENGTHS, Program};
use crate::invariants::attributes::{Expected, any_change};
use crate::machine::pause;

impl Program {
    pub(super) async fn extract(&self) -> FsResult<()> {
        let (files, mount) = (&self.seen.extracted, &self.mount);
        let number = files.borrow().len();
        files.borrow_mut().push(None);
        let place = self.place("extract", number as u64).await?;
        let open = mount.open(place, &number.to_string(), true).await?;
        let (mut expected, mut size) = (Expected::default(), 0);
        for _ in 0..rand::random_range(1..7) {
            if rand::random_ratio(1, 3) {
                let length = LENGTHS[rand::random_range(0..LENGTHS.len())];
                tracing::info!(number, length, "{} writes", self.name);
                open.write_at(size, vec![1; length as usize]).await?;
                size += length;
                expected.written();
            } else {
                let change = any_change();
                tracing::info!(number, ?change, "{} sets attributes", self.name);
                mount.set_attr(open.ino, change).await?;
                expected.set(change);
            }
            expected.check(&self.name, &mount.fs.get_attr(open.ino).await?.attr);
            pause(0..if rand::random_ratio(1, 8) { 1_500 } else { 3 }).await;
        }
        // Only a mount that defers may lose a file that it has closed.
        if self.seen.harsh && mount.defers {
            open.store().await?;
        }
        open.close().await?;
        tracing::info!(number, "{} has extracted", self.name);
        files.borrow_mut()[number] = Some(expected);
        Ok(())
    }

    pub(super) async fn stat_extracted(&self, number: usize) -> FsResult<()> {
        let Some(expected) = self.seen.extracted.borrow().get(number).copied().flatten() else {
            return Ok(());
        };
        let place = self.place("extract", number as u64).await?;
        let open = self.mount.open(place, &number.to_string(), false).await?;
        expected.check(&self.name, &self.mount.fs.get_attr(open.ino).await?.attr);
        open.close().await
    }
}
