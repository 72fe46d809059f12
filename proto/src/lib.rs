//! Wire types and services of heliofs, and the ids and error codes that every part shares.
//!
//! - [`clock`]: time that counts while the machine sleeps
//! - [`ids`]: a newtype for every id, and positions
//! - [`error`]: verdicts of the file system and how they map to errno
//! - [`input`]: limits on what operators store
//! - [`limits`]: bounds that both ends of a connection rely on
//! - [`packing`]: streams of frames, compressed
//! - [`planted`]: bugs on purpose
//! - [`v1`]: messages and services, generated from `proto/heliofs/v1/*.proto`

mod access;
mod attributes;
pub mod clock;
mod entries;
pub mod error;
#[doc(hidden)]
pub mod feature;
pub mod ids;
pub mod inline;
pub mod input;
pub mod limits;
#[doc(hidden)]
pub mod lineage;
#[doc(hidden)]
pub mod mirror;
#[doc(hidden)]
pub mod mount_table;
#[doc(hidden)]
pub mod names;
pub mod packing;
pub mod planted;
#[doc(hidden)]
pub mod printable;
#[doc(hidden)]
pub mod process;
mod retention;
#[doc(hidden)]
pub mod task;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod tick;

/// Messages and services of wire version 1, generated from the `.proto` files; their comments are the documentation.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::unwrap_used)]
pub mod v1 {
    tonic::include_proto!("heliofs.v1");
}

/// Every call of every service, as HTTP/2 names it: `/heliofs.v1.Admin/Status`.
pub const CALLS: &[&str] = include!(concat!(env!("OUT_DIR"), "/calls.rs"));

impl v1::Volume {
    /// Whether this is a read-only copy from `load --drill`, which must never change the bucket.
    pub fn is_drill(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.drill)
    }

    /// What a volume that is being loaded from a dump or a backup is a mirror of.
    pub const LOADED_FROM: &str = "retained records";

    /// Whether a load broke off before its last step, which is the promotion unless it is a drill.
    /// The next load replaces such a volume.
    pub fn is_left_over(&self) -> bool {
        let mirror = (self.mirror.as_ref()).filter(|it| it.source == Self::LOADED_FROM);
        mirror.is_some_and(|it| it.state() == v1::MirrorState::Loading || !it.drill)
    }
}

impl v1::Attr {
    /// Whether it shows another client's unflushed writes, so that it must not be cached.
    pub fn is_unflushed(&self) -> bool {
        self.flags & v1::AttrFlag::Unflushed as u32 != 0
    }
}

impl v1::MirrorOf {
    /// The META-URL of the volume at the source. After a handover, `source` names the volume too.
    #[doc(hidden)]
    pub fn source_url(&self) -> String {
        let place = self.source.rsplit("://").next().unwrap_or_default();
        if place.trim_end_matches('/').contains('/') {
            return self.source.clone();
        }
        format!("{}/{}", self.source, self.volume)
    }

    /// Whether the volume was written here and handed over to [`v1::MirrorOf::source`]. Nodes of earlier releases do not note
    /// that; but what is loaded from a source always has a slot there.
    pub fn was_handed_over(&self) -> bool {
        let demoted = self.state() == v1::MirrorState::Stopped && self.slot.is_empty();
        self.handed_over || demoted && !self.source.is_empty()
    }
}
