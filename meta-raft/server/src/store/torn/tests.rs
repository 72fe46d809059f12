use rocksdb::{DB, DBRecoveryMode, Options};
use tempfile::TempDir;

use super::*;

const PAGE: usize = 4096;

/// A closed database whose log has one record for each value, and the offsets at which they end.
fn database(values: &[Vec<u8>]) -> (TempDir, PathBuf, Vec<usize>) {
    let directory = TempDir::new().unwrap();
    let db = DB::open_default(directory.path()).unwrap();
    let log = logs(directory.path()).unwrap().pop().unwrap();
    let mut ends = Vec::new();
    for (key, value) in values.iter().enumerate() {
        db.put([key as u8], value).unwrap();
        ends.push(fs::metadata(&log).unwrap().len() as usize);
    }
    (directory, log, ends)
}

fn judge_log(file: &[u8]) -> Verdict {
    judge(file, true)
}

fn values(sizes: &[usize]) -> Vec<Vec<u8>> {
    sizes.iter().map(|size| vec![0x55; *size]).collect()
}

fn count_strictly(database: &Path) -> Result<usize, rocksdb::Error> {
    let mut options = Options::default();
    options.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    let db = DB::open(&options, database)?;
    Ok(db.iterator(rocksdb::IteratorMode::Start).count())
}

#[test]
fn any_page_of_the_last_record_may_be_missing_but_none_of_an_earlier_one() {
    let (_directory, log, ends) = database(&values(&[100, 70_000, 5000, 90_000]));
    let whole = fs::read(log).unwrap();
    assert_eq!(judge_log(&whole), Verdict::Whole);
    let starts = [0, ends[0], ends[1], ends[2]];
    for (start, end) in starts.into_iter().zip(ends) {
        for page in (start / PAGE * PAGE..end).step_by(PAGE) {
            let mut file = whole.clone();
            file[page.max(start)..end.min(page + PAGE)].fill(0);
            let expected = if end == whole.len() {
                Verdict::Torn(start)
            } else {
                Verdict::Damaged(start)
            };
            assert_eq!(judge_log(&file), expected, "page at {page}");
        }
    }
}

#[test]
fn every_flipped_bit_in_front_of_a_valid_record_is_damage() {
    let (_directory, log, ends) = database(&values(&[10, 10, 10]));
    let whole = fs::read(log).unwrap();
    for bit in ends[0] * 8..ends[1] * 8 {
        let mut file = whole.clone();
        file[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(judge_log(&file), Verdict::Damaged(ends[0]), "bit {bit}");
    }
}

#[test]
fn the_last_record_may_be_cut_anywhere_but_garbage_at_the_end_is_damage() {
    let (_directory, log, ends) = database(&values(&[10, 40_000]));
    let whole = fs::read(log).unwrap();
    for length in (ends[0] + 1..ends[0] + 20).chain(BLOCK - 10..BLOCK + 20) {
        assert_eq!(
            judge_log(&whole[..length]),
            Verdict::Torn(ends[0]),
            "{length}"
        );
    }
    for from in [0, 20, ends[0] + 100, ends[1] - 1] {
        let mut file = whole.clone();
        file[from..].fill(0xa7);
        let record = if from < ends[0] { 0 } else { ends[0] };
        assert_eq!(judge_log(&file), Verdict::Damaged(record), "{from}");
    }
}

#[test]
fn a_write_over_zeros_may_end_anywhere_but_a_flipped_bit_in_it_is_damage() {
    let (_directory, log, ends) = database(&values(&[10, 700]));
    let padded = [fs::read(log).unwrap(), vec![0; PAGE]].concat();
    for length in ends[0] + HEADER..ends[1] {
        let mut file = padded.clone();
        file[length..].fill(0);
        assert_eq!(judge_log(&file), Verdict::Torn(ends[0]), "{length}");
    }
    let mut file = padded;
    file[ends[1] - 1] ^= 1;
    assert_eq!(judge_log(&file), Verdict::Damaged(ends[0]));
}

#[test]
fn records_that_begin_at_the_end_of_a_block_are_read() {
    for size in BLOCK - 50..BLOCK - 20 {
        let (_directory, log, ends) = database(&values(&[size, 10, 10]));
        let mut file = fs::read(log).unwrap();
        assert_eq!(judge_log(&file), Verdict::Whole, "{size}");
        file[ends[1] - 1] ^= 1;
        assert_eq!(judge_log(&file), Verdict::Damaged(ends[0]), "{size}");
    }
}

#[test]
fn another_log_inside_the_torn_record_is_no_valid_record() {
    let (_other, other_log, _) = database(&values(&[10, 10]));
    let mut all = values(&[10, 10, 10]);
    all.push([fs::read(other_log).unwrap(), vec![0x55; PAGE]].concat());
    let (_directory, log, ends) = database(&all);
    let mut file = fs::read(log).unwrap();
    file[PAGE..].fill(0);
    assert_eq!(judge_log(&file), Verdict::Torn(ends[2]));
}

#[test]
fn only_the_torn_record_is_dropped_and_not_if_a_later_file_has_records() {
    let (directory, log, ends) = database(&values(&[10, 10, 9000]));
    let mut file = fs::read(&log).unwrap();
    file[PAGE..].fill(0);
    fs::write(&log, &file).unwrap();
    let later = directory.path().join("999999.log");
    fs::write(&later, &file[..ends[0]]).unwrap();
    let outcome = drop_from_logs(directory.path());
    assert!(matches!(outcome, Err(OpenError::Damaged(_))), "{outcome:?}");
    assert!(fs::read(&log).unwrap() == file);
    fs::remove_file(later).unwrap();
    drop_from_logs(directory.path()).unwrap();
    assert_eq!(count_strictly(directory.path()), Ok(2));
}

#[test]
fn zeros_behind_the_records_change_no_verdict() {
    let (_directory, log, ends) = database(&values(&[100, 9000, 9000]));
    let whole = [fs::read(log).unwrap(), vec![0; 3 * BLOCK]].concat();
    assert_eq!(judge_log(&whole), Verdict::Whole);
    for (page, expected) in [(1, Verdict::Damaged(ends[0])), (3, Verdict::Torn(ends[1]))] {
        let mut file = whole.clone();
        file[page * PAGE..][..PAGE].fill(0);
        assert_eq!(judge_log(&file), expected);
    }
    let mut file = whole;
    file[ends[2] - 1] ^= 1;
    assert_eq!(judge_log(&file), Verdict::Damaged(ends[1]));
}

#[test]
fn an_earlier_log_may_end_in_zeros_unless_they_have_replaced_a_record() {
    let (directory, log, ends) = database(&values(&[10, 10, 10]));
    let file = fs::read(&log).unwrap();
    fs::write(directory.path().join("999999.log"), &file[ends[1]..]).unwrap();
    for (end, is_whole) in [(ends[1], true), (ends[0], false), (0, false)] {
        fs::write(&log, [&file[..end], &[0; PAGE]].concat()).unwrap();
        assert_eq!(drop_from_logs(directory.path()).is_ok(), is_whole);
    }
}

#[test]
fn the_log_of_an_open_database_is_not_changed() {
    let directory = TempDir::new().unwrap();
    let _db = DB::open_default(directory.path()).unwrap();
    let log = logs(directory.path()).unwrap().pop().unwrap();
    fs::write(&log, [0x55; 20]).unwrap();
    drop_from_logs(directory.path()).unwrap();
    assert_eq!(fs::read(log).unwrap(), [0x55; 20]);
}

#[test]
fn a_manifest_loses_a_last_record_that_ends_in_zeros_but_not_a_rotten_one() {
    for (fill, expected) in [(0, Some(1)), (0x55, None)] {
        let (directory, ..) = database(&values(&[10]));
        let name = fs::read_to_string(directory.path().join("CURRENT")).unwrap();
        let path = directory.path().join(name.trim_end());
        let mut file = fs::read(&path).unwrap();
        file.extend([1, 2, 3, 4]);
        file.extend((PAGE as u16).to_le_bytes());
        file.push(FULL);
        file.extend([fill; PAGE]);
        fs::write(&path, file).unwrap();
        drop_from_manifest(directory.path()).unwrap();
        assert_eq!(count_strictly(directory.path()).ok(), expected);
    }
}
