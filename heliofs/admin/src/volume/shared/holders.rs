//! Which mounts have a file open or locked.

use std::collections::BTreeMap;
use std::fmt;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{ListOpensResponse, Lock, LockKind, OpenFile, SessionStatus};
use heliofs_sdk::internal::Target;
use serde::{Serialize, Serializer};
use serde_json::json;

/// What one mount has of a file.
#[derive(Clone, Debug)]
pub struct Holder {
    /// The mount's session.
    pub session: SessionStatus,
    open: bool,
    locks: Vec<Lock>,
}

impl Holder {
    /// Pairs each holder in a response with the inode that it holds.
    pub fn all(answer: ListOpensResponse) -> impl Iterator<Item = (u64, Self)> {
        let sessions = answer.sessions.into_iter();
        let sessions: BTreeMap<u64, SessionStatus> =
            sessions.map(|session| (session.session, session)).collect();
        answer.files.into_iter().map(move |file| {
            let OpenFile {
                ino,
                session,
                open,
                locks,
            } = file;
            let unknown = || SessionStatus {
                session,
                ..SessionStatus::default()
            };
            let holder = Self {
                session: sessions.get(&session).cloned().unwrap_or_else(unknown),
                open,
                locks,
            };
            (ino, holder)
        })
    }

    fn as_json(&self) -> serde_json::Value {
        let locks = self.locks.iter().map(|lock| {
            json!({
                "kind": if lock.flock { "flock" } else { "fcntl" },
                "mode": mode(lock),
                "start": lock.start,
                "end": (lock.end != u64::MAX).then_some(lock.end),
                "pid": lock.pid,
                "waits": lock.wait,
            })
        });
        json!({
            "session": format!("{:016x}", self.session.session),
            "host": self.session.host,
            "mount_point": self.session.mount_point,
            "pid": self.session.pid,
            "open": self.open,
            "locks": locks.collect::<Vec<_>>(),
        })
    }

    /// The mount point, or `(command)` for a session that is not a mount.
    pub fn place(&self) -> &str {
        match self.session.mount_point.as_str() {
            "" => "(command)",
            place => place,
        }
    }

    /// In words: first that it is open, then each lock.
    pub fn uses(&self) -> Vec<String> {
        let open = self.open.then(|| "open".to_owned());
        open.into_iter()
            .chain(self.locks.iter().map(show))
            .collect()
    }
}

impl Serialize for Holder {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_json().serialize(serializer)
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, uses) = (&self.session.host, self.uses().join(", "));
        write!(f, "used at {host}:{}: {uses}", self.place())
    }
}

fn mode(lock: &Lock) -> &'static str {
    match lock.kind() {
        LockKind::Write => "write",
        LockKind::Read => "read",
        LockKind::Unlock => "none",
    }
}

fn show(lock: &Lock) -> String {
    let waits = if lock.wait { "waits for " } else { "" };
    let kind = if lock.flock { "flock" } else { "fcntl lock" };
    let range = match (lock.start, lock.end) {
        (0, u64::MAX) => String::new(),
        (start, u64::MAX) => format!(" from {start}"),
        (start, end) => format!(" {start}-{end}"),
    };
    format!(
        "{waits}{} {kind}{range} of process {}",
        mode(lock),
        lock.pid
    )
}

/// Who has one file; `None`: the cluster does not tell.
pub async fn of_file(target: &Target, ino: Ino) -> Option<Vec<Holder>> {
    match target.cluster.list_opens(&target.volume, Some(ino)).await {
        Ok(answer) => Some(Holder::all(answer).map(|(_, holder)| holder).collect()),
        Err(error) => {
            tracing::debug!(%error, "cannot list the sessions that have the file open");
            None
        }
    }
}
