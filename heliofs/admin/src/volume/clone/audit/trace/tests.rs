//! Audits of a [`Model`], in simulated time.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use heliofs_proto::v1::FileKind;
use heliofs_sdk::ErrorKind;
use parking_lot::Mutex;

use super::model::{Model, ROOT, SOURCE};
use super::{READ_LOG_EVERY, Trace};
use crate::volume::clone::audit::moves::{Event, Place};
use crate::volume::clone::audit::{Audit, Findings, Manifest, Start};
use crate::volume::clone::cloner::Kind;

const SEEDS: u64 = 3000;

/// The copy of a directory has this much added to its inode number.
const COPY: u64 = 1 << 32;

/// The audit of a copy that has only the directory `source`, and began just now.
fn begin<'a>(model: &Mutex<Model>, kind: &'a Kind<'a>, source: u64) -> (Audit<'a>, Start) {
    let mut manifest = Manifest::default();
    manifest.listed(COPY + source, source);
    let position = model.lock().position();
    let start = Start {
        source,
        position,
        time: position.seq as i64,
    };
    (Audit::new(kind, manifest, COPY + source), start)
}

/// Whether the findings lead from `ino` to a directory of the copy, as the repair requires.
fn has_place(findings: &Findings, ino: u64) -> bool {
    std::iter::successors(Some(ino), |it| Some(findings.uncopied.get(it)?.0))
        .take(findings.uncopied.len() + 1)
        .any(|it| findings.copies.contains_key(&it))
}

#[tokio::test(start_paused = true)]
async fn an_audit_finds_every_inode_that_was_in_the_source_throughout() {
    for seed in 0..SEEDS {
        let model = Mutex::new(Model::generate(seed));
        let (mut audit, start) = begin(&model, &Kind::Clone, SOURCE);
        {
            let mut model = model.lock();
            model.commands_left = 10 + seed as usize % 40;
            // The copy has all, half or a third of the directories.
            for &ino in &model.always_inside {
                if model.is_directory(ino) && ino.is_multiple_of(1 + seed % 3) {
                    audit.findings.copies.insert(ino, COPY + ino);
                }
            }
        }
        let outcome = Trace::new(&mut audit, &model, start).run().await;
        assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
        let found = audit.findings.uncopied.keys();
        for &ino in model.lock().always_inside.iter().chain(found) {
            assert!(has_place(&audit.findings, ino), "seed {seed}: inode {ino}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_inode_is_located_only_by_a_path_that_it_still_has() {
    let mut outcomes = HashSet::new();
    for seed in 0..SEEDS / 10 {
        let model = Mutex::new(Model::generate(seed));
        let before = model.lock().paths(ROOT);
        for _ in 0..4 {
            model.lock().step();
        }
        let now: HashMap<_, _> = model.lock().paths(ROOT).into_iter().collect();
        for (path, ino) in before.into_iter().filter(|it| it.1 > SOURCE) {
            let case = format!("seed {seed}: inode {ino} at {path:?}");
            let (mut audit, start) = begin(&model, &Kind::Clone, SOURCE);
            let mut trace = Trace::new(&mut audit, &model, start);
            let expected = (now.get(&path) == Some(&ino)).then(|| path[0] == b"source");
            assert_eq!(trace.locate(&path, ino).await.unwrap(), expected, "{case}");

            let is_outside_file = expected == Some(false) && !model.lock().is_directory(ino);
            let has_more_names = now.values().filter(|it| **it == ino).count() > 1;
            let is_shared = trace.moves.shared.contains(&ino);
            let is_settled = trace.moves.settled.contains(&ino);
            assert_eq!(is_shared, is_outside_file && has_more_names, "{case}");
            assert_eq!(is_settled, is_outside_file && !has_more_names, "{case}");
            outcomes.insert((expected, is_shared, is_settled));

            let mut uncopied = HashMap::new();
            if expected == Some(true) {
                for (depth, name) in path.iter().enumerate().skip(1) {
                    let place = (now[&path[..depth]], name.clone().into());
                    uncopied.insert(now[&path[..=depth]], place);
                }
            }
            assert_eq!(audit.findings.uncopied, uncopied, "{case}");
        }
    }
    assert_eq!(outcomes.len(), 5, "the seeds reach only {outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_directory_in_the_trash_or_the_copy_is_outside_a_snapshot_of_the_root() {
    let kind = Kind::Snapshot { source: "/".into() };
    for (top, is_trash) in [(meta_core::trash::NAME, true), (b"copy", false)] {
        let model = Mutex::new(Model::generate(0));
        let parent = model.lock().create(ROOT, top, FileKind::Directory);
        let ino = model.lock().create(parent, b"d", FileKind::Directory);
        let (mut audit, start) = begin(&model, &kind, ROOT);
        if !is_trash {
            audit.hidden = parent;
        }
        let mut trace = Trace::new(&mut audit, &model, start);
        let rename = |from, to, name: &str| {
            let place = |directory| Place {
                directory,
                name: name.into(),
            };
            Event::Rename {
                from: place(from),
                to: place(to),
                may_replace: false,
            }
        };
        trace.moves.record(1, rename(ino, ROOT, "f"));
        let path = [top.to_vec(), b"d".to_vec()];
        assert_eq!(trace.locate(&path, ino).await.unwrap(), Some(false));
        assert!(trace.audit.findings.uncopied.is_empty());
        // The file matters if its directory left the source later. No rename leads to the trash.
        assert_eq!(trace.moves.suspects().places.is_empty(), !is_trash);
        trace.moves.record(2, rename(ROOT, parent, "d"));
        assert!(!trace.moves.suspects().places.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn an_audit_fails_if_a_command_is_missing_from_the_changelog() {
    let model = Mutex::new(Model::generate(0));
    model.lock().retention = Duration::ZERO;
    let (mut audit, start) = begin(&model, &Kind::Clone, SOURCE);
    Trace::new(&mut audit, &model, start).run().await.unwrap();
    model.lock().create(ROOT, b"new", FileKind::File);
    let outcome = Trace::new(&mut audit, &model, start).run().await;
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test(start_paused = true)]
async fn a_listing_may_take_longer_than_the_nodes_keep_their_log() {
    let model = Mutex::new(Model::generate(0));
    model.lock().retention = 5 * READ_LOG_EVERY;
    model.lock().latency = 20 * READ_LOG_EVERY;
    let (mut audit, start) = begin(&model, &Kind::Clone, SOURCE);
    model.lock().create(ROOT, b"new", FileKind::File);
    Trace::new(&mut audit, &model, start).run().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_audit_survives_an_outage_that_its_session_survives() {
    let model = Mutex::new(Model::generate(0));
    let (mut audit, start) = begin(&model, &Kind::Clone, SOURCE);
    model.lock().create(ROOT, b"new", FileKind::File);
    model.lock().down_until += 20 * READ_LOG_EVERY;
    Trace::new(&mut audit, &model, start).run().await.unwrap();
}
