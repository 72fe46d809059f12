//! Space and inodes that sessions have reserved.

use bytes::Bytes;
use heliofs_proto::ids::{Ino, SessionId};
use heliofs_proto::limits::SCOPE_VOLUME;

use super::Record;
use crate::change::Corruption;
use crate::codec::{Reader, Writer};
use crate::limits::{NEW_LIMITS_MAX, RESERVATIONS_MAX, RESERVATIONS_PER_SESSION_MAX};

/// The limits that apply to an inode, besides those of the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Scope {
    /// The directory with the innermost quota, or 0.
    pub directory: Ino,
    /// The user and the group, if the volume has quotas for any.
    pub owner: Option<(u32, u32)>,
}

impl Scope {
    /// The number by which clients know the scope. It is never 0.
    pub fn id(self) -> u64 {
        if self == Self::default() {
            return SCOPE_VOLUME;
        }
        let mut w = Writer::record(1);
        self.write(&mut w);
        xxhash_rust::xxh3::xxh3_64(&w.finish()).max(SCOPE_VOLUME + 1)
    }

    fn write(self, w: &mut Writer) {
        w.varint(self.directory.0).u8(self.owner.is_some().into());
        if let Some((uid, gid)) = self.owner {
            w.varint(uid.into()).varint(gid.into());
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Corruption> {
        Ok(Self {
            directory: Ino(r.varint()?),
            owner: match r.u8()? {
                0 => None,
                1 => Some((r.varint32()?, r.varint32()?)),
                _ => return Err(r.corrupt("unknown kind of scope")),
            },
        })
    }
}

/// What one session has reserved in one scope and not used yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Reservation {
    /// The only session that can use it.
    pub session: SessionId,
    /// The sequence of the session's latest `Reserve`. An earlier one that arrives late is rejected.
    pub sequence: u64,
    /// The limits that it counts against.
    pub scope: Scope,
    /// Bytes of extents.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

impl Reservation {
    fn write(&self, w: &mut Writer) {
        w.varint(self.session.0).varint(self.sequence);
        self.scope.write(w);
        w.varint(self.bytes).varint(self.inodes);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Corruption> {
        Ok(Self {
            session: SessionId(r.varint()?),
            sequence: r.varint()?,
            scope: Scope::read(r)?,
            bytes: r.varint()?,
            inodes: r.varint()?,
        })
    }
}

/// A reservation that is included in the totals of the volume, its owner and some directories.
#[derive(Debug)]
pub(crate) struct Booking {
    pub(crate) reservation: Reservation,
    /// The directory quotas of its scope when it was last written.
    pub(crate) directories: Vec<Ino>,
}

/// The reservations of one session. A session without any has no record.
#[derive(Debug, Default)]
pub(crate) struct BookingsRecord(pub(crate) Vec<Booking>);

impl Record for BookingsRecord {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.varint(self.0.len() as u64);
        for booking in &self.0 {
            booking.reservation.write(&mut w);
            w.varint(booking.directories.len() as u64);
            for directory in &booking.directories {
                w.varint(directory.0);
            }
        }
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let count = r.varint()?;
        if count == 0 || count > RESERVATIONS_PER_SESSION_MAX as u64 {
            return Err(r.corrupt("number of reservations"));
        }
        let mut bookings = Vec::new();
        for _ in 0..count {
            let (reservation, mut directories) = (Reservation::read(&mut r)?, Vec::new());
            for _ in 0..r.varint()? {
                directories.push(Ino(r.varint()?));
            }
            bookings.push(Booking {
                reservation,
                directories,
            });
        }
        r.end()?;
        Ok(Self(bookings))
    }
}

/// The sum of the bookings under one limit. A sum of zero has no record.
#[derive(Debug, Default)]
pub(crate) struct ReservedRecord {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
}

impl Record for ReservedRecord {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.varint(self.bytes).varint(self.inodes);
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let (bytes, inodes) = (r.varint()?, r.varint()?);
        r.end()?;
        Ok(Self { bytes, inodes })
    }
}

/// An inode limit that mounts did not know of when they got lower inode numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewLimit {
    /// The kind of the quota as a number, and its ID. Both are 0 for the volume.
    pub quota: (u8, u64),
    /// The quota's directory was moved, so the new limits are those above it.
    pub is_moved: bool,
    /// The first inode number that was given out afterwards.
    pub inos_below: u64,
}

/// The history of a volume's limits, and the reservations from before feature version 15.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ReservationsRecord {
    /// Sessions with lower numbers have seen the volume without limits, so they may have
    /// acknowledged data without a reservation.
    pub unlimited_below: u64,
    /// At most one for each session and scope. None is empty.
    pub reservations: Vec<Reservation>,
    /// The seq at which the settings or a quota last changed, from feature version 14 on.
    pub terms_version: u64,
    /// The latest events that brought inodes under an inode limit, oldest first.
    pub new_limits: Vec<NewLimit>,
}

impl Record for ReservationsRecord {
    fn encode(&self) -> Bytes {
        let has_terms = self.terms_version != 0 || !self.new_limits.is_empty();
        let mut w = Writer::record(if has_terms { 2 } else { 1 });
        w.varint(self.unlimited_below)
            .varint(self.reservations.len() as u64);
        for it in &self.reservations {
            it.write(&mut w);
        }
        if has_terms {
            w.varint(self.terms_version)
                .varint(self.new_limits.len() as u64);
            for it in &self.new_limits {
                w.u8(it.quota.0)
                    .varint(it.quota.1)
                    .u8(it.is_moved.into())
                    .varint(it.inos_below);
            }
        }
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let (version, mut r) = Reader::record_up_to(key, value, 2)?;
        let (unlimited_below, count) = (r.varint()?, r.varint()?);
        if count > RESERVATIONS_MAX as u64 {
            return Err(r.corrupt("number of reservations"));
        }
        let read = |_| Reservation::read(&mut r);
        let reservations = (0..count).map(read).collect::<Result<_, Corruption>>()?;
        let (terms_version, count) = match version {
            1 => (0, 0),
            _ => (r.varint()?, r.varint()?),
        };
        if count > NEW_LIMITS_MAX as u64 || version == 2 && (terms_version, count) == (0, 0) {
            return Err(r.corrupt("number of new limits"));
        }
        let read = |_| {
            Ok(NewLimit {
                quota: (r.u8()?, r.varint()?),
                is_moved: match r.u8()? {
                    0 => false,
                    1 => true,
                    _ => return Err(r.corrupt("unknown kind of new limit")),
                },
                inos_below: r.varint()?,
            })
        };
        let new_limits = (0..count).map(read).collect::<Result<_, Corruption>>()?;
        r.end()?;
        Ok(Self {
            unlimited_below,
            reservations,
            terms_version,
            new_limits,
        })
    }
}
