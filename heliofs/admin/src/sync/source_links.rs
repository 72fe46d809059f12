//! Keeps a run from deleting or replacing what a symbolic link in the source leads to.

use std::collections::HashMap;
use std::io;

use tokio::sync::OnceCell;

use super::files::{Files, Stat};
use super::filter::Filters;
use super::place::{Place, Trouble};
use super::tree::{Tree, is_absent};

/// The keys of links, by the inode number of each entry that they lead to or through.
type Index = HashMap<u64, Vec<String>>;

/// What a run is about to do with an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Delete,
    Replace,
}

#[derive(Debug)]
pub(super) struct SourceLinks {
    /// `None`: the source is a single file.
    filters: Option<Filters>,
    /// The listing may reach a link only after its target. A walk ahead of it therefore finds all
    /// links, unless the run only adds files.
    index: OnceCell<io::Result<Index>>,
}

impl SourceLinks {
    pub(super) fn new(filters: Option<Filters>) -> Self {
        Self {
            filters,
            index: OnceCell::new(),
        }
    }

    /// Fails if a link in `source` leads to or through the entry `key` of `place`.
    pub(super) async fn check(
        &self,
        source: &Place,
        place: &Place,
        key: &str,
        change: Change,
    ) -> Result<(), Trouble> {
        let (Some(filters), Some(from), Some(tree)) = (&self.filters, source.tree(), place.tree())
        else {
            return Ok(());
        };
        if matches!(self.index.get(), Some(Ok(index)) if index.is_empty()) {
            return Ok(());
        }
        let Some(entry) = present(entry(tree, key).await)? else {
            return Ok(());
        };
        let rejection = |why: String| {
            let changed = match change {
                Change::Delete => "deleted",
                Change::Replace => "replaced",
            };
            Trouble::Failed(format!("it is not {changed}, because {why}"))
        };
        let index = self.index.get_or_init(|| index(from, filters)).await;
        let index = index
            .as_ref()
            .map_err(|error| rejection(format!("SRC may have a symbolic link to it: {error}")))?;
        for link in index.get(&entry.ino).into_iter().flatten() {
            if present(depends_on(from, link, tree, key).await)? != Some(true) {
                continue;
            }
            // A copy of the file itself changes nothing that the link shows.
            if change == Change::Replace && from.shared_file(key, tree, key).await?.is_some() {
                break;
            }
            return Err(rejection(format!(
                "the symbolic link {link} in SRC leads to it; run the command again once that \
                 link is gone"
            )));
        }
        Ok(())
    }
}

fn present<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if is_absent(&error) => Ok(None),
        found => found.map(Some),
    }
}

async fn entry(tree: &Tree, key: &str) -> io::Result<Stat> {
    let path = tree.path(key);
    tree.files().run(move |files| files.lstat(&path)).await
}

async fn index(source: &Tree, filters: &Filters) -> io::Result<Index> {
    let (tree, filters) = (source.clone(), filters.clone());
    let walk = move |files: &Files| {
        let mut index = Index::new();
        for link in tree.find_links(&|directory| filters.keeps(directory))? {
            for (entry, _) in present(files.follow(&tree.path(&link)))?.unwrap_or_default() {
                index.entry(entry.ino).or_default().push(link.clone());
            }
        }
        Ok(index)
    };
    source.files().run(walk).await
}

/// Whether the link `link` of `source` still needs the entry `key` of `tree`.
async fn depends_on(source: &Tree, link: &str, tree: &Tree, key: &str) -> io::Result<bool> {
    let (before, link) = (entry(tree, key).await?, source.path(link));
    let chain = source.files().run(move |it| it.follow(&link)).await?;
    let (after, path) = (entry(tree, key).await?, tree.path(key));
    let parent = tree.files().run(move |it| it.stat_parent(&path)).await?;
    Ok(chain.iter().any(|(found, directory)| {
        // A hard link in another directory is an entry of its own. Only one device proves that,
        // because the root of a mounted subdirectory has another number than it has in the volume.
        let is_elsewhere = directory.dev == parent.dev && directory.ino != parent.ino;
        found.is_file_of(&before, &after) && (found.nlink == 1 || !is_elsewhere)
    }))
}
