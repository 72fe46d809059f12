//! A volume that was handed over goes on as a mirror of its successor, if it is where that began, and as it was then.

use super::*;

/// Of the cluster that was the mirror and is written now.
const SUCCESSOR: u32 = 7;

fn storage(uuid: &str) -> Option<v1::StorageConfig> {
    Some(v1::StorageConfig {
        uuid: uuid.to_owned(),
        ..Default::default()
    })
}

fn total(region: &Region) -> Vec<u8> {
    region.digest().to_le_bytes().to_vec()
}

fn rejoin(at: Position, digest: Vec<u8>, bucket: &str) -> local_command::Op {
    local_command::Op::MirrorRejoin(v1::MirrorRejoin {
        begin: Some(v1::MirrorLoadBegin {
            volume: VOLUME.0,
            name: "vol".to_owned(),
            storage: storage(bucket),
            mirror: Some(v1::MirrorOf {
                source: "helio://far".to_owned(),
                volume: "far".to_owned(),
                slot: "back".to_owned(),
                source_cluster: SUCCESSOR,
                ..Default::default()
            }),
            ..Default::default()
        }),
        at: Some(at.into()),
        digest: digest.into(),
    })
}

fn demote(undo: bool, at: Position) -> local_command::Op {
    local_command::Op::VolumeDemote(v1::VolumeDemote {
        volume: VOLUME.0,
        successor: "helio://far/far".to_owned(),
        hand_over: true,
        undo,
        at: Some(at.into()),
        ..v1::VolumeDemote::default()
    })
}

fn promote(at: Position, epoch: u32, digest: Vec<u8>) -> local_command::Op {
    local_command::Op::MirrorPromote(v1::MirrorPromote {
        volume: VOLUME.0,
        at: Some(at.into()),
        epoch,
        digest: digest.into(),
        ..Default::default()
    })
}

fn slot(name: &str, cluster_id: u32) -> local_command::Op {
    local_command::Op::SlotCreate(v1::SlotCreate {
        slot: Some(v1::MirrorSlot {
            volume: VOLUME.0,
            name: name.to_owned(),
            cluster_id,
            ..Default::default()
        }),
        reset: false,
    })
}

fn refused(reply: LocalReply) {
    assert!(matches!(reply, LocalReply::Invalid(_)), "{reply:?}");
}

#[test]
fn it_goes_on_from_just_where_it_was_handed_over_and_from_nowhere_else() {
    let mut source = Source::new();
    source.create(0..40);
    let mut successor = Region::new();
    load(&mut successor, &source);
    let mut source = source.region;
    source.local(slot("the-successor", SUCCESSOR));
    source.local(slot("another", 8));
    let (last, digest) = (source.head(), total(&source));
    let before = Position {
        seq: last.seq - 1,
        ..last
    };
    // It is written here; then it is not; then it is again.
    refused(source.local(rejoin(last, digest.clone(), "")));
    source.local(demote(false, last));
    source.local(demote(true, last));
    refused(source.local(rejoin(last, digest.clone(), "")));
    source.local(demote(false, last));
    let handed_over = source.mirror();
    for at in [before, last.next()] {
        refused(source.local(rejoin(at, digest.clone(), "")));
    }
    assert_eq!(source.mirror(), handed_over);
    assert_eq!(source.state.slots(VOLUME).len(), 2);

    let went_on = source.local(rejoin(last, digest.clone(), ""));
    assert_eq!(went_on, LocalReply::Replayed(last));
    let mut source = source.restarted();
    let now = source.mirror();
    assert_eq!(now.state(), MirrorState::Following);
    // Whoever holds soft state of the time before notices.
    assert_ne!(now.load, handed_over.load);
    assert!(!now.was_handed_over());
    assert_eq!((source.head(), total(&source)), (last, digest.clone()));
    // Nobody is there any more who would move the successor's; the other one's mirror goes on.
    let slots = source.state.slots(VOLUME);
    let slots: Vec<_> = slots.iter().map(|it| (&*it.name, &*it.invalid)).collect();
    assert_eq!(slots, [("another", "")]);
    // It is not taken back, and does not begin twice.
    refused(source.local(demote(true, last)));
    refused(source.local(rejoin(last, digest.clone(), "")));

    let first = Position {
        epoch: Epoch(1),
        seq: last.seq + 1,
    };
    let promoted = successor.local(promote(last, 1, digest.clone()));
    assert_eq!(promoted, LocalReply::Replayed(first));
    // Whoever has all of the epoch before reads on from here, though nothing was replayed since the load.
    let place = successor.state.place(VOLUME, first.seq).unwrap().unwrap();
    assert_eq!((place.seq, place.epoch), (first.seq, last.epoch));
    assert_eq!((place.index, place.mirrored), (successor.index, true));
    successor.apply(vec![stamped(Item::Command(create("later")))]);
    let entry = |position: Position, command| v1::ChangelogEntry {
        position: Some(position.into()),
        time: 1_000,
        command: Some(command),
    };
    let begin = v1::Command {
        volume: VOLUME.0,
        op: Some(command::Op::EpochBegin(v1::EpochBegin {
            epoch: 1,
            digest: digest.into(),
        })),
        ..Default::default()
    };
    let came = vec![entry(first, begin), entry(first.next(), create("later"))];
    let replayed = replay(&mut source, came);
    assert_eq!(replayed, LocalReply::Replayed(first.next()));
    assert_eq!(source.digest(), successor.digest());
}

#[test]
fn what_its_bucket_lacks_must_be_where_the_successor_writes() {
    for (theirs, goes_on) in [("third", false), ("first", true)] {
        let mut first = Source::new();
        first.create(0..10);
        let mut region = Region::new();
        load(&mut region, &first);
        // The source's objects are in the bucket `first`, and nobody has looked yet which of them are in this region's own.
        let update = local_command::Op::VolumeUpdate(v1::VolumeUpdate {
            volume: VOLUME.0,
            storage: storage("first"),
            ..Default::default()
        });
        assert_eq!(region.local(update), LocalReply::Done);
        let own = local_command::Op::SecondBucket(v1::SecondBucket {
            volume: VOLUME.0,
            own: storage("own"),
            ..Default::default()
        });
        assert_eq!(region.local(own), LocalReply::Done);
        region.local(promote(region.head(), 1, Vec::new()));
        let last = region.head();
        region.local(demote(false, last));
        let digest = total(&region);
        let reply = region.local(rejoin(last, digest, theirs));
        if !goes_on {
            refused(reply);
            continue;
        }
        assert_eq!(reply, LocalReply::Replayed(last));
        let record = region.state.volume(VOLUME).unwrap();
        assert_eq!(
            (record.storage, record.second),
            (storage("own"), storage("first"))
        );
        // It goes on looking where it was.
        let copies = region.state.copy_state(VOLUME).unwrap();
        assert_eq!((copies.walk, copies.walks), (1, 1));
    }
}

#[test]
fn a_take_back_is_recorded_for_later_leaders_if_the_volume_has_claims() {
    let level = meta_core::claims::CORE_LEVEL;
    for core_level in [level - 1, level] {
        let mut region = Region::new();
        region.local(local_command::Op::VolumeCreate(v1::VolumeCreate {
            name: "vol".to_owned(),
            storage: storage(""),
            settings: Some(v1::VolumeSettings {
                core_level,
                ..Default::default()
            }),
            ..Default::default()
        }));
        let at = region.head();
        region.local(demote(false, at));
        assert_eq!(region.local(demote(true, at)), LocalReply::Replayed(at));
        let expected = (core_level == level).then_some(region.index);
        let region = region.restarted();
        assert_eq!(
            meta_leader::Records::taken_back(&region.state, VOLUME),
            Ok(expected)
        );
    }
}

#[test]
fn discarded_silence_is_recorded_for_later_leaders_outside_the_history() {
    let mut region = Region::new();
    region.local(local_command::Op::VolumeCreate(v1::VolumeCreate {
        name: "vol".to_owned(),
        storage: storage(""),
        settings: Some(v1::VolumeSettings {
            core_level: meta_core::claims::CORE_LEVEL,
            ..Default::default()
        }),
        ..Default::default()
    }));
    let at = region.head();
    let discard = local_command::Op::DiscardSilence(VOLUME.0);
    assert_eq!(region.local(discard), LocalReply::Done);
    assert_eq!(region.head(), at);
    let region = region.restarted();
    assert_eq!(
        meta_leader::Records::silence_discarded(&region.state, VOLUME),
        Ok(at)
    );
}
