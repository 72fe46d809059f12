//! Names in small directories, by the cluster's own protocol.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use heliofs_jepsen::Recorder;
use heliofs_jepsen::names::{Answer, Naming};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, FileKind, FsError};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::runtime::Handle;

use super::client::{Asked, CLIENTS, Client};
use crate::harness::crew::{Crew, Lost, attempt};
use crate::harness::site::Site;

/// In each directory.
const NAMES: u8 = 4;

pub(crate) fn names(
    site: &Site,
    runtime: &Handle,
    seed: u64,
    history: &Arc<Recorder<Naming>>,
    crew: &mut Crew,
) {
    for number in 0..CLIENTS {
        let mut client = Client::new(site, runtime, number, !seed);
        let history = Arc::clone(history);
        let mut made = BTreeMap::new();
        crew.hire(&format!("names-{number}"), move |process| {
            let dir = client.object();
            // The next attempt may find a leader.
            let Some(ino) = client.directory(format!("names-{dir}")) else {
                return;
            };
            let op = any(&mut client.random, dir, made.get(&dir).copied());
            attempt(&history, process, op, |op| {
                let op = use_names(&mut client, ino, op)?;
                made.extend(made_by(&op).map(|file| (dir, file)));
                Ok(op)
            });
        });
    }
}

/// `made`: a file that this process has made there.
fn any(random: &mut StdRng, dir: u64, made: Option<u64>) -> Naming {
    let (name, to) = (random.random_range(0..NAMES), random.random_range(0..NAMES));
    let answer = None;
    match (random.random_range(0..12), made) {
        (0..3, _) => Naming::List { dir, names: None },
        (3..5, _) => Naming::Move {
            dir,
            name,
            to,
            answer,
        },
        (5..7, _) => Naming::Remove { dir, name, answer },
        (7..9, Some(ino)) => Naming::Link {
            dir,
            ino,
            to,
            answer,
        },
        _ => Naming::Make { dir, name, answer },
    }
}

fn made_by(op: &Naming) -> Option<u64> {
    match op {
        Naming::Make {
            answer: Some(Answer::Done(ino)),
            ..
        } => Some(*ino),
        _ => None,
    }
}

fn use_names(client: &mut Client, parent: Ino, op: Naming) -> Result<Naming, Lost> {
    let Some(change) = command(parent, &op) else {
        let listed = client.ask(false, async |session| {
            session.read_dir(parent, 0, 100, false).await
        });
        let (page, _) = listed.map_err(Asked::unexpected)?;
        let entries = page.entries.iter().map(|it| (&it.name[..], it.ino));
        return Ok(listed_as(op.dir(), entries));
    };
    let changed = client.ask(true, async |session| {
        session.mutate(v1::Caller::default(), change).await
    });
    answered(op, changed)
}

/// `None`: it changes nothing.
fn command(Ino(parent): Ino, op: &Naming) -> Option<Op> {
    let text = |name: u8| Bytes::from(name.to_string());
    Some(match *op {
        Naming::List { .. } => return None,
        Naming::Make { name, .. } => Op::Create(v1::Create {
            parent,
            name: text(name),
            kind: FileKind::File.into(),
            mode: 0o644,
            exclusive: true,
            ..Default::default()
        }),
        Naming::Link { ino, to, .. } => Op::Link(v1::Link {
            ino,
            parent,
            name: text(to),
        }),
        Naming::Move { name, to, .. } => Op::Rename(v1::Rename {
            parent,
            name: text(name),
            new_parent: parent,
            new_name: text(to),
            ..Default::default()
        }),
        Naming::Remove { name, .. } => Op::Unlink(v1::Unlink {
            parent,
            name: text(name),
            directory: false,
        }),
    })
}

fn listed_as<'a>(dir: u64, entries: impl Iterator<Item = (&'a [u8], u64)>) -> Naming {
    let number = |name: &[u8]| std::str::from_utf8(name).ok()?.parse().ok();
    let names = entries.filter_map(|(name, ino)| Some((number(name)?, ino)));
    Naming::List {
        dir,
        names: Some(names.collect()),
    }
}

fn answered(mut op: Naming, reply: Result<v1::Reply, Asked>) -> Result<Naming, Lost> {
    let names_inode = matches!(op, Naming::Link { .. });
    if let Naming::Make { answer, .. }
    | Naming::Link { answer, .. }
    | Naming::Move { answer, .. }
    | Naming::Remove { answer, .. } = &mut op
    {
        *answer = Some(match reply {
            Ok(reply) => Answer::Done(reply.attr.map_or(0, |attr| attr.ino)),
            Err(Asked::Refused(FsError::Exists)) => Answer::Exists,
            Err(Asked::Refused(FsError::NotFound)) => Answer::Absent,
            Err(Asked::Refused(FsError::Stale)) if names_inode => Answer::Absent,
            Err(asked) => return Err(asked.unexpected()),
        });
    }
    Ok(op)
}

#[cfg(test)]
mod tests {
    use heliofs_jepsen::{History, Kind, Verdict, names};
    use heliofs_proto::ids::{UnixNanos, VolumeId};
    use meta_core::{Stamp, apply, query};
    use rand::SeedableRng;

    use super::*;

    const VOLUME: VolumeId = VolumeId(1);

    fn run(records: &mut BTreeMap<Bytes, Bytes>, op: Op) -> Result<v1::Reply, Asked> {
        let command = v1::Command {
            volume: VOLUME.0,
            caller: Some(v1::Caller::default()),
            op: Some(op),
            ..Default::default()
        };
        let applied = apply(&*records, Stamp { time: UnixNanos(1) }, &command).unwrap();
        for change in applied.changes {
            match change.new {
                Some(new) => records.insert(change.key, new),
                None => records.remove(&change.key),
            };
        }
        match applied.reply.error() {
            FsError::None => Ok(applied.reply),
            error => Err(Asked::Refused(error)),
        }
    }

    /// The checker's model is small so that searches are quick; it must be the core all the same.
    #[test]
    fn the_checkers_model_answers_as_the_core_does() {
        let (plain, with_trash) = (history_of_the_core(0), history_of_the_core(1));
        assert_eq!(names::check(&plain).unwrap(), Verdict::Valid);
        assert_eq!(
            names::check_with_trash(&with_trash).unwrap(),
            Verdict::Valid
        );
        // Neither model is merely more lenient than the other.
        assert_ne!(names::check(&with_trash).unwrap(), Verdict::Valid);
        assert_ne!(names::check_with_trash(&plain).unwrap(), Verdict::Valid);
    }

    fn history_of_the_core(trash_days: u32) -> History<Naming> {
        let (mut records, mut random) = (BTreeMap::new(), StdRng::seed_from_u64(1));
        let init = v1::VolumeInit {
            settings: Some(v1::VolumeSettings {
                core_level: meta_core::limits::CORE_LEVEL_MAX,
                trash_days,
                ..Default::default()
            }),
            root_mode: 0o755,
            ..Default::default()
        };
        assert!(run(&mut records, Op::VolumeInit(init)).is_ok());
        let file = tempfile::NamedTempFile::new().unwrap();
        let (history, mut made) = (Recorder::create(file.path()).unwrap(), None);
        for _ in 0..3_000 {
            let op = any(&mut random, 0, made);
            history
                .record("one", Kind::Invoke, op.clone(), None)
                .unwrap();
            let op = match command(Ino::ROOT, &op) {
                Some(change) => answered(op, run(&mut records, change)).ok().unwrap(),
                None => {
                    let page = query::read_dir(&records, VOLUME, Ino::ROOT, 0, 100, false).unwrap();
                    listed_as(0, page.entries.iter().map(|it| (&it.name[..], it.ino)))
                }
            };
            made = made_by(&op).or(made);
            history.record("one", Kind::Ok, op, None).unwrap();
        }
        history.history()
    }
}
