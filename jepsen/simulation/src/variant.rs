//! One rule that is broken on purpose, between the product's parts: the invariants must notice. The names are the model's.

use std::sync::OnceLock;

use heliofs_proto::ids::{Ino, SessionId};
use heliofs_proto::v1::{self, command::Op, request::Body};
use meta_core::keys;
use meta_core::records::{InodeRecord, Record};

use crate::records::{State, VOLUME};

/// A process runs one schedule.
pub(crate) static VARIANT: OnceLock<Variant> = OnceLock::new();

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(crate) enum Variant {
    /// A late commit, or change of names, takes effect over whatever is there.
    NoCheck,
    /// The cluster forgets which commands it has applied.
    SentAgain,
    /// It forgets a mount's last batch with the session.
    Forgetful,
    /// A mount is another one in each session.
    NewId,
    /// The records name no holder, though a mount is told that it is one.
    NoHolder,
    /// A lease is returned before what was held back under it is sent.
    EarlyYield,
    /// A mount that is cut off goes on answering by itself.
    TrustStays,
    /// Other mounts are not told of changes.
    QuietChange,
    /// A new leader does not learn which files are open.
    HastyLeader,
    /// A new leader does not learn which locks are held.
    HastyLock,
}

/// Changes a frame on its way to the leader.
pub(crate) fn sent(mut frame: v1::ClientFrame) -> v1::ClientFrame {
    match (VARIANT.get(), &mut frame.hello) {
        (Some(Variant::HastyLeader), Some(hello)) => hello.opens.clear(),
        (Some(Variant::HastyLock), Some(hello)) => hello.locks.clear(),
        _ => {}
    }
    frame
}

/// Changes a frame on its way to a mount. Returns what is answered in the mount's name.
pub(crate) fn answered(frame: &mut v1::ServerFrame) -> Option<v1::ClientFrame> {
    match VARIANT.get()? {
        Variant::TrustStays => frame.welcome.as_mut()?.lease_ms *= 20,
        Variant::QuietChange => frame.invalidations.clear(),
        Variant::EarlyYield if !frame.recalls.is_empty() => {
            let give_back = |lease: &v1::WriteLease| v1::Request {
                id: 0,
                body: Some(Body::ReturnLease(v1::ReturnLease {
                    lease: Some(*lease),
                })),
            };
            return Some(v1::ClientFrame {
                requests: frame.recalls.iter().map(give_back).collect(),
                ..Default::default()
            });
        }
        _ => {}
    }
    None
}

/// Changes the records after a command was applied.
pub(crate) fn applied(reply: &v1::Reply, state: &mut State) {
    for ino in reply
        .holds
        .iter()
        .filter(|_| VARIANT.get() == Some(&Variant::NoHolder))
    {
        let key = keys::inode(VOLUME, Ino(*ino));
        let inode = InodeRecord::decode(&key, &state.records[&key]).expect("it was just written");
        state.records.insert(
            key,
            InodeRecord {
                holder: None,
                ..inode
            }
            .encode(),
        );
    }
}

/// Changes a command, or the records, before it is applied.
pub(crate) fn logged(command: &mut v1::Command, state: &mut State) {
    match (VARIANT.get(), &mut command.op) {
        (Some(Variant::NoCheck), Some(Op::Commit(commit))) => {
            commit
                .files
                .iter_mut()
                .for_each(|file| file.base_seq = None);
        }
        (Some(Variant::NoCheck), Some(Op::Batch(batch))) => {
            let changes = batch.changes.iter_mut();
            changes.for_each(|change| change.known_seq = None);
        }
        (Some(Variant::Forgetful), Some(Op::Batch(batch))) => batch.id = 0,
        (Some(Variant::NewId), _) => command.mount = 0,
        (Some(Variant::SentAgain), _) => {
            let reply = keys::reply(VOLUME, SessionId(command.session), command.sequence);
            state.records.remove(&reply);
        }
        _ => {}
    }
}
