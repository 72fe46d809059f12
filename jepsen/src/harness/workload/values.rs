//! Registers, by the cluster's own protocol.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use heliofs_jepsen::Recorder;
use heliofs_jepsen::registers::Register;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, FsError};
use rand::RngExt;
use tokio::runtime::Handle;

use super::client::{Asked, CLIENTS, Client};
use crate::harness::crew::{Crew, Lost, attempt};
use crate::harness::site::Site;

/// An inode takes 400 extended attributes.
const KEYS_PER_DIRECTORY: u64 = 300;

/// Registers that are read, written, made and removed: extended attributes of directories.
pub(crate) fn registers(
    site: &Site,
    runtime: &Handle,
    seed: u64,
    history: &Arc<Recorder<Register>>,
    crew: &mut Crew,
) {
    // One more only reads, and another gives up soon and begins anew: neither is held at a deposed leader by its own change.
    for number in 0..CLIENTS + 2 {
        let mut client = Client::new(site, runtime, number, seed);
        let kinds = if number == CLIENTS { 5 } else { 10 };
        if number > CLIENTS {
            client.patience = Duration::from_secs(1);
        }
        let history = Arc::clone(history);
        crew.hire(&format!("register-{number}"), move |process| {
            let key = client.object();
            // The next attempt may find a leader.
            let Some(ino) = client.directory(format!("registers-{}", key / KEYS_PER_DIRECTORY))
            else {
                return;
            };
            client.values += 1;
            let value = client.values;
            let op = match client.random.random_range(0..kinds) {
                0..5 => Register::Read { key, found: None },
                5..7 => Register::Write { key, value },
                7..9 => Register::Create {
                    key,
                    value,
                    done: None,
                },
                _ => Register::Remove { key, done: None },
            };
            attempt(&history, process, op, |op| {
                use_register(&mut client, ino, op)
            });
        });
    }
}

fn use_register(client: &mut Client, ino: Ino, op: Register) -> Result<Register, Lost> {
    let name = |key: u64| Bytes::from(format!("user.{key}"));
    let caller = v1::Caller::default;
    let done = |answer: Result<v1::Reply, Asked>, refusal| match answer {
        Ok(_) => Ok(true),
        Err(Asked::Refused(error)) if error == refusal => Ok(false),
        Err(asked) => Err(asked.unexpected()),
    };
    let set = |key, value: u64, create_only| {
        Op::SetXattr(v1::SetXattr {
            ino: ino.0,
            name: name(key),
            value: Bytes::copy_from_slice(&value.to_be_bytes()),
            create_only,
            ..Default::default()
        })
    };
    Ok(match op {
        Register::Read { key, .. } => {
            let read = client.ask(false, async |session| {
                session.try_get_xattr(ino, name(key)).await
            });
            let (bytes, _) = read.map_err(Asked::unexpected)?;
            let value = bytes.map(|bytes| {
                u64::from_be_bytes(bytes[..].try_into().expect("values have eight bytes"))
            });
            Register::Read {
                key,
                found: Some(value),
            }
        }
        Register::Write { key, value } => {
            let written = client.ask(true, async |session| {
                session.mutate(caller(), set(key, value, false)).await
            });
            written.map_err(Asked::unexpected)?;
            op
        }
        Register::Create { key, value, .. } => {
            let made = client.ask(true, async |session| {
                session.mutate(caller(), set(key, value, true)).await
            });
            Register::Create {
                key,
                value,
                done: Some(done(made, FsError::Exists)?),
            }
        }
        Register::Remove { key, .. } => {
            let remove = Op::RemoveXattr(v1::RemoveXattr {
                ino: ino.0,
                name: name(key),
                as_owner: false,
            });
            let removed = client.ask(true, async |session| session.mutate(caller(), remove).await);
            Register::Remove {
                key,
                done: Some(done(removed, FsError::NoAttribute)?),
            }
        }
    })
}
