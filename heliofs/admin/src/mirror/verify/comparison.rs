//! Compares a mirror with its source, record by record, at one position.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::text::span;
use heliofs_proto::v1::{CopyBegin, StoredRecord};
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterError, VolumeCopy};
use meta_core::keys::{self, Tag};
use serde::Serialize;

/// Differences that are told.
const TOLD_MAX: usize = 100;

/// How often the mirror is held: with more it would fall behind for the sake of being looked at.
const ROUNDS_MAX: u32 = 5;

/// One side's records, in key order.
pub(super) struct Side {
    copy: VolumeCopy,
    begin: CopyBegin,
    records: VecDeque<StoredRecord>,
    ended: bool,
}

impl Side {
    pub(super) async fn open(cluster: &Cluster, volume: &str) -> Result<Self> {
        Self::begin(cluster.copy_volume(volume).await?).await
    }

    async fn begin(mut copy: VolumeCopy) -> Result<Self> {
        let first = copy.next().await?;
        let begin = first.and_then(|frame| frame.begin);
        let begin = begin.ok_or_else(|| Error::new("the metadata stream has no header"))?;
        Ok(Self {
            copy,
            begin,
            records: VecDeque::new(),
            ended: false,
        })
    }

    pub(super) fn position(&self) -> Position {
        self.begin.position.map(Position::from).unwrap_or_default()
    }

    /// Makes sure that the next record is there, if there is one.
    async fn fill(&mut self) -> Result<()> {
        while self.records.is_empty() && !self.ended {
            let frame = self.copy.next().await?;
            let frame =
                frame.ok_or_else(|| Error::new("the metadata stream ended early; try again"))?;
            self.records.extend(frame.records);
            self.ended = frame.end.is_some();
        }
        Ok(())
    }
}

/// What a key is of, as people would say it.
fn name(key: &bytes::Bytes) -> String {
    let Some(tag) = Tag::of(key) else {
        return format!("unknown key {}", hex::encode(key));
    };
    let number = |index| keys::number(key, index).unwrap_or_default();
    let text = || String::from_utf8_lossy(&keys::name_of(key)).into_owned();
    match tag {
        Tag::Head => "head".to_owned(),
        Tag::Settings => "settings".to_owned(),
        Tag::Counters => "counters".to_owned(),
        Tag::Inode => format!("inode {}", number(0)),
        Tag::Name => format!("entry `{}` of directory {}", text(), number(0)),
        Tag::Cookie => format!("entry {} of directory {}", number(1), number(0)),
        Tag::Extent => format!("extent of inode {} at {}", number(0), number(1)),
        Tag::Symlink => format!("symlink {}", number(0)),
        Tag::Xattr => format!("attribute `{}` of inode {}", text(), number(0)),
        Tag::Erase => format!("erased ranges of inode {}", number(0)),
        Tag::Segment => format!("segment {:016x}", number(0)),
        Tag::SegmentBlock => format!("segment block {:x}", number(0)),
        Tag::Orphan => format!("orphan {}", number(0)),
        Tag::RemoveTree => format!("tree removal {} at directory {}", number(0), number(1)),
        Tag::Session if keys::is_retention(key) => "retention".to_owned(),
        Tag::Session if keys::is_keepers(key) => "copies in progress".to_owned(),
        Tag::Session if keys::number(key, 0).is_none() => "reservations".to_owned(),
        Tag::Session if number(0) == 0 => format!("inline appends of inode {}", number(1)),
        Tag::Session if meta_core::claims::is_key(key) => "claims of sessions".to_owned(),
        Tag::Session => format!("session {:016x}", number(0)),
        Tag::Mount if number(0) == 0 => "reservations".to_owned(),
        Tag::Mount => format!("mount {:016x}", number(0)),
        Tag::Reply => format!("reply {} of session {:016x}", number(1), number(0)),
        Tag::Quota => format!("quota {}/{}", number(0), number(1)),
        Tag::QuotaWalk => format!("walk of quota {} at directory {}", number(0), number(1)),
    }
}

/// The result of a comparison.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Found {
    /// How many records were compared.
    pub records: u64,
    /// How many of them differ.
    pub differ: u64,
    /// The first 100 differences, in key order.
    pub differences: Vec<Difference>,
}

/// A record that differs.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Difference {
    /// What the record describes, such as `inode 7`.
    pub record: String,
    /// Its key, in hex.
    pub key: String,
    /// The part of the volume's digest that covers it.
    pub bucket: u8,
    /// `another value`, `missing at the mirror` or `only at the mirror`.
    pub how: &'static str,
}

impl Found {
    fn differs(&mut self, key: &bytes::Bytes, how: &'static str) {
        self.differ += 1;
        if self.differences.len() < TOLD_MAX {
            self.differences.push(Difference {
                record: name(key),
                key: hex::encode(key),
                bucket: meta_core::digest::bucket(key),
                how,
            });
        }
    }
}

pub(super) async fn compare(source: &mut Side, mirror: &mut Side) -> Result<Found> {
    let mut found = Found::default();
    loop {
        source.fill().await?;
        mirror.fill().await?;
        let order = match (source.records.front(), mirror.records.front()) {
            (None, None) => return Ok(found),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(one), Some(other)) => one.key.cmp(&other.key),
        };
        found.records += 1;
        let one = match order {
            Ordering::Less | Ordering::Equal => source.records.pop_front(),
            Ordering::Greater => None,
        };
        let other = match order {
            Ordering::Greater | Ordering::Equal => mirror.records.pop_front(),
            Ordering::Less => None,
        };
        match (one, other) {
            (Some(one), Some(other)) if one.value != other.value => {
                found.differs(&one.key, "another value");
            }
            (Some(one), None) => found.differs(&one.key, "missing at the mirror"),
            (None, Some(other)) => found.differs(&other.key, "only at the mirror"),
            _ => {}
        }
    }
}

/// A mirror and its source.
pub struct Volumes<'a> {
    /// The source's cluster.
    pub source: &'a Cluster,
    /// The volume's name there.
    pub source_name: &'a str,
    /// The mirror's cluster.
    pub mirror: &'a Cluster,
    /// The volume's name there.
    pub mirror_name: &'a str,
}

impl Volumes<'_> {
    /// Compares all records at one position, while the source keeps accepting writes.
    ///
    /// # Errors
    ///
    /// A cluster does not respond, or the mirror does not reach the source's position in `timeout`.
    pub async fn compare(&self, timeout: Duration) -> Result<Found> {
        let (mut one, mut other) = self.open_both(timeout).await?;
        compare(&mut one, &mut other).await
    }

    /// Copies of both at one position, whatever is written meanwhile: the mirror is held until the source's copy is open, then
    /// comes to that position, and goes on as soon as its own is open.
    pub(super) async fn open_both(&self, timeout: Duration) -> Result<(Side, Side)> {
        let until = Instant::now() + timeout;
        let mut rounds = 0;
        loop {
            rounds += 1;
            // One that is far behind would be held in vain.
            let there = self.source.get_volume(self.source_name).await?;
            let there = there.position.map(Position::from).unwrap_or_default();
            self.expect_reached(there, until).await?;
            let hold = match self.mirror.hold_replay(self.mirror_name).await {
                Ok(hold) => Some(hold),
                Err(ClusterError::Invalid(why)) => {
                    tracing::debug!(why, "a mirror of an earlier release");
                    None
                }
                Err(error) => return Err(error.into()),
            };
            let one = Side::open(self.source, self.source_name).await?;
            let Some(hold) = hold else {
                self.expect_reached(one.position(), until).await?;
                let other = Side::open(self.mirror, self.mirror_name).await?;
                if one.position() == other.position() {
                    return Ok((one, other));
                }
                if Instant::now() > until {
                    return Err(Error::new(format!(
                        "the source changes too quickly: the source and the mirror were never at the same position within {}", span(timeout)))
                    .hint("upgrade the mirror's nodes, so that they can pause at the source's position"));
                }
                continue;
            };
            let held = async {
                let cluster = self.mirror;
                let copy = cluster.copy_held_volume(self.mirror_name, &hold, one.position());
                Side::begin(copy.await?).await
            };
            let why = match held.await {
                Ok(other) if one.position() == other.position() => return Ok((one, other)),
                Ok(other) => format!("the mirror is at {}", other.position()),
                Err(error) => error.message().to_owned(),
            };
            tracing::debug!(why, "the mirror was not held where the source is");
            if rounds == ROUNDS_MAX || Instant::now() > until {
                return Err(Error::new(format!(
                    "the mirror did not reach the source's {} in {rounds} attempts: {why}",
                    one.position()
                ))
                .hint(
                    "`heliofs mirror status` shows the replication lag; try again when it is lower",
                ));
            }
        }
    }

    /// Waits until the mirror has applied `position`.
    async fn expect_reached(&self, position: Position, until: Instant) -> Result<()> {
        let left = until.saturating_duration_since(Instant::now());
        let waited = self
            .mirror
            .mirror_wait(self.mirror_name, position, false, left);
        match waited.await? {
            (true, _) => Ok(()),
            (false, at) => Err(Error::new(format!(
                "the mirror is at {at} and did not reach the source's {position} in time"
            ))),
        }
    }
}
