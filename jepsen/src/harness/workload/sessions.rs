//! Workloads by the cluster's own protocol, where every answer is promised to be linearizable: no cache is in between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_jepsen::Recorder;
use heliofs_jepsen::names::{Answer, Naming};
use heliofs_jepsen::registers::Register;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, FileKind, FsError};
use meta_client::{ClientError, Cluster, ErrorKind, MetaUrl, Session, SessionOptions, Token};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::runtime::Handle;

use crate::harness::crew::{Crew, Lost, attempt};
use crate::harness::site::{Site, VOLUME};

/// Processes of each workload.
const CLIENTS: u64 = 5;

/// Objects that are in use at one time, and for how long: the more operations one sees, the longer the search for an order.
const OBJECTS: u64 = 3;
const TURN: Duration = Duration::from_secs(2);

/// A client that may lose its session, and then begins another.
struct Client {
    runtime: Handle,
    cluster: Cluster,
    session: Option<Session>,
    random: StdRng,
    began: Instant,
    /// For one answer.
    patience: Duration,
    /// Made so far; with the client's number no value comes twice.
    values: u64,
}

impl Client {
    fn new(site: &Site, runtime: &Handle, number: u64, seed: u64) -> Self {
        let url: MetaUrl = site
            .cluster
            .url()
            .parse()
            .expect("the cluster's address is one");
        let token = Token::from_file(&site.cluster.token_file).expect("the cluster has a token");
        Self {
            runtime: runtime.clone(),
            cluster: Cluster::from_url(&url, token),
            session: None,
            random: StdRng::seed_from_u64(seed ^ number),
            began: site.began(),
            patience: Duration::from_secs(20),
            values: number << 32,
        }
    }

    /// An object that others use now, too.
    fn object(&mut self) -> u64 {
        let turn = self.began.elapsed().as_millis() / TURN.as_millis();
        turn as u64 * OBJECTS + self.random.random_range(0..OBJECTS)
    }

    /// Asks; `effect`: whether the question may have changed something although nobody answers.
    fn ask<T>(
        &mut self,
        effect: bool,
        ask: impl AsyncFnOnce(&Session) -> Result<T, ClientError>,
    ) -> Result<T, Asked> {
        let session = match &self.session {
            Some(session) => session.clone(),
            None => {
                let options = SessionOptions {
                    volume: VOLUME.to_owned(),
                    host: "chaos".to_owned(),
                    short_lived: true,
                    op_deadline: self.patience,
                    ..Default::default()
                };
                let attached = self
                    .runtime
                    .block_on(Session::attach(self.cluster.clone(), options));
                let session =
                    attached.map_err(|error| Asked::Lost(Lost::Nothing(error.to_string())))?;
                self.session.insert(session).clone()
            }
        };
        self.runtime
            .block_on(ask(&session))
            .map_err(|error| match error.kind() {
                ErrorKind::Verdict => Asked::Refused(error.verdict().unwrap_or(FsError::Invalid)),
                kind => {
                    self.session = None;
                    self.runtime.spawn(async move { session.detach().await });
                    let nothing =
                        !effect || kind == ErrorKind::Unavailable || kind == ErrorKind::Refused;
                    let lost = if nothing {
                        Lost::Nothing
                    } else {
                        Lost::Unknown
                    };
                    Asked::Lost(lost(error.to_string()))
                }
            })
    }
}

/// Why there is no other answer.
enum Asked {
    /// The file system's own refusal.
    Refused(FsError),
    Lost(Lost),
}

impl Asked {
    /// A refusal that the model does not know makes the run void: nothing can be said of what it means.
    fn unexpected(self) -> Lost {
        match self {
            Self::Refused(error) => panic!("refused for no reason: {}", error.as_str_name()),
            Self::Lost(lost) => lost,
        }
    }
}

/// Registers that are read, written, made and removed: extended attributes of the root.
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
            attempt(&history, process, op, |op| use_register(&mut client, op));
        });
    }
}

fn use_register(client: &mut Client, op: Register) -> Result<Register, Lost> {
    let name = |key: u64| Bytes::from(format!("user.{key}"));
    let caller = v1::Caller::default;
    let root = Ino::ROOT;
    let done = |answer: Result<v1::Reply, Asked>, refusal| match answer {
        Ok(_) => Ok(true),
        Err(Asked::Refused(error)) if error == refusal => Ok(false),
        Err(asked) => Err(asked.unexpected()),
    };
    let set = |key, value: u64, create_only| {
        Op::SetXattr(v1::SetXattr {
            ino: root.0,
            name: name(key),
            value: Bytes::copy_from_slice(&value.to_be_bytes()),
            create_only,
            ..Default::default()
        })
    };
    Ok(match op {
        Register::Read { key, .. } => {
            let read = client.ask(false, async |session| {
                session.try_get_xattr(root, name(key)).await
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
                ino: root.0,
                name: name(key),
            });
            let removed = client.ask(true, async |session| session.mutate(caller(), remove).await);
            Register::Remove {
                key,
                done: Some(done(removed, FsError::NoAttribute)?),
            }
        }
    })
}

/// Names in small directories.
pub(crate) fn names(
    site: &Site,
    runtime: &Handle,
    seed: u64,
    history: &Arc<Recorder<Naming>>,
    crew: &mut Crew,
) {
    const NAMES: u8 = 4;
    for number in 0..CLIENTS {
        let mut client = Client::new(site, runtime, number, !seed);
        let history = Arc::clone(history);
        let mut directories = BTreeMap::new();
        crew.hire(&format!("names-{number}"), move |process| {
            let dir = client.object();
            let ino = match directories.get(&dir) {
                Some(ino) => *ino,
                // The next attempt may find a leader.
                None => match directory(&mut client, dir) {
                    Some(ino) => *directories.entry(dir).or_insert(ino),
                    None => return,
                },
            };
            let (name, to) = (
                client.random.random_range(0..NAMES),
                client.random.random_range(0..NAMES),
            );
            let answer = None;
            let op = match client.random.random_range(0..10) {
                0..3 => Naming::List { dir, names: None },
                3..6 => Naming::Make { dir, name, answer },
                6..8 => Naming::Move {
                    dir,
                    name,
                    to,
                    answer,
                },
                _ => Naming::Remove { dir, name, answer },
            };
            attempt(&history, process, op, |op| use_names(&mut client, ino, op));
        });
    }
}

/// The directory with this number, made by whoever comes first.
fn directory(client: &mut Client, number: u64) -> Option<Ino> {
    let name = Bytes::from(format!("names-{number}"));
    let make = Op::Create(v1::Create {
        parent: Ino::ROOT.0,
        name: name.clone(),
        kind: FileKind::Directory.into(),
        mode: 0o755,
        exclusive: true,
        ..Default::default()
    });
    // Whether it was made now or before is all the same.
    client
        .ask(true, async |session| {
            session.mutate(v1::Caller::default(), make).await
        })
        .ok();
    let found = client.ask(false, async |session| session.lookup(Ino::ROOT, name).await);
    found.ok().map(|(attr, _)| Ino(attr.ino))
}

fn use_names(client: &mut Client, parent: Ino, op: Naming) -> Result<Naming, Lost> {
    let text = |name: u8| Bytes::from(name.to_string());
    let change = match &op {
        Naming::List { dir, .. } => {
            let listed = client.ask(false, async |session| {
                session.read_dir(parent, 0, 100, false).await
            });
            let (page, _) = listed.map_err(Asked::unexpected)?;
            let number = |name: &[u8]| std::str::from_utf8(name).ok()?.parse().ok();
            let names = page
                .entries
                .iter()
                .filter_map(|entry| Some((number(&entry.name)?, entry.ino)));
            return Ok(Naming::List {
                dir: *dir,
                names: Some(names.collect()),
            });
        }
        Naming::Make { name, .. } => Op::Create(v1::Create {
            parent: parent.0,
            name: text(*name),
            kind: FileKind::File.into(),
            mode: 0o644,
            exclusive: true,
            ..Default::default()
        }),
        Naming::Move { name, to, .. } => Op::Rename(v1::Rename {
            parent: parent.0,
            name: text(*name),
            new_parent: parent.0,
            new_name: text(*to),
            ..Default::default()
        }),
        Naming::Remove { name, .. } => Op::Unlink(v1::Unlink {
            parent: parent.0,
            name: text(*name),
            directory: false,
        }),
    };
    let changed = client.ask(true, async |session| {
        session.mutate(v1::Caller::default(), change).await
    });
    let told = match changed {
        Ok(reply) => Answer::Done(reply.attr.map_or(0, |attr| attr.ino)),
        Err(Asked::Refused(FsError::Exists)) => Answer::Exists,
        Err(Asked::Refused(FsError::NotFound)) => Answer::Absent,
        Err(asked) => return Err(asked.unexpected()),
    };
    Ok(match op {
        Naming::Make { dir, name, .. } => Naming::Make {
            dir,
            name,
            answer: Some(told),
        },
        Naming::Move { dir, name, to, .. } => Naming::Move {
            dir,
            name,
            to,
            answer: Some(told),
        },
        Naming::Remove { dir, name, .. } => Naming::Remove {
            dir,
            name,
            answer: Some(told),
        },
        listed @ Naming::List { .. } => listed,
    })
}
