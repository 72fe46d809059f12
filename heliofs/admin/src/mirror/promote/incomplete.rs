//! Which files of a mirror refer to objects that are not in its own bucket.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use heliofs_sdk::Result;
use heliofs_sdk::internal::Target;
use meta_client::{ClientError, Session};
use serde::ser::{SerializeMap, Serializer};

use crate::volume::segments;

/// Files whose names are looked for, and told in JSON.
const NAMED_MAX: usize = 10_000;

/// Questions about files under way at once.
const ASKED_AT_ONCE: usize = 32;

/// Segments that are asked for by id; with more, all extents are asked for and looked through here.
const ASKED_BY_ID_MAX: usize = 2000;

/// How often a promoted volume is asked whether its inline data is restored.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// The files that need objects which only the source bucket has.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Incomplete {
    /// How many there are. Among the first 10,000, deleted files that are still open do not count.
    pub files: u64,
    /// The paths of up to 10,000 of them, in inode order.
    pub names: Vec<String>,
}

/// Serializes the result of a search as two fields, which are null if there is no result.
pub(super) fn as_fields<S: Serializer>(
    found: &Option<Incomplete>,
    to: S,
) -> Result<S::Ok, S::Error> {
    let mut fields = to.serialize_map(Some(2))?;
    fields.serialize_entry("incomplete_files", &found.as_ref().map(|it| it.files))?;
    fields.serialize_entry("incomplete_file_names", &found.as_ref().map(|it| &it.names))?;
    fields.end()
}

impl Incomplete {
    /// Like [`Self::find`], once a promoted volume has restored the inline data that it has kept.
    pub(super) async fn remaining(target: &Target) -> Result<Self> {
        loop {
            let all = target.cluster.mirror_status(Some(&target.volume)).await?;
            let copies = all.into_iter().find_map(|status| status.copies);
            if copies.is_none_or(|it| it.kept_inline_bytes == 0) {
                return Self::find(target).await;
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Looks for all of them, in pages: one pass over the volume's extents.
    pub(super) async fn find(target: &Target) -> Result<Self> {
        let mut missing = BTreeSet::new();
        let mut after = Some(0);
        while let Some(from) = after {
            let page = target
                .cluster
                .list_missing(&target.volume, false, from)
                .await?;
            missing.extend(page.0.iter().map(|listed| listed.segment));
            after = page.1;
        }
        if missing.is_empty() {
            return Ok(Self::default());
        }
        let session = target.session(true).await?;
        let found = Self::of(&session, &missing).await;
        session.detach().await;
        found
    }

    async fn of(session: &Session, missing: &BTreeSet<u64>) -> Result<Self> {
        let asked = v1::FindExtents {
            segments: match missing.len() > ASKED_BY_ID_MAX {
                true => Vec::new(),
                false => missing.iter().copied().collect(),
            },
            omits_kept: true,
            ..v1::FindExtents::default()
        };
        // The first byte of each file that is not here; extents come by inode.
        let mut files: Vec<(u64, u64)> = Vec::new();
        let mut count = 0;
        let mut last = None;
        segments::find_extents(session, asked, |ino, extent| {
            if !missing.contains(&extent.segment) {
                return;
            }
            if last.replace(ino) != Some(ino) {
                count += 1;
                if files.len() < NAMED_MAX {
                    files.push((ino, extent.offset));
                }
            } else if let Some((of, first)) = files.last_mut()
                && *of == ino
            {
                *first = extent.offset.min(*first);
            }
        })
        .await?;
        let unnamed = count - files.len() as u64;
        let names = files.into_iter().map(|(ino, first)| async move {
            let ino = Ino(ino);
            match session.get_attr(ino).await {
                // What was cut off, and is not erased yet.
                Ok((attr, _)) if attr.size <= first => Ok(None),
                Ok(_) => session.path_of(ino).await,
                Err(ClientError::Verdict(_)) => Ok(None),
                Err(error) => Err(error),
            }
        });
        let names = futures::stream::iter(names).buffered(ASKED_AT_ONCE);
        let names = names.try_collect::<Vec<Option<String>>>().await?;
        let names: Vec<String> = names.into_iter().flatten().collect();
        Ok(Self {
            files: names.len() as u64 + unnamed,
            names,
        })
    }
}
