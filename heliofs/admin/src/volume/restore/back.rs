//! Puts things back: first a plan, which changes nothing, then its steps.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::names::TRASH;
use heliofs_proto::v1::{self, FileKind, FsError, Link, RemoveTree, Rename, command::Op};
use heliofs_sdk::{Error, Result};
use meta_client::{ClientError, Session};
use meta_core::trash::NAMES;

use super::access::Access;
use super::choice::{Choice, belongs_to};
use super::trash::{Removal, text};
use crate::progress::{Silent, Stage};
use crate::sync::is_scratch_file;
use crate::volume::clone::cloner::{Cloner, Kind};

/// Questions at once.
const AT_ONCE: usize = 32;

/// Directories above one that are followed.
const DEPTH_MAX: usize = 4096;

/// Why something stays in the trash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stays {
    /// That is as it should be.
    Rightly(String),
    /// It can't come back.
    Stuck(String),
}

impl Stays {
    pub(super) fn why(&self) -> &str {
        match self {
            Self::Rightly(why) | Self::Stuck(why) => why,
        }
    }

    fn by(verdict: FsError) -> Self {
        Self::Stuck(match verdict {
            FsError::Exists => "the name is in use again".to_owned(),
            FsError::Stale | FsError::NotFound | FsError::NotDirectory => {
                "its directory was permanently deleted".to_owned()
            }
            verdict => Error::from(ClientError::Verdict(verdict))
                .message()
                .to_owned(),
        })
    }
}

/// One thing that comes back.
#[derive(Clone, Debug)]
pub(super) struct Step {
    /// Its place in the list of removals.
    pub(super) at: usize,
    /// The entry of the trash that moves; `None`: the file has or gets another name, and this one is added to it.
    entry: Option<usize>,
    /// Where it goes.
    parent: u64,
}

/// What comes back, in this order, and what does not.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) stays: Vec<(usize, Stays)>,
}

/// Finds out where things go.
struct Planner<'a> {
    session: &'a Session,
    removals: &'a [Removal],
    chosen: &'a [usize],
    /// Removed directories by their inodes.
    directories: HashMap<u64, usize>,
    /// The last removal of each name.
    last: HashMap<(u64, &'a Bytes), usize>,
    /// For each removed directory: which one gets what was in it.
    homes: HashMap<u64, Result<u64, Stays>>,
    /// Names that are taken by what comes back, and by what.
    taken: HashMap<(u64, Bytes), u64>,
    plan: Plan,
}

/// Plans to put back the chosen ones of all removals, which had `paths`.
pub(super) async fn plan(
    session: &Session,
    removals: &[Removal],
    paths: &[Option<String>],
    choice: &Choice,
) -> Result<Plan> {
    let mut chosen = choice.choose(removals, paths);
    let earlier = choice.take_earlier(&mut chosen, removals, paths);
    let directories = removals.iter().enumerate();
    let directories = directories.filter(|(_, it)| it.is_directory());
    let last = removals.iter().enumerate();
    let mut planner = Planner {
        session,
        removals,
        chosen: &chosen,
        directories: directories.map(|(at, it)| (it.ino, at)).collect(),
        last: last.map(|(at, it)| ((it.parent, &it.name), at)).collect(),
        homes: HashMap::new(),
        taken: HashMap::new(),
        plan: Plan::default(),
    };
    let is_named = |at: usize| choice.names(&removals[at], paths[at].as_ref());
    let why = "it was removed before its tree; repeat the command to restore it too";
    let stays = earlier
        .into_iter()
        .map(|at| (at, Stays::Rightly(why.to_owned())));
    planner.plan.stays.extend(stays);
    planner.directories().await?;
    planner.files(is_named).await?;
    Ok(planner.finish())
}

impl Planner<'_> {
    /// Which directory gets what was in directory `ino`.
    async fn home(&mut self, ino: u64) -> Result<Result<u64, Stays>> {
        let (mut above, mut at) = (Vec::new(), ino);
        let mut home = loop {
            if let Some(home) = self.homes.get(&at) {
                break home.clone();
            }
            match self.directories.get(&at) {
                Some(removed) if above.len() < DEPTH_MAX => {
                    above.push(*removed);
                    at = self.removals[*removed].parent;
                }
                Some(_) => break Err(Stays::by(FsError::Stale)),
                None => break Box::pin(self.outside_trash(at)).await?,
            }
        };
        for removed in above.into_iter().rev() {
            home = match home {
                Ok(parent) => self.place(parent, removed).await?,
                lost => lost,
            };
            self.homes.insert(self.removals[removed].ino, home.clone());
        }
        Ok(home)
    }

    /// `ino` was not removed by itself, but it may be in a tree that was.
    async fn outside_trash(&mut self, ino: u64) -> Result<Result<u64, Stays>> {
        let path = self.session.path_of(Ino(ino)).await?.unwrap_or_default();
        let is_around =
            |tree: &&Removal| tree.is_full && path.starts_with(&format!("/{TRASH}/{}/", tree.id()));
        let is_in_trash = path.starts_with(&format!("/{TRASH}/"));
        let tree = is_in_trash.then(|| self.removals.iter().find(is_around));
        let home = match tree.flatten().map(|tree| tree.ino) {
            Some(tree) => self.home(tree).await?.map(|_| ino),
            None => Ok(ino),
        };
        self.homes.insert(ino, home.clone());
        Ok(home)
    }

    /// Decides what becomes of a removed directory whose own one is `parent` now.
    async fn place(&mut self, parent: u64, at: usize) -> Result<Result<u64, Stays>> {
        let removal = &self.removals[at];
        let place = (parent, removal.name.clone());
        if let Some(taker) = self.taken.get(&place) {
            return Ok(match removal.is_full {
                false => self.merge(removal.ino, *taker).await?,
                true => Err(Stays::by(FsError::Exists)),
            });
        }
        let there = self.session.lookup(Ino(parent), removal.name.clone());
        match there.await {
            // What was in it goes there.
            Ok((attr, _)) if attr.kind() == FileKind::Directory && !removal.is_full => {
                self.merge(removal.ino, attr.ino).await
            }
            Ok(_) => Ok(Err(Stays::by(FsError::Exists))),
            Err(ClientError::Verdict(FsError::NotFound)) => {
                if removal.is_full && self.chosen.binary_search(&at).is_err() {
                    return Ok(Err(Stays::Stuck(format!(
                        "its directory was removed with all its contents: restore {}",
                        removal.id()
                    ))));
                }
                self.taken.insert(place, removal.ino);
                self.plan.steps.push(Step {
                    at,
                    entry: Some(at),
                    parent,
                });
                Ok(Ok(removal.ino))
            }
            Err(ClientError::Verdict(verdict)) => Ok(Err(Stays::by(verdict))),
            Err(error) => Err(error.into()),
        }
    }

    /// Decides whether the contents of the directory `removed` may go into `other`.
    async fn merge(&self, removed: u64, other: u64) -> Result<Result<u64, Stays>> {
        match futures::try_join!(
            Access::of(self.session, removed),
            Access::of(self.session, other)
        ) {
            Ok((removed, theirs)) if theirs.admits_more_than(&removed) => Ok(Err(Stays::Stuck(
                "a directory of that name exists again, and admits more users".to_owned(),
            ))),
            Ok(_) => Ok(Ok(other)),
            Err(ClientError::Verdict(verdict)) => Ok(Err(Stays::by(verdict))),
            Err(error) => Err(error.into()),
        }
    }

    async fn directories(&mut self) -> Result<()> {
        // The last one that was removed under a name has it.
        for at in self.chosen.iter().rev() {
            let removal = &self.removals[*at];
            if !removal.is_directory() {
                continue;
            }
            match self.home(removal.ino).await? {
                Ok(home) if home == removal.ino => {}
                Ok(_) => {
                    let why = "a directory of that name exists again and receives its contents";
                    let why = Stays::Rightly(why.to_owned());
                    self.plan.stays.push((*at, why));
                }
                Err(why) => self.plan.stays.push((*at, why)),
            }
        }
        Ok(())
    }

    async fn files(&mut self, is_named: impl Fn(usize) -> bool) -> Result<()> {
        let mut wanted = Vec::new();
        for at in self.chosen.iter().rev() {
            let removal = &self.removals[*at];
            if removal.is_directory() {
                continue;
            }
            if is_scratch_file(&removal.name) && !is_named(*at) {
                let why = "it was a temporary file of `heliofs sync`".to_owned();
                self.plan.stays.push((*at, Stays::Rightly(why)));
                continue;
            }
            match self.home(removal.parent).await? {
                Ok(parent) => wanted.push((*at, parent)),
                Err(why) => self.plan.stays.push((*at, why)),
            }
        }
        let (session, removals, last) = (self.session, self.removals, &self.last);
        let is_named = &is_named;
        let looked = futures::stream::iter(wanted).map(|(at, parent)| async move {
            let removal = &removals[at];
            let stays = match is_named(at) {
                true => None,
                false => finished(session, removals, at, parent, last).await?,
            };
            let there = there(session, parent, &removal.name).await?;
            Ok::<_, Error>((at, parent, stays, there))
        });
        let looked: Vec<_> = looked.buffered(AT_ONCE).try_collect().await?;
        let mut steps = Vec::new();
        for (at, parent, stays, there) in looked {
            let removal = &self.removals[at];
            let place = (parent, removal.name.clone());
            if removal.is_link && there.or(self.taken.get(&place).copied()) == Some(removal.ino) {
                // It is back already, or comes back.
                continue;
            }
            if let Some(why) = stays {
                self.plan.stays.push((at, why));
            } else if there.is_some() || self.taken.contains_key(&place) {
                self.plan.stays.push((at, Stays::by(FsError::Exists)));
            } else {
                self.taken.insert(place, removal.ino);
                steps.push(Step {
                    at,
                    entry: (!removal.is_link).then_some(at),
                    parent,
                });
            }
        }
        // Of a file whose only entry in the trash is not wanted, that is what its first other name is made of.
        let kept = self.removals.iter().enumerate();
        let kept = kept.filter(|(_, it)| !it.is_link && !it.is_directory());
        let kept: HashMap<u64, usize> = kept.map(|(at, it)| (it.ino, at)).collect();
        let mut moved: HashSet<usize> = steps.iter().filter_map(|step| step.entry).collect();
        for step in steps.iter_mut().filter(|step| step.entry.is_none()) {
            let entry = kept.get(&self.removals[step.at].ino);
            step.entry = entry.copied().filter(|entry| moved.insert(*entry));
        }
        // Names are added to files that have one.
        steps.sort_by_key(|step| step.entry.is_none());
        self.plan.steps.append(&mut steps);
        Ok(())
    }

    /// Directories last: what was removed from them goes back into them first, wherever they are, since one that comes back as a
    /// copy is another one from then on. Among them what was removed first, the innermost, comes first.
    fn finish(self) -> Plan {
        let mut plan = self.plan;
        plan.steps.sort_by_key(|step| {
            let is_directory = self.removals[step.at].is_directory();
            (is_directory, if is_directory { step.at } else { 0 })
        });
        plan.stays.sort_by_key(|(at, _)| *at);
        plan
    }
}

/// What has a name now.
async fn there(session: &Session, parent: u64, name: &Bytes) -> Result<Option<u64>> {
    match session.lookup(Ino(parent), name.clone()).await {
        Ok((attr, _)) => Ok(Some(attr.ino)),
        // What is wrong with the directory, the step itself says.
        Err(ClientError::Verdict(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether a removal is of what was kept beside a file that lived on: it was done with.
async fn finished(
    session: &Session,
    removals: &[Removal],
    at: usize,
    parent: u64,
    last: &HashMap<(u64, &Bytes), usize>,
) -> Result<Option<Stays>> {
    let removal = &removals[at];
    for file in belongs_to(&removal.name) {
        let file = removal.name.slice_ref(file);
        let lived_on = match last.get(&(removal.parent, &file)) {
            Some(later) if *later > at && !may_need_log(&removals[*later], removal) => true,
            _ => there(session, parent, &file).await?.is_some(),
        };
        if lived_on {
            let why = format!("{} lived on without it", text(&file));
            return Ok(Some(Stays::Rightly(why)));
        }
    }
    Ok(None)
}

/// Whether `log` is a write-ahead log that may have transactions which `database` lacks, as when
/// `rsync --delete` has removed the log first. Replaying one that was finished changes nothing.
fn may_need_log(database: &Removal, log: &Removal) -> bool {
    let times = database.written.zip(log.time);
    log.name.ends_with(b"-wal") && times.is_some_and(|(written, removed)| written <= removed)
}

/// Takes the steps of a plan. Those that fail are among what stays then.
pub(super) async fn carry_out(
    session: &Session,
    removals: &[Removal],
    plan: &mut Plan,
    bar: &dyn Stage,
) -> Result<u64> {
    let cloner = Cloner::new(session, Kind::Clone, &Silent);
    let mut restored = 0;
    for step in &plan.steps {
        let removal = &removals[step.at];
        let stays = match step.entry {
            Some(entry) => {
                if entry != step.at {
                    keep_name(session, &removals[entry]).await?;
                }
                move_back(
                    session,
                    &cloner,
                    &removals[entry],
                    step.parent,
                    &removal.name,
                )
                .await?
            }
            None => add_name(session, removal, step.parent).await?,
        };
        match stays {
            None => restored += 1,
            Some(why) => plan.stays.push((step.at, why)),
        }
        bar.advance(1);
    }
    Ok(restored)
}

/// Notes the name of an entry that is about to leave the trash under another name of its file.
async fn keep_name(session: &Session, entry: &Removal) -> Result<()> {
    let prefix = format!("{}-{}-", entry.parent, entry.ino);
    let note = Op::Create(v1::Create {
        parent: entry.hour_ino,
        name: [NAMES, b"of-", entry.number.to_string().as_bytes()]
            .concat()
            .into(),
        kind: FileKind::Symlink.into(),
        mode: 0o777,
        symlink_target: [prefix.as_bytes(), &entry.name].concat().into(),
        ..v1::Create::default()
    });
    match session.mutate(root(), note).await {
        Ok(_) | Err(ClientError::Verdict(FsError::Exists)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// `None`: done.
async fn move_back(
    session: &Session,
    cloner: &Cloner<'_>,
    entry: &Removal,
    parent: u64,
    name: &Bytes,
) -> Result<Option<Stays>> {
    let op = Op::Rename(Rename {
        parent: entry.hour_ino,
        name: entry.kept_name.clone(),
        new_parent: parent,
        new_name: name.clone(),
        no_replace: true,
        exchange: false,
    });
    match session.mutate(root(), op).await {
        Ok(_) => Ok(None),
        Err(ClientError::Verdict(FsError::CrossDevice)) => {
            copy_back(session, cloner, entry, parent, name).await
        }
        Err(ClientError::Verdict(verdict)) => Ok(Some(Stays::by(verdict))),
        Err(error) => Err(error.into()),
    }
}

/// A quota was set or taken back since, and a tree that is moved would not be charged anew: a copy is, which shares the data. What is
/// in the trash goes when the copy is whole.
async fn copy_back(
    session: &Session,
    cloner: &Cloner<'_>,
    entry: &Removal,
    parent: u64,
    name: &Bytes,
) -> Result<Option<Stays>> {
    match cloner.copy_as(entry.ino, parent, name).await {
        Ok(true) => {}
        Ok(false) => return Ok(Some(Stays::by(FsError::Exists))),
        Err(failure) => {
            let why = format!("copying it failed: {}", failure.message());
            return Ok(Some(Stays::Stuck(why)));
        }
    }
    let op = Op::RemoveTree(RemoveTree {
        parent: entry.hour_ino,
        name: entry.kept_name.clone(),
    });
    match session.mutate(root(), op).await {
        Ok(_) => Ok(None),
        // By somebody else, or because its time was over. A copy without a view may then lack files.
        Err(ClientError::Verdict(FsError::NotFound)) => Ok(Some(Stays::Stuck(
            "it left the trash during the copy, so the restored copy may be incomplete".to_owned(),
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Gives a file, which has a name, the one that was removed.
async fn add_name(session: &Session, removal: &Removal, parent: u64) -> Result<Option<Stays>> {
    let op = Op::Link(Link {
        ino: removal.ino,
        parent,
        name: removal.name.clone(),
    });
    match session.mutate(root(), op).await {
        Ok(_) => Ok(None),
        Err(ClientError::Verdict(FsError::Stale | FsError::NotFound)) => Ok(Some(Stays::Stuck(
            "it was a hard link to a file that was permanently deleted".to_owned(),
        ))),
        Err(ClientError::Verdict(verdict)) => Ok(Some(Stays::by(verdict))),
        Err(error) => Err(error.into()),
    }
}

fn root() -> v1::Caller {
    v1::Caller {
        uid: 0,
        gid: 0,
        pid: std::process::id(),
        ..v1::Caller::default()
    }
}
