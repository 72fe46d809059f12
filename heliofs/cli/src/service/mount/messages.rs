//! What a keeper and its workers tell each other. See docs/design/handoff.md.
//!
//! A keeper outlives upgrades, so it talks to workers of later releases. Fields and messages are only
//! ever added. Whatever only workers need is passed as bytes, which the keeper does not decode.

use bytes::Bytes;

/// It changes only if a worker can no longer work for the keepers that came before.
pub(crate) const PROTOCOL_VERSION: u32 = 1;

/// The names of descriptors. The keeper holds those of other names, too.
pub(crate) const DEVICE: &str = "device";
pub(crate) const READER: &str = "reader";
pub(crate) const LOG: &str = "log";
/// Keepers of earlier releases take this name to mean that a worker leaves something to flush.
pub(crate) const HEAP: &str = "closed-data";
pub(crate) const REQUESTS: &str = "requests";
pub(crate) const STAGING_LOCK: &str = "staging-lock";

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Envelope {
    /// One for each descriptor that is sent along.
    #[prost(string, repeated, tag = "1")]
    pub(super) names: Vec<String>,
    #[prost(oneof = "Message", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14")]
    pub(super) message: Option<Message>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Message {
    /// To a new worker, first.
    #[prost(message, tag = "2")]
    Start(Start),
    /// From a successor, and passed on: it has reached the cluster and the bucket.
    #[prost(message, tag = "3")]
    Prepared(Nothing),
    /// From a successor, and passed on: why it gives up, as the JSON of a failure.
    #[prost(string, tag = "4")]
    Failed(String),
    /// To a successor, with all descriptors: what the paused worker has saved. Empty after a crash.
    #[prost(bytes = "bytes", tag = "5")]
    TakeOver(Bytes),
    /// From a new worker, with all descriptors: it can serve, and has changed nothing yet.
    #[prost(message, tag = "6")]
    Ready(Ready),
    /// To that worker: the mount is its own. From here on, a predecessor never carries on.
    #[prost(message, tag = "7")]
    Go(Nothing),
    /// From that worker: it serves requests and commands. The text is its version.
    #[prost(string, tag = "8")]
    Running(String),
    /// From the worker: its identity has changed.
    #[prost(bytes = "bytes", tag = "9")]
    Identity(Bytes),
    /// From the worker: start a successor. The response is `Prepared` or `Failed`.
    #[prost(message, tag = "10")]
    Upgrade(Upgrade),
    /// From the worker: it has paused and saved this. The response is `Replaced` or `Failed`.
    #[prost(bytes = "bytes", tag = "11")]
    HandOver(Bytes),
    /// From the worker: it cannot pause, so the successor is not needed.
    #[prost(message, tag = "12")]
    Cancel(Nothing),
    /// To the paused worker: it is to exit.
    #[prost(message, tag = "13")]
    Replaced(Replaced),
    /// From the worker: it is flushing after the unmount, and another mount may take the place.
    #[prost(message, tag = "14")]
    Unmounted(Nothing),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Nothing {}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Start {
    #[prost(uint32, tag = "1")]
    pub(crate) protocol_version: u32,
    #[prost(uint32, tag = "2")]
    pub(crate) keeper_pid: u32,
    /// How many workers were started before this one.
    #[prost(uint64, tag = "3")]
    pub(crate) generation: u64,
    /// The keeper's command line.
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub(crate) arguments: Vec<Vec<u8>>,
    /// The `-o` lists of all upgrades so far, in order.
    #[prost(string, repeated, tag = "5")]
    pub(crate) options: Vec<String>,
    /// Where the program is installed, and what identified that file when it was chosen.
    #[prost(bytes = "vec", tag = "6")]
    pub(crate) program: Vec<u8>,
    #[prost(string, tag = "7")]
    pub(crate) program_stamp: String,
    /// That of the previous worker. Empty for the first one.
    #[prost(bytes = "bytes", tag = "8")]
    pub(crate) identity: Bytes,
    #[prost(bool, tag = "9")]
    pub(crate) is_after_crash: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Ready {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) identity: Bytes,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) mount_point: Vec<u8>,
    /// The major and minor number of the mounted file system.
    #[prost(string, tag = "3")]
    pub(crate) device: String,
    /// Always true. Otherwise a keeper of an earlier release closes the reader after a crash.
    #[prost(bool, tag = "4")]
    pub(crate) can_resend: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Upgrade {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) program: Vec<u8>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) options: Vec<String>,
    /// How long the successor may take to prepare.
    #[prost(uint64, tag = "3")]
    pub(crate) within_ms: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Replaced {
    #[prost(uint32, tag = "1")]
    pub(crate) worker_pid: u32,
    #[prost(string, tag = "2")]
    pub(crate) version: String,
}
