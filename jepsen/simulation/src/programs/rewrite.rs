//! A program writes over blocks of a file that is its own, and cuts it short. Others read it.

use std::rc::Rc;

use heliofs_vfs::FsResult;

use super::Program;
use crate::invariants::blocks::{BLOCK_BYTES, BLOCKS, Rewritten};
use crate::machine::pause;

impl Program {
    pub(super) async fn rewrite(&self) -> FsResult<()> {
        let files = &self.seen.rewritten;
        let number = files.borrow().len();
        files
            .borrow_mut()
            .push(Rewritten::new(Rc::clone(&self.mount)));
        let note = |note: &dyn Fn(&mut Rewritten)| note(&mut files.borrow_mut()[number]);
        let (place, name) = (
            self.place("rewrite", number as u64).await?,
            number.to_string(),
        );
        let mut open = self.mount.open(place, &name, true).await?;
        for value in 1..rand::random_range(2..12) {
            let from = rand::random_range(0..BLOCKS);
            if rand::random_ratio(1, 8) {
                let from = if rand::random() { from } else { 0 };
                tracing::info!(number, from, "{} cuts", self.name);
                note(&|file| file.begins(from..BLOCKS, 0));
                self.mount
                    .truncate(open.ino, (from * BLOCK_BYTES) as u64)
                    .await?;
                note(&|file| file.confirm(from..BLOCKS, true, true));
            } else {
                let to = rand::random_range(from..BLOCKS) + 1;
                tracing::info!(number, from, to, value, "{} writes", self.name);
                note(&|file| file.begins(from..to, value));
                let bytes = vec![value; (to - from) * BLOCK_BYTES];
                open.write_at((from * BLOCK_BYTES) as u64, bytes).await?;
            }
            if rand::random() {
                open.sync().await?;
                tracing::info!(number, "{} has synced", self.name);
                note(&|file| file.confirm(0..BLOCKS, true, self.shows_synced()));
            }
            if rand::random_ratio(1, 4) {
                open.close().await?;
                tracing::info!(number, "{} has closed", self.name);
                note(&|file| file.confirm(0..BLOCKS, false, !self.seen.harsh));
                open = self.mount.open(place, &name, true).await?;
            }
            pause(0..if rand::random_ratio(1, 3) { 400 } else { 3 }).await;
        }
        open.close().await?;
        note(&|file| file.confirm(0..BLOCKS, false, !self.seen.harsh));
        Ok(())
    }

    /// `is_last`: nothing is broken any more, and all programs have ended.
    pub(super) async fn read_rewritten(&self, number: usize, is_last: bool) -> FsResult<()> {
        let files = &self.seen.rewritten;
        let Some(least) = files.borrow().get(number).map(|file| file.least(is_last)) else {
            return Ok(());
        };
        tracing::info!(number, "{} reads", self.name);
        let bytes = self.content("rewrite", number as u64).await?;
        tracing::info!(number, "{} has read", self.name);
        files.borrow()[number].check(number, least, bytes.unwrap_or_default());
        Ok(())
    }
}
