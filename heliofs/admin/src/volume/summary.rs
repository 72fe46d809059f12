//! Sums up the usage of directory trees, and finds their largest entries.

use std::pin::Pin;

use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{Attr, FileKind, FsError};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::{ClientError, Session};
use serde::Serialize;

use super::paths::{self, Place};

/// Entries of a directory per question.
const ENTRIES: u32 = 4096;

/// Subtrees that the server walks at once for us.
const AT_ONCE: usize = 8;

/// Deepest tree that is shown; each level makes the server walk everything once more.
const DEPTH_MAX: u32 = 10;

/// How much detail a summary has. The default is the totals alone.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct SummaryOptions {
    /// The number of levels to list below each path, up to 10.
    pub depth: u32,
    /// The number of entries to list for each directory, largest first.
    pub entries: usize,
}

impl SummaryOptions {
    /// Checks the options without contacting a cluster.
    ///
    /// # Errors
    ///
    /// Fails if the depth is above 10.
    pub fn validate(&self) -> Result {
        if self.depth > DEPTH_MAX {
            return Err(
                Error::usage(format!("a depth of {} is too large", self.depth)).hint(format!(
                    "use at most {DEPTH_MAX}, or start from a subdirectory"
                )),
            );
        }
        Ok(())
    }
}

/// The totals of a file or a directory tree.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Usage {
    /// The sum of the files' sizes.
    pub size_bytes: u64,
    /// The bytes that the files store, which excludes holes.
    pub stored_bytes: u64,
    /// The number of directories.
    pub directories: u64,
    /// The number of files.
    pub files: u64,
}

/// A file, or a directory with everything below it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Node {
    /// The path that was requested, or the entry's name if this is a child.
    pub path: String,
    /// Whether it is a directory.
    pub directory: bool,
    /// Its totals.
    #[serde(flatten)]
    pub sum: Usage,
    /// Its largest entries, largest first.
    pub children: Vec<Node>,
    /// The entries that are not in `children`, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub others: Option<Others>,
}

/// The smaller entries of a directory.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct Others {
    /// How many there are.
    pub entries: usize,
    /// Their totals.
    #[serde(flatten)]
    pub sum: Usage,
}

/// Summarizes each of `places`. A directory that is deleted meanwhile is left out.
///
/// # Errors
///
/// Fails if the options are invalid, a path does not exist, or the cluster cannot be reached.
pub async fn summarize(
    target: &Target,
    places: &[Place],
    options: &SummaryOptions,
) -> Result<Vec<Node>> {
    options.validate()?;
    let session = target.session(true).await?;
    let outcome = async {
        let mut nodes = Vec::new();
        for place in places {
            let attr = paths::walk(&session, &place.inside)
                .await?
                .ok_or_else(|| Error::no_file(&place.shown))?;
            nodes.extend(look(&session, place.shown.clone(), attr, options, options.depth).await?);
        }
        Ok(nodes)
    }
    .await;
    session.detach().await;
    outcome
}

/// Looks at one inode; `None`: it is gone meanwhile.
fn look<'a>(
    session: &'a Session,
    name: String,
    attr: Attr,
    options: &'a SummaryOptions,
    depth: u32,
) -> Pin<Box<dyn Future<Output = Result<Option<Node>>> + Send + 'a>> {
    Box::pin(async move {
        let directory = attr.kind() == FileKind::Directory;
        let sum = match directory {
            true => match session.summary(Ino(attr.ino)).await {
                Ok(sum) => Usage {
                    size_bytes: sum.size_bytes,
                    stored_bytes: sum.allocated_bytes,
                    directories: sum.directories,
                    files: sum.files,
                },
                Err(ClientError::Verdict(FsError::Stale)) => return Ok(None),
                Err(error) => return Err(error.into()),
            },
            false => Usage {
                files: 1,
                size_bytes: attr.size,
                stored_bytes: attr.allocated,
                ..Usage::default()
            },
        };
        let mut node = Node {
            path: name,
            directory,
            sum,
            children: Vec::new(),
            others: None,
        };
        if directory && depth > 0 {
            let entries = entries(session, Ino(attr.ino)).await?;
            let found: Vec<Option<Node>> = futures::stream::iter(entries)
                .map(|(name, attr)| look(session, name, attr, options, depth - 1))
                .buffered(AT_ONCE)
                .try_collect()
                .await?;
            node.children = found.into_iter().flatten().collect();
            node.children
                .sort_by(|a, b| (b.sum.size_bytes, &a.path).cmp(&(a.sum.size_bytes, &b.path)));
            let rest = node
                .children
                .split_off(options.entries.min(node.children.len()));
            if !rest.is_empty() {
                let mut sum = Usage::default();
                for other in &rest {
                    sum.files += other.sum.files;
                    sum.directories += other.sum.directories;
                    sum.size_bytes += other.sum.size_bytes;
                    sum.stored_bytes += other.sum.stored_bytes;
                }
                node.others = Some(Others {
                    entries: rest.len(),
                    sum,
                });
            }
        }
        Ok(Some(node))
    })
}

async fn entries(session: &Session, ino: Ino) -> Result<Vec<(String, Attr)>> {
    let (mut all, mut after) = (Vec::new(), 0);
    loop {
        let (page, _) = session.read_dir(ino, after, ENTRIES, true).await?;
        let last = page.entries.last().map(|entry| entry.cookie);
        for entry in page.entries {
            let attr = match entry.attr {
                Some(attr) => attr,
                // A mount holds data of it back: asked for by itself, it is told to store them first.
                None => match session.get_attr(Ino(entry.ino)).await {
                    Ok((attr, _)) => attr,
                    Err(ClientError::Verdict(FsError::Stale)) => continue,
                    Err(error) => return Err(error.into()),
                },
            };
            all.push((String::from_utf8_lossy(&entry.name).into_owned(), attr));
        }
        match last {
            Some(last) if !page.end => after = last,
            _ => return Ok(all),
        }
    }
}
