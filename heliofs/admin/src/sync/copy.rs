//! [`Copier`]: copies and compares single objects, in bounded memory.

use std::cmp::Ordering;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use blockstore::StoreError;
use blockstore::object::marker::MARKER_NAME;
use blockstore::object::plain::{Headers, Part, Upload};
use blockstore::object::{PlainBucket, PlainObject, RateLimit};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use tokio::sync::Mutex;

use super::marker;
use super::overlap::{Cautions, Ends};
use super::place::{PIECE, Place, Reader, Trouble};
use super::plan::{Pair, Rules, Step, compare_seconds};
use super::source_links::{Change, SourceLinks};
use super::tree::{Link, Writer};

/// S3 takes 10,000 parts; room for a source that grew.
const PARTS_MAX: u64 = 9_000;

/// How often an object is begun anew that changes while it is read, or whose copy is not what was read.
const TRIES: usize = 3;

/// The age up to which an object may be of the store's current second, whose clock may be behind.
const RECENT: Duration = Duration::from_secs(10);

/// What came of one object.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Done {
    /// Of the copy, if one was made.
    pub(crate) copied: Option<u64>,
    /// Whether both sides were compared.
    pub(crate) checked: bool,
    /// They differ, and the rules let neither replace the other.
    pub(crate) differs: bool,
    /// Objects that were deleted, on either side.
    pub(crate) deleted: u64,
    /// The source's object was no longer there.
    pub(crate) lost: bool,
}

/// Both places, and how they are treated.
#[derive(Debug)]
pub(crate) struct Copier {
    pub(crate) source: Place,
    pub(crate) destination: Place,
    pub(crate) limit: Option<RateLimit>,
    pub(crate) check_new: bool,
    pub(crate) rules: Rules,
    pub(super) cautions: Cautions,
    pub(super) source_links: SourceLinks,
    pub(super) turns: Turns,
}

/// Keys that differ only in case share a lock.
#[derive(Debug)]
pub(super) struct Turns(Vec<Mutex<()>>);

impl Turns {
    pub(super) fn new() -> Self {
        Self(std::iter::repeat_with(Mutex::default).take(4096).collect())
    }

    fn of(&self, key: &str) -> &Mutex<()> {
        let hash = crc32fast::hash(key.to_lowercase().as_bytes());
        &self.0[hash as usize % self.0.len()]
    }
}

/// Where pieces of an object begin, and how long they are.
fn pieces(bytes: u64) -> impl Iterator<Item = (u64, u64)> {
    let length = PIECE.max(bytes.div_ceil(PARTS_MAX).next_multiple_of(1 << 20));
    (0..bytes.div_ceil(length)).map(move |n| (n * length, length.min(bytes - n * length)))
}

/// Compares a file's time with its destination's, as finely as that one seems to be stored. A copy
/// has the time of its source, truncated by its file system.
fn compare_times(source: i64, destination: i64) -> Ordering {
    let mut units = (0..=9).rev().map(|digits| 10_i64.pow(digits));
    let unit = units.find(|it| destination % it == 0).unwrap_or(1);
    source.div_euclid(unit).cmp(&destination.div_euclid(unit))
}

/// Waits until a change of a recent object would give it another time, which has whole seconds.
async fn outlast_second(modified: i64) {
    let modified = UNIX_EPOCH + Duration::from_nanos(modified.max(0).cast_unsigned());
    if !modified.elapsed().is_ok_and(|age| age > RECENT) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Copier {
    /// What the rules say about `pair`, with what only files can tell.
    pub(crate) fn decide(&self, pair: &Pair) -> Step {
        let rules = &self.rules;
        let Pair::Both(ours, theirs) = pair else {
            return rules.decide(pair);
        };
        let Some(tree) = self.destination.tree() else {
            // An object has the second of its upload, in which the source may have changed again.
            // A file with exactly that time was downloaded from it.
            let may_be_older = rules.update
                && compare_seconds(ours, theirs).is_eq()
                && (self.source.is_bucket() || ours.modified != theirs.modified);
            return match rules.decide(pair) {
                Step::Skip if rules.ignore_existing => Step::Skip,
                Step::Skip if may_be_older => Step::Check,
                // A multipart upload has the time at which it began, and `cp -p` ends by setting an
                // earlier one, so the source may be the newer one.
                Step::Skip if ours.bytes != theirs.bytes => Step::Compare,
                step => step,
            };
        };
        let times = if self.source.is_bucket() {
            compare_seconds(ours, theirs)
        } else {
            compare_times(ours.modified, theirs.modified)
        };
        // A link is no copy, because the same run may replace or delete its target. With
        // `--delete-src`, it may lead to the source, which `check_links` reports.
        let is_protected = rules.ignore_existing || rules.update && times.is_lt();
        if tree.was_link(&ours.key) && (rules.delete_dst || !is_protected) && !rules.delete_src {
            return Step::Copy;
        }
        rules.decide_both(times, ours.bytes != theirs.bytes)
    }

    /// Copies an object that the destination's listing lacks. A listing follows no link to a
    /// directory and may turn out to be unordered only later, so it does not justify overwriting
    /// what the rules protect.
    pub(crate) async fn add(&self, object: &PlainObject) -> Result<Done, Trouble> {
        let mut step = Step::Copy;
        let _turn;
        if let Some(tree) = self.destination.tree().filter(|_| self.rules.delete_src) {
            // If its disk ignores case, the file may be the only copy of another key.
            _turn = self.turns.of(&object.key).lock().await;
            let may_compare = !self.rules.force_update && !self.rules.ignore_existing;
            if may_compare && tree.find(&object.key).await?.is_some() {
                tree.check_detours(&object.key).await?;
                return self.run(Step::Compare, object).await;
            }
        }
        if (self.rules.update || self.rules.ignore_existing)
            && let Some(existing) = self.destination.find(&object.key).await?
        {
            if let Some(tree) = self.destination.tree() {
                tree.check_detours(&object.key).await?;
            }
            step = self.decide(&Pair::Both(object.clone(), existing));
        }
        self.run(step, object).await
    }

    /// Does `step` about `object`, the source's or (to be deleted) the destination's.
    pub(crate) async fn run(&self, step: Step, object: &PlainObject) -> Result<Done, Trouble> {
        let mut done = Done::default();
        if self.rules.update
            && self.source.is_bucket()
            && !matches!(step, Step::Skip | Step::DeleteDestination)
        {
            outlast_second(object.modified).await;
        }
        // An object's time has whole seconds, so only its ETag shows that it is the one that was read.
        let etag =
            match self.rules.delete_src && !matches!(step, Step::Skip | Step::DeleteDestination) {
                true => self.source.etag(object).await?,
                false => None,
            };
        match step {
            Step::Skip => return Ok(done),
            Step::DeleteDestination => {
                // The source's listing may turn out to be unordered or incomplete only later.
                if self.source.find(&object.key).await?.is_none() {
                    self.check_mounts(&object.key).await?;
                    self.check_not_dangling(&object.key).await?;
                    self.check_unlinked(&self.destination, &object.key).await?;
                    done.deleted = u64::from(self.destination.delete(object).await?);
                }
                return Ok(done);
            }
            _ if self.keeps_marker(object).await? => {
                done.checked = true;
                return Ok(done);
            }
            Step::Check | Step::Compare => {
                done.checked = true;
                match self.same(object).await {
                    Ok(true) => {}
                    Ok(false) if step == Step::Compare => {
                        done.differs = true;
                        return Ok(done);
                    }
                    Ok(false) => done.copied = Some(self.copy(object).await?),
                    Err(Trouble::Gone) => return self.gone(),
                    Err(trouble) => return Err(trouble),
                }
            }
            Step::Copy => match self.copy(object).await {
                Ok(bytes) => {
                    done.copied = Some(bytes);
                    done.checked = self.check_new;
                }
                Err(Trouble::Gone) => return self.gone(),
                Err(trouble) => return Err(trouble),
            },
        }
        if self.rules.delete_src {
            if let (Some(source), Some(destination)) = (self.source.tree(), self.destination.tree())
                && destination.leads_to(source, &object.key).await?
            {
                let why = "DST leads to this same file, so it is the only copy";
                return Err(Trouble::Failed(why.to_owned()));
            }
            self.check_links(&object.key, done.copied.is_some()).await?;
            self.check_headers(&object.key).await?;
            self.check_unlinked(&self.source, &object.key).await?;
            if let Some(tree) = self.destination.tree().filter(|_| done.copied.is_none()) {
                tree.flush(&object.key).await?;
            }
            if self
                .source
                .etag(object)
                .await?
                .is_some_and(|now| Some(now) != etag)
            {
                return Err(Trouble::Changed);
            }
            done.deleted = u64::from(self.source.delete_copied(object).await?);
        }
        Ok(done)
    }

    /// A move may have caused that itself, because a gateway shows a link as its target.
    fn gone(&self) -> Result<Done, Trouble> {
        if self.rules.delete_src && self.source.is_bucket() {
            let why = "it was gone before it was copied; it may have been a link to a moved file";
            return Err(Trouble::Failed(why.to_owned()));
        }
        Ok(Done {
            lost: true,
            ..Done::default()
        })
    }

    /// Fails if the source has a symbolic link to this file of `place`.
    async fn check_unlinked(&self, place: &Place, key: &str) -> Result<(), Trouble> {
        let links = &self.source_links;
        links.check(&self.source, place, key, Change::Delete).await
    }

    /// Fails if a copy would change what a symbolic link in the source shows.
    async fn check_replaceable(&self, key: &str) -> Result<(), Trouble> {
        let (from, to) = (&self.source, &self.destination);
        self.source_links
            .check(from, to, key, Change::Replace)
            .await
    }

    /// Fails unless the destination has the headers that may be needed to read the source's object.
    async fn check_headers(&self, key: &str) -> Result<(), Trouble> {
        if let Some(tree) = self.source.tree()
            && let Some(name) = tree.object_header(key).await?
        {
            return Err(Trouble::Failed(format!(
                "it stays at SRC, because its copy lacks the attribute {name}; name a gateway as SRC"
            )));
        }
        let Some(source) = self.source.bucket() else {
            return Ok(());
        };
        let headers = source.headers(key).await?;
        let Some(needed) = headers.missing_from(&Headers::default()) else {
            return Ok(());
        };
        let why = match self.destination.bucket() {
            None => format!(
                "a file cannot keep {needed}; delete the object yourself if you do not need that"
            ),
            Some(bucket) => {
                let copied = bucket.headers(key).await.map_err(at_destination)?;
                let Some(missing) = headers.missing_from(&copied) else {
                    return Ok(());
                };
                format!(
                    "its copy lacks {missing}; if an earlier run made that copy, add --force-update"
                )
            }
        };
        Err(Trouble::Failed(format!("it stays at SRC, because {why}")))
    }

    /// Fails unless the source still has the mounts above `key`.
    async fn check_mounts(&self, key: &str) -> Result<(), Trouble> {
        for path in Path::new(key).ancestors() {
            if let Some(tree) = self.source.tree()
                && self.cautions.source_mounts.contains_key(path)
            {
                let now = tree.stat(&path.to_string_lossy()).await;
                self.cautions
                    .check_mount(path, now.ok().map(|it| it.identity()))?;
            }
        }
        Ok(())
    }

    /// Fails if the source still has a link for `key`, whose target may only be unmounted.
    async fn check_not_dangling(&self, key: &str) -> Result<(), Trouble> {
        if let Some(tree) = self.source.tree()
            && let Some(link) = tree.dangling_link(key).await?
        {
            let link = link.display();
            return Err(Trouble::Failed(format!(
                "it is not deleted, because SRC has the dangling symbolic link {link}; restore its \
                 target, or remove it"
            )));
        }
        Ok(())
    }

    async fn keeps_marker(&self, object: &PlainObject) -> Result<bool, Trouble> {
        if Path::new(&object.key).ends_with(MARKER_NAME)
            && let Some(existing) = self.destination.find(&object.key).await?
        {
            let existing = marker::read(&self.destination, &existing).await?;
            let source = marker::read(&self.source, object).await?;
            return Ok(marker::stays(&object.key, &existing, &source));
        }
        Ok(false)
    }

    /// Fails unless the destination has a file of its own. A gateway shows a link as its target.
    async fn check_links(&self, key: &str, is_copied: bool) -> Result<(), Trouble> {
        let distrusts = self.cautions.distrusts_links;
        let why = match self.destination.tree() {
            Some(tree) => match tree.link(key).await? {
                None => return Ok(()),
                // The listings follow no such link, so the checks have not seen where it leads.
                Some(Link::Directory { may_be_in_volume }) if !(distrusts && may_be_in_volume) => {
                    let ends = Ends {
                        source: &self.source,
                        destination: &self.destination,
                    };
                    let directory = key.trim_end_matches(|it| it != '/');
                    return Ok(Box::pin(ends.probe(directory, directory)).await?);
                }
                Some(_) => "a symbolic link in DST may lead to this same file",
            },
            None if distrusts && !is_copied => {
                "DST may be only a link to this file; add --force-update"
            }
            _ => return Ok(()),
        };
        Err(Trouble::Failed(why.to_owned()))
    }

    /// Whether both sides have the same bytes.
    async fn same(&self, object: &PlainObject) -> Result<bool, Trouble> {
        let (key, limit) = (&object.key, self.limit.as_ref());
        let (ours, theirs) = futures::join!(
            self.source.open(key, object.bytes, limit),
            self.destination.open(key, object.bytes, None),
        );
        let ours = ours?;
        let theirs = match theirs {
            Err(Trouble::Gone) => return Ok(false),
            theirs => theirs?,
        };
        if ours.bytes() != theirs.bytes() {
            return Ok(false);
        }
        for (offset, length) in pieces(ours.bytes()) {
            let (ours, theirs) = futures::try_join!(
                ours.read(offset, length, limit),
                theirs.read(offset, length, None),
            )?;
            if ours != theirs {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies; how many bytes it were.
    async fn copy(&self, object: &PlainObject) -> Result<u64, Trouble> {
        self.check_replaceable(&object.key).await?;
        let mut tries = 1;
        loop {
            let outcome = match self.copy_once(object).await {
                Ok((bytes, sum)) if self.check_new => match self.holds(object, bytes, sum).await? {
                    true => Ok(bytes),
                    false => Err(Trouble::Failed(
                        "the copy differs from what was written, even after retries".to_owned(),
                    )),
                },
                Ok((bytes, _)) => Ok(bytes),
                Err(Trouble::Changed) => Err(Trouble::Changed),
                Err(trouble) => return Err(trouble),
            };
            match outcome {
                Err(trouble) if tries < TRIES => {
                    tracing::debug!(key = object.key, %trouble, "trying again");
                    tries += 1;
                }
                outcome => return outcome,
            }
        }
    }

    /// Whether the destination has these bytes.
    async fn holds(&self, object: &PlainObject, bytes: u64, sum: u32) -> Result<bool, Trouble> {
        let missing = |trouble| match trouble {
            Trouble::Gone => Trouble::Failed("the copy is missing".to_owned()),
            other => other,
        };
        let opened = self.destination.open(&object.key, bytes, None).await;
        let copy = opened.map_err(missing)?;
        let mut found = crc32fast::Hasher::new();
        for (offset, length) in pieces(copy.bytes()) {
            found.update(&copy.read(offset, length, None).await.map_err(missing)?);
        }
        Ok(copy.bytes() == bytes && found.finalize() == sum)
    }

    /// Copies; length and CRC32 of what was read.
    async fn copy_once(&self, object: &PlainObject) -> Result<(u64, u32), Trouble> {
        let limit = self.limit.as_ref();
        let source = self.source.open(&object.key, object.bytes, limit).await?;
        let sum = match (self.destination.bucket(), self.destination.tree()) {
            (Some(bucket), _) => {
                let sum = put(bucket, object, &source, limit).await?;
                // The object is newer than a change during its upload, which `--update` would skip.
                source.settle().await?;
                sum
            }
            (None, Some(tree)) => {
                let created = tree.create_copy(&object.key, self.source.tree()).await;
                let mut writer = created.map_err(in_tree)?;
                writer.may_delete = self.rules.delete_dst;
                write(writer, object, &source, limit).await?
            }
            (None, None) => unreachable!("a place is a bucket or a tree"),
        };
        Ok((source.bytes(), sum))
    }
}

/// The pieces of an object, the next one being read while one is written.
fn read<'a>(
    source: &'a Reader,
    limit: Option<&'a RateLimit>,
) -> impl Stream<Item = Result<Bytes, Trouble>> + 'a {
    stream::iter(pieces(source.bytes()))
        .map(move |(offset, length)| source.read(offset, length, limit))
        .buffered(2)
}

/// What is missing at the destination is no sign that the source's object is gone.
fn at_destination(error: StoreError) -> Trouble {
    Trouble::Failed(error.to_string())
}

async fn put(
    bucket: &PlainBucket,
    object: &PlainObject,
    source: &Reader,
    limit: Option<&RateLimit>,
) -> Result<u32, Trouble> {
    let described = source.headers().map(|it| bucket.with_headers(it));
    let bucket = described.as_ref().unwrap_or(bucket);
    let mut sum = crc32fast::Hasher::new();
    if source.bytes() <= PIECE {
        let bytes = source.read(0, source.bytes(), limit).await?;
        sum.update(&bytes);
        source.settle().await?;
        let stored = bucket.put(&object.key, bytes).await;
        stored.map_err(at_destination)?;
        return Ok(sum.finalize());
    }
    let upload = bucket.begin(&object.key).await.map_err(at_destination)?;
    let stored = put_parts(bucket, &upload, source, limit, &mut sum).await;
    let finished = match stored {
        Ok(parts) => bucket.finish(&upload, parts).await.map_err(at_destination),
        Err(trouble) => Err(trouble),
    };
    if let Err(trouble) = finished {
        if let Err(error) = bucket.abort(&upload).await {
            tracing::warn!(key = object.key, %error, "cannot abort a multipart upload, so its parts remain in the bucket");
        }
        return Err(trouble);
    }
    Ok(sum.finalize())
}

async fn put_parts(
    bucket: &PlainBucket,
    upload: &Upload,
    source: &Reader,
    limit: Option<&RateLimit>,
    sum: &mut crc32fast::Hasher,
) -> Result<Vec<Part>, Trouble> {
    let mut parts = Vec::new();
    let pieces = read(source, limit);
    futures::pin_mut!(pieces);
    while let Some(bytes) = pieces.next().await {
        let bytes = bytes?;
        sum.update(&bytes);
        let stored = bucket.put_part(upload, parts.len(), bytes).await;
        parts.push(stored.map_err(at_destination)?);
    }
    source.settle().await?;
    Ok(parts)
}

fn in_tree(error: std::io::Error) -> Trouble {
    Trouble::Failed(format!("DST: {error}"))
}

async fn write(
    mut writer: Writer,
    object: &PlainObject,
    source: &Reader,
    limit: Option<&RateLimit>,
) -> Result<u32, Trouble> {
    let mut sum = crc32fast::Hasher::new();
    let pieces = read(source, limit);
    futures::pin_mut!(pieces);
    while let Some(bytes) = pieces.next().await {
        let bytes = bytes?;
        sum.update(&bytes);
        writer.write(bytes).await.map_err(in_tree)?;
    }
    source.settle().await?;
    let committed = writer.commit(object.modified).await;
    committed.map_err(in_tree)?;
    Ok(sum.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_object_is_read_a_second_later() {
        let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_nanos()).unwrap();
        for (modified, seconds) in [(0, 0), (now, 1), (i64::MAX, 1)] {
            let began = tokio::time::Instant::now();
            outlast_second(modified).await;
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }

    #[test]
    fn pieces_cover_an_object_in_at_most_ten_thousand() {
        assert_eq!(pieces(0).count(), 0);
        assert_eq!(pieces(1).collect::<Vec<_>>(), [(0, 1)]);
        for bytes in [PIECE, PIECE + 1, 3 * PIECE - 1, 1 << 40, 5 << 40] {
            let all: Vec<_> = pieces(bytes).collect();
            assert!(all.len() <= 10_000);
            let mut end = 0;
            for (offset, length) in &all {
                assert_eq!(*offset, end);
                end += length;
            }
            assert_eq!(end, bytes);
            // All but the last are of one length.
            assert!(all.windows(2).rev().skip(1).all(|two| two[0].1 == two[1].1));
        }
    }
}
