//! What programs did and saw while nodes were killed, frozen and cut off, recorded as Jepsen records it, and whether it could
//! have been so.
//!
//! - [`history`]: the record: one JSON line per event, written as it happens, so that it is there after a crash; [`call`]: its
//!   operations from beginning to end; [`edn`]: the record for Jepsen's own tools
//! - [`verdict`]: what checkers say. [`linear`] looks for an order that explains every answer: of [`registers`], and of [`names`]
//!   in directories. [`stream`]: files that grow; [`publish`]: files that are replaced; [`counter`]: additions under a lock
//! - [`checkpoints`]: files that are published without fsync; [`absences`]: when a close may be lost
//! - [`prefix`]: whether readers of a mirror saw a prefix of one writer's history, never going back
//! - [`waits`]: how long programs waited when something broke; [`report`]: a page with what happened over time
//!
//! The command `jepsen` (`src/main.rs`) runs clusters, breaks them and uses all of this. `heliofs/tests/mirror_chaos.rs` does the
//! same to mirrors.

pub mod absences;
pub mod call;
pub mod checkpoints;
pub mod counter;
pub mod edn;
pub mod history;
pub mod linear;
pub mod names;
pub mod prefix;
pub mod publish;
pub mod registers;
pub mod report;
pub mod stream;
pub mod verdict;
pub mod waits;

pub use history::{Event, History, Kind, Op, Recorder};
pub use verdict::Verdict;
