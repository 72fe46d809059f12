//! A client of the cluster's own protocol, where every answer is promised to be linearizable: no cache is in between.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, FileKind, FsError};
use meta_client::{ClientError, Cluster, ErrorKind, Region, Session, SessionOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;

use crate::harness::crew::Lost;
use crate::harness::site::{Site, VOLUME};
use crate::harness::tokens::Role;

/// Processes of each workload.
pub(super) const CLIENTS: u64 = 5;

/// Objects that are in use at one time, and for how long: the more operations one sees, the longer the search for an order.
const OBJECTS: u64 = 3;
const TURN: Duration = Duration::from_secs(2);

/// A client that may lose its session, and then begins another.
pub(super) struct Client {
    runtime: Handle,
    cluster: Cluster,
    /// Where the volume may be promoted.
    others: Vec<Region>,
    /// A promotion, or a fence lease that has lapsed, makes the volume read-only for a while.
    may_be_read_only: bool,
    session: Option<Session>,
    pub(super) random: StdRng,
    began: Instant,
    directories: HashMap<String, Ino>,
    /// For one answer.
    pub(super) patience: Duration,
    /// Made so far; with the client's number no value comes twice.
    pub(super) values: u64,
}

impl Client {
    pub(super) fn new(site: &Site, runtime: &Handle, number: u64, seed: u64) -> Self {
        let connect = |cluster| site.secrets.connect(cluster, Role::Writer);
        let others = site.writers().skip(1).map(|cluster| Region {
            cluster: connect(cluster),
            volume: VOLUME.to_owned(),
        });
        Self {
            runtime: runtime.clone(),
            cluster: connect(&site.cluster),
            others: others.collect(),
            may_be_read_only: site.may_fail_over || site.fence_store.is_some(),
            session: None,
            random: StdRng::seed_from_u64(seed ^ number),
            began: site.began(),
            directories: HashMap::new(),
            patience: Duration::from_secs(20),
            values: number << 32,
        }
    }

    /// An object that others use now, too.
    pub(super) fn object(&mut self) -> u64 {
        let turn = self.began.elapsed().as_millis() / TURN.as_millis();
        turn as u64 * OBJECTS + self.random.random_range(0..OBJECTS)
    }

    /// A directory in the root, made by whoever comes first; `None`: nobody answers now.
    pub(super) fn directory(&mut self, name: String) -> Option<Ino> {
        if let Some(known) = self.directories.get(&name) {
            return Some(*known);
        }
        let bytes = Bytes::from(name.clone());
        let make = Op::Create(v1::Create {
            parent: Ino::ROOT.0,
            name: bytes.clone(),
            kind: FileKind::Directory.into(),
            mode: 0o755,
            exclusive: true,
            ..Default::default()
        });
        // Whether it was made now or before is all the same.
        self.ask(true, async |session| {
            session.mutate(v1::Caller::default(), make).await
        })
        .ok();
        let found = self.ask(false, async |session| {
            session.lookup(Ino::ROOT, bytes).await
        });
        let (attr, _) = found.ok()?;
        Some(*self.directories.entry(name).or_insert(Ino(attr.ino)))
    }

    /// Asks; `effect`: whether the question may have changed something although nobody answers.
    pub(super) fn ask<T>(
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
                    others: self.others.clone(),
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
                // The checkers verify that a rejected change has no effect.
                _ if self.may_be_read_only && error.verdict() == Some(FsError::ReadOnly) => {
                    Asked::Lost(Lost::Nothing(error.to_string()))
                }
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
pub(super) enum Asked {
    /// The file system's own refusal.
    Refused(FsError),
    Lost(Lost),
}

impl Asked {
    /// A refusal that the model does not know makes the run void: nothing can be said of what it means.
    pub(super) fn unexpected(self) -> Lost {
        match self {
            Self::Refused(error) => panic!("refused for no reason: {}", error.as_str_name()),
            Self::Lost(lost) => lost,
        }
    }
}
