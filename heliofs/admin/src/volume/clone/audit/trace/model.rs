//! A small volume in memory, which random commands change before each request of an audit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, FileKind, request, response};
use heliofs_sdk::Result;
use meta_client::ClusterError;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use crate::volume::clone::audit::reader::{Answer, Changelog, Reader};

pub(super) const ROOT: u64 = Ino::ROOT.0;
pub(super) const SOURCE: u64 = ROOT + 1;

/// Few names, so that renames often replace something.
const NAMES: [&[u8]; 8] = [b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"\xff"];
const ENTRIES_PER_PAGE: usize = 4;

type Name = (u64, Bytes);

/// Its time is its position.
pub(super) struct Model {
    random: StdRng,
    inodes: BTreeMap<u64, Attr>,
    /// The cookie and the inode of each name.
    names: BTreeMap<Name, (u64, u64)>,
    cookie: u64,
    /// The subject of the last command, and the directory that it was in.
    last: [u64; 2],
    log: Vec<(Instant, Option<Op>)>,
    /// The inodes that have never left the source since the model was generated.
    pub(super) always_inside: BTreeSet<u64>,
    /// How many more random commands requests may be interleaved with.
    pub(super) commands_left: usize,
    pub(super) latency: Duration,
    /// Commands of this age have been trimmed from the log.
    pub(super) retention: Duration,
    /// Until then, requests wait and the changelog is unreachable.
    pub(super) down_until: Instant,
}

impl Model {
    pub(super) fn generate(seed: u64) -> Self {
        let mut model = Self {
            random: StdRng::seed_from_u64(seed),
            inodes: BTreeMap::new(),
            names: BTreeMap::new(),
            cookie: 0,
            last: [0; 2],
            log: Vec::new(),
            always_inside: BTreeSet::new(),
            commands_left: 0,
            latency: Duration::ZERO,
            retention: Duration::MAX,
            down_until: Instant::now(),
        };
        model.create(0, b"root", FileKind::Directory);
        model.create(ROOT, b"source", FileKind::Directory);
        for _ in 0..16 {
            model.create_any();
        }
        for _ in 0..8 {
            model.step();
        }
        model.always_inside = model.below(SOURCE);
        model
    }

    pub(super) fn position(&self) -> Position {
        position(self.log.len())
    }

    pub(super) fn create(&mut self, parent: u64, name: &[u8], kind: FileKind) -> u64 {
        self.log.push((Instant::now(), None));
        let ino = ROOT + self.inodes.len() as u64;
        let attr = Attr {
            ino,
            kind: kind as i32,
            btime: self.log.len() as i64,
            ..Attr::default()
        };
        self.inodes.insert(ino, attr);
        self.attach((parent, Bytes::copy_from_slice(name)), ino);
        ino
    }

    pub(super) fn attr(&self, ino: u64) -> Option<Attr> {
        self.inodes.get(&ino).copied().filter(|it| it.nlink > 0)
    }

    pub(super) fn is_directory(&self, ino: u64) -> bool {
        self.inodes[&ino].kind() == FileKind::Directory
    }

    /// Every path from `top` with its inode, beginning with the empty one.
    pub(super) fn paths(&self, top: u64) -> Vec<(Vec<Vec<u8>>, u64)> {
        let mut paths = vec![(Vec::new(), top)];
        for entry in self.entries(top) {
            for (mut path, ino) in self.paths(entry.ino) {
                path.insert(0, entry.name.to_vec());
                paths.push((path, ino));
            }
        }
        paths
    }

    fn below(&self, top: u64) -> BTreeSet<u64> {
        self.paths(top).iter().map(|it| it.1).collect()
    }

    fn entries(&self, directory: u64) -> Vec<v1::DirEntry> {
        let range = (directory, Bytes::new())..(directory + 1, Bytes::new());
        let mut entries = Vec::new();
        for ((_, name), &(cookie, ino)) in self.names.range(range) {
            entries.push(v1::DirEntry {
                name: name.clone(),
                cookie,
                ino,
                kind: self.inodes[&ino].kind,
                ..v1::DirEntry::default()
            });
        }
        entries.sort_by_key(|it| it.cookie);
        entries
    }

    fn named(&self, name: &Name) -> Option<u64> {
        self.names.get(name).map(|it| it.1)
    }

    fn attach(&mut self, name: Name, ino: u64) {
        let attr = self.inodes.get_mut(&ino).unwrap();
        attr.nlink += 1;
        attr.parent = name.0;
        self.cookie += 1;
        self.names.insert(name, (self.cookie, ino));
    }

    fn detach(&mut self, name: &Name) {
        if let Some((_, ino)) = self.names.remove(name) {
            self.inodes.get_mut(&ino).unwrap().nlink -= 1;
        }
    }

    fn any_name(&mut self) -> Name {
        let directories = self
            .inodes
            .values()
            .filter(|it| it.nlink > 0 && it.kind() == FileKind::Directory);
        let any = directories.choose(&mut self.random).unwrap().ino;
        // The top is listed first, so an inode that moves there is easily missed.
        let directory = *[SOURCE, any, any].choose(&mut self.random).unwrap();
        (
            directory,
            Bytes::from_static(NAMES.choose(&mut self.random).unwrap()),
        )
    }

    fn create_any(&mut self) {
        let name = self.any_name();
        let kinds = [FileKind::File, FileKind::Directory];
        let kind = *kinds.choose(&mut self.random).unwrap();
        if self.named(&name).is_none() {
            self.create(name.0, &name.1, kind);
        }
    }

    /// Logs a random command, and applies it unless it is rejected.
    pub(super) fn step(&mut self) {
        let movable = self.names.iter().filter(|(_, it)| it.1 > SOURCE);
        // It takes several related commands in a row to hide an inode.
        let related = movable
            .clone()
            .filter(|(name, it)| self.last.contains(&it.1) || name.0 == self.last[0]);
        let related = related
            .choose(&mut self.random)
            .filter(|_| self.random.random_bool(0.8));
        let Some((from, &(_, ino))) = related.or_else(|| movable.choose(&mut self.random)) else {
            return self.create_any();
        };
        let (from, to) = (from.clone(), self.any_name());
        let (parent, name) = from.clone();
        self.last = [ino, parent];
        let op = match self.random.random_range(0..20) {
            0..3 => return self.create_any(),
            3..6 => {
                if !self.is_directory(ino) && self.named(&to).is_none() {
                    self.attach(to.clone(), ino);
                }
                let (parent, name) = to;
                Op::Link(v1::Link { ino, parent, name })
            }
            6..9 => {
                if self.entries(ino).is_empty() {
                    self.detach(&from);
                }
                Op::Unlink(v1::Unlink {
                    parent,
                    name,
                    directory: self.is_directory(ino),
                })
            }
            9 => {
                self.remove_tree(&from, ino);
                Op::RemoveTree(v1::RemoveTree { parent, name })
            }
            draw => {
                let op = v1::Rename {
                    parent,
                    name,
                    new_parent: to.0,
                    new_name: to.1.clone(),
                    no_replace: draw == 10,
                    exchange: draw > 17,
                };
                self.rename(&op, ino, from, to);
                Op::Rename(op)
            }
        };
        self.log.push((Instant::now(), Some(op)));
        self.always_inside = &self.always_inside & &self.below(SOURCE);
    }

    fn remove_tree(&mut self, name: &Name, ino: u64) {
        for entry in self.entries(ino) {
            self.remove_tree(&(ino, entry.name), entry.ino);
        }
        self.detach(name);
    }

    fn rename(&mut self, op: &v1::Rename, ino: u64, from: Name, to: Name) {
        let other = self.named(&to);
        let is_valid = match other {
            None => !op.exchange,
            Some(other) if other == ino || op.no_replace => false,
            Some(other) if op.exchange => !self.below(other).contains(&from.0),
            Some(other) => {
                self.is_directory(other) == self.is_directory(ino) && self.entries(other).is_empty()
            }
        };
        if is_valid && !self.below(ino).contains(&to.0) {
            self.detach(&from);
            self.detach(&to);
            self.attach(to, ino);
            if let Some(other) = other.filter(|_| op.exchange) {
                self.attach(from, other);
            }
        }
    }

    fn respond(&self, ask: request::Body) -> Option<response::Body> {
        Some(match ask {
            request::Body::GetAttr(ask) => response::Body::Attr(self.attr(ask.ino)?),
            request::Body::Lookup(ask) => {
                response::Body::Attr(self.attr(self.named(&(ask.parent, ask.name))?)?)
            }
            request::Body::ReadDir(ask) => {
                let mut entries = self.entries(ask.ino);
                entries.retain(|it| it.cookie > ask.after);
                let end = entries.len() <= ENTRIES_PER_PAGE;
                entries.truncate(ENTRIES_PER_PAGE);
                response::Body::DirPage(v1::DirPage {
                    dir: Some(self.attr(ask.ino)?),
                    entries,
                    end,
                    ..v1::DirPage::default()
                })
            }
            request::Body::Walk(ask) => {
                let mut attrs = vec![self.attr(ROOT)?];
                for name in ask.path.split(|it| *it == b'/') {
                    let name = (attrs.last()?.ino, Bytes::copy_from_slice(name));
                    let Some(ino) = self.named(&name) else { break };
                    attrs.push(self.attr(ino)?);
                }
                response::Body::Walk(v1::WalkReply { attrs })
            }
            other => panic!("an audit does not send {other:?}"),
        })
    }
}

fn position(commands: usize) -> Position {
    Position {
        seq: commands as u64,
        ..Position::START
    }
}

impl Reader for Mutex<Model> {
    fn ask(&self, ask: request::Body) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            let latency = self.lock().latency;
            let accepted = self.lock().down_until.max(Instant::now());
            tokio::time::sleep_until(accepted + latency).await;
            let mut model = self.lock();
            while model.commands_left > 0 && model.random.random_bool(0.7) {
                model.commands_left -= 1;
                model.step();
            }
            Ok((model.respond(ask), model.position().seq))
        })
    }

    fn changelog(&self, after: Position) -> Changelog {
        let model = self.lock();
        if Instant::now() < model.down_until {
            return Box::pin(stream::iter([Err(ClusterError::NoNode {
                peers: "node".to_owned(),
                detail: "connection refused".to_owned(),
            })]));
        }
        let mut items = Vec::new();
        for (index, (at, op)) in model.log.iter().enumerate().skip(after.seq as usize) {
            items.push(if at.elapsed() < model.retention {
                Ok((position(index + 1), op.clone()))
            } else {
                Err(ClusterError::Trimmed("the log was trimmed".to_owned()))
            });
        }
        Box::pin(stream::iter(items))
    }
}
