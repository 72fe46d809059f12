//! A program makes, moves and removes names that are its own, and others list them. It has their directory to itself, or shares it with
//! programs before and after it.

use std::collections::BTreeSet;
use std::rc::Rc;

use heliofs_vfs::FsResult;
use rand::seq::IteratorRandom;

use super::Program;
use crate::invariants::listings::{self, Directory};
use crate::invariants::refusals;
use crate::machine::pause;

impl Program {
    /// Where the names of this number are.
    async fn place_of(&self, number: usize) -> FsResult<u64> {
        let shared_by = self.seen.sharers;
        self.mount
            .directory(&format!("tidy-{}", number / shared_by))
            .await
    }

    pub(super) async fn tidy(&self) -> FsResult<()> {
        let (directories, mut names) = (&self.seen.directories, BTreeSet::new());
        let number = directories.borrow().len();
        directories.borrow_mut().push(Directory {
            mount: Rc::clone(&self.mount),
            states: vec![names.clone()],
            answered: 0,
            synced: 0,
        });
        let place = self.place_of(number).await?;
        for change in 1..rand::random_range(2..10) {
            let (new, mut some) = (
                format!("{number}.{change}"),
                names.iter().cloned().sample(&mut rand::rng(), 2),
            );
            let (from, to) = match (rand::random_range(0..6), some.pop()) {
                (0, Some(from)) => (Some(from), None),
                (1, Some(from)) => (Some(from), Some(new)),
                (2, Some(from)) => (Some(from), some.pop()),
                _ => (None, Some(new)),
            };
            names.retain(|name| Some(name) != from.as_ref());
            names.extend(to.clone());
            directories.borrow_mut()[number].states.push(names.clone());
            tracing::info!(number, ?from, ?to, "{} changes", self.name);
            match (from, to) {
                (Some(from), Some(to)) => self.mount.rename(place, &from, &to).await?,
                (Some(from), None) => self.mount.unlink(place, &from).await?,
                (None, _) => {
                    self.mount
                        .open(place, &format!("{number}.{change}"), true)
                        .await?
                        .close()
                        .await?
                }
            }
            directories.borrow_mut()[number].answered = change;
            tracing::info!(number, ?names, "{} has changed", self.name);
            if rand::random_ratio(1, 8) {
                self.mount.sync_directory(place).await?;
                directories.borrow_mut()[number].synced = change;
            }
            pause(0..if rand::random_ratio(1, 3) { 300 } else { 2 }).await;
        }
        Ok(())
    }

    /// `is_last`: nothing is broken any more, and all programs have ended.
    pub(super) async fn list(&self, number: usize, is_last: bool) -> FsResult<()> {
        let directories = &self.seen.directories;
        let Some((answered, synced)) = directories
            .borrow()
            .get(number)
            .map(|it| (it.answered, it.synced))
        else {
            return Ok(());
        };
        // It may not be there yet, and must stay its program's own.
        if answered == 0 {
            return Ok(());
        }
        tracing::info!(number, "{} lists", self.name);
        let place = self.place_of(number).await?;
        let mut names = self.mount.list(place).await?;
        names.retain(|name| name.starts_with(&format!("{number}.")));
        tracing::info!(number, ?names, "{} has listed", self.name);
        let directory = &directories.borrow()[number];
        let least = if self.seen.harsh { synced } else { answered };
        listings::check(directory, least, &names);
        if is_last {
            let what = || format!("directory {number} lacks answered changes: it has {names:?}");
            refusals::check(&directory.mount, directory.may_show(answered, &names), what);
        }
        Ok(())
    }
}
