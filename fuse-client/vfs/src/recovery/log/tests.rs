//! What the next worker reads, whenever this one dies.

use super::*;

/// A record that can be told by its number, and that is longer the higher the number is.
fn record(number: u64) -> Record {
    Record::Uncreated(Uncreated {
        ino: number,
        parent: 1,
        name: vec![b'x'; number as usize].into(),
    })
}

fn numbers(file: &File) -> Vec<u64> {
    let records = read(file).unwrap().records.into_values();
    let number = |found| match &found {
        Record::Uncreated(it) if found == record(it.ino) => it.ino,
        other => panic!("{other:?}"),
    };
    records.map(number).collect()
}

#[test]
fn a_crash_at_any_store_leaves_one_whole_version_of_each_entry() {
    let (log, file) = RecoveryLog::create().unwrap();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let crashes = seen.clone();
    log.observe_with(Box::new(move || crashes.lock().push(numbers(&file))));
    let mut first = log.add(record(1));
    let second = log.add(record(500));
    // The third version reuses the block of the first, which is before that of the second.
    first.set(record(2));
    first.set(record(3));
    drop(second);
    first.clear();
    first.set(record(900));
    log.observe();
    let mut seen = seen.lock().clone();
    seen.dedup();
    let expected: [&[u64]; 8] = [
        &[],
        &[1],
        &[1, 500],
        &[2, 500],
        &[3, 500],
        &[3],
        &[],
        &[900],
    ];
    assert_eq!(seen, expected);
}

#[test]
fn replacing_a_record_needs_no_further_memory() {
    let (log, file) = RecoveryLog::with_words(HEAD_WORDS + 8).unwrap();
    let mut entry = log.entry();
    for _ in 0..100 {
        entry.set(record(5));
    }
    assert_eq!(numbers(&file), [5]);
}

#[test]
fn a_log_is_not_trusted_while_it_lacks_a_record() {
    let (log, file) = RecoveryLog::with_words(HEAD_WORDS + 8).unwrap();
    let _fits = log.add(record(5));
    let too_long = log.add(record(100));
    assert!(read(&file).unwrap_err().to_string().contains("full"));
    assert!(log.contents().is_err());
    drop(too_long);
    assert_eq!(numbers(&file), [5]);
}

#[test]
fn a_stray_write_to_the_head_or_to_a_record_is_noticed() {
    for word in (0..SEQUENCE_AT).chain(HEAD_WORDS..HEAD_WORDS + 4) {
        let (log, file) = RecoveryLog::create().unwrap();
        let _entry = log.add(record(10));
        file.write_all_at(&[0x5a; 8], 8 * word as u64).unwrap();
        assert!(read(&file).is_err(), "word {word}");
    }
}

#[test]
fn a_successor_can_raise_the_sequence_of_a_dead_worker() {
    let (log, file) = RecoveryLog::create().unwrap();
    log.set_sequence(7);
    assert_eq!(log.contents().unwrap().last_sequence, 7);
    set_sequence_in(&file, 8).unwrap();
    assert_eq!(read(&file).unwrap().last_sequence, 8);
}

#[test]
fn a_successor_can_replace_a_record_of_a_dead_worker() {
    let (log, file) = RecoveryLog::create().unwrap();
    let (first, _second) = (log.add(record(1)), log.add(record(2)));
    replace_in(&file, first.id(), record(300)).unwrap();
    assert_eq!(numbers(&file), [300, 2]);
}

#[test]
fn release_0_4_reads_a_commit_as_a_run_of_no_file() {
    #[derive(Clone, PartialEq, prost::Message)]
    struct Released {
        #[prost(oneof = "Record", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
        record: Option<Record>,
    }
    let envelope = Envelope {
        id: 1,
        version: 1,
        record: Some(Record::Commit(Default::default())),
    };
    let bytes = envelope.to_bytes();
    assert_eq!(Envelope::decode(&bytes[..]).unwrap(), envelope);
    let released = Released::decode(&bytes[..]).unwrap().record;
    assert!(matches!(released, Some(Record::Run(run)) if run.file == 0));
}
