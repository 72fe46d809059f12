use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const PAGE: u64 = 4096;
const WINDOW: u64 = 256 * PAGE;

/// Where a page is stored.
type Place = (FrameId, u64);

/// Files of whole pages, and segments whose pages each hold one number.
#[derive(Default)]
struct Volume {
    files: BTreeMap<u64, BTreeMap<u64, Place>>,
    stored: BTreeMap<Place, u64>,
    data_bytes: Vec<u64>,
    written: u64,
    rewritten: u64,
}

impl Volume {
    /// Uploads one segment with a frame for each range of pages.
    fn write(&mut self, writes: &[(u64, Range<u64>)]) {
        let (segment, before) = (self.data_bytes.len() as u64, self.written);
        for (frame, (ino, pages)) in (0..).zip(writes) {
            for page in pages.clone() {
                let place = ((segment, frame), (page - pages.start) * PAGE);
                self.written += PAGE;
                self.stored.insert(place, self.written);
                self.files
                    .entry(*ino)
                    .or_default()
                    .insert(page * PAGE, place);
            }
        }
        self.data_bytes.push(self.written - before);
    }

    fn clone_file(&mut self, from: u64, to: u64) {
        self.files.insert(to, self.files[&from].clone());
    }

    fn extents(&self) -> Vec<Placed> {
        let mut extents: Vec<Placed> = Vec::new();
        for (&ino, pages) in &self.files {
            for (&offset, &((segment, frame), at)) in pages {
                let continues = |(of, it): &&mut Placed| {
                    (*of, it.segment, it.frame) == (ino, segment, frame)
                        && it.offset + it.length == offset
                        && u64::from(it.frame_offset) + it.length == at
                };
                if let Some((_, last)) = extents.last_mut().filter(continues) {
                    last.length += PAGE;
                    continue;
                }
                let extent = v1::Extent {
                    offset,
                    length: PAGE,
                    segment,
                    frame,
                    frame_offset: at as u32,
                    ..v1::Extent::default()
                };
                extents.push((ino, extent));
            }
        }
        extents
    }

    fn content(&self) -> Vec<(u64, u64, u64)> {
        let pages = self.files.iter().flat_map(|(ino, pages)| {
            (pages.iter()).map(|(offset, place)| (*ino, *offset, self.stored[place]))
        });
        pages.collect()
    }

    fn places(&self) -> BTreeSet<Place> {
        self.files
            .values()
            .flat_map(BTreeMap::values)
            .copied()
            .collect()
    }

    fn segments(&self) -> BTreeSet<u64> {
        self.places()
            .iter()
            .map(|((segment, _), _)| *segment)
            .collect()
    }

    fn stored_bytes(&self) -> u64 {
        self.segments()
            .iter()
            .map(|id| self.data_bytes[*id as usize])
            .sum()
    }

    fn runs(&self, ino: u64) -> usize {
        let runs = self.files[&ino]
            .iter()
            .map(|(offset, (frame, _))| (offset / WINDOW, frame));
        BTreeSet::from_iter(runs).len()
    }

    fn store(&mut self, frames: &[NewFrame]) {
        let segment = self.data_bytes.len() as u64;
        for (number, frame) in (0..).zip(frames) {
            let mut start = 0;
            for piece in &frame.pieces {
                let to = |from: u64| ((segment, number), start + from - piece.range.start);
                for from in piece.range.clone().step_by(PAGE as usize) {
                    self.stored
                        .insert(to(from), self.stored[&(piece.frame, from)]);
                }
                for (ino, extent) in &piece.references {
                    for skip in (0..extent.length).step_by(PAGE as usize) {
                        let from = u64::from(extent.frame_offset) + skip;
                        let file = self.files.get_mut(ino).unwrap();
                        let before = file.insert(extent.offset + skip, to(from));
                        assert_eq!(before, Some((piece.frame, from)));
                    }
                }
                start += piece.length();
            }
        }
        let bytes = frames.iter().map(NewFrame::length).sum();
        self.data_bytes.push(bytes);
        self.rewritten += bytes;
    }

    /// Plans until nothing is left to do. No file may change, and no byte may be stored twice.
    fn compact(&mut self) {
        let (content, unique) = (self.content(), self.places().len());
        for _ in 0..8 {
            let sparse = |id: u64| {
                let data_bytes = self.data_bytes[id as usize];
                (id, Reason::Sparse { data_bytes })
            };
            let batch = self.segments().into_iter().map(sparse).collect();
            let planned = plan(Policy::new(WINDOW, 70), &batch, self.extents());
            if planned.is_empty() {
                assert!(self.content() == content);
                return assert_eq!(self.places().len(), unique);
            }
            planned.iter().for_each(|frames| self.store(frames));
        }
        panic!("compaction does not come to rest");
    }
}

#[test]
fn files_that_were_written_in_one_go_are_left_alone() {
    let mut volume = Volume::default();
    // Their frames are not aligned with the windows.
    for start in (0..2000).step_by(200) {
        volume.write(&[(1, start..start + 200)]);
    }
    let small_files: Vec<_> = (2..200).map(|ino| (ino, 0..1)).collect();
    volume.write(&small_files);
    volume.compact();
    assert_eq!(volume.rewritten, 0);
}

#[test]
fn a_slow_log_stays_in_few_objects_at_a_bounded_cost() {
    let mut volume = Volume::default();
    for page in 0..1024 {
        volume.write(&[(1, page..page + 1)]);
        volume.compact();
        let windows = page as usize / 256 + 1;
        assert!(volume.segments().len() <= 3 * windows + 2, "at page {page}");
    }
    assert!(volume.runs(1) <= 3 * 4, "{}", volume.runs(1));
    let amplification = volume.rewritten / volume.written;
    assert!(amplification <= 12, "{amplification}");
}

#[test]
fn a_few_patches_are_merged_without_their_base() {
    let mut volume = Volume::default();
    volume.write(&[(1, 0..256)]);
    volume.write(&[(1, 200..201), (1, 7..8), (1, 90..91), (2, 0..250)]);
    volume.compact();
    assert_eq!((volume.runs(1), volume.rewritten), (2, 3 * PAGE));
    let places = [7, 90, 200].map(|page| volume.files[&1][&(page * PAGE)].1);
    assert_eq!(places, [0, PAGE, 2 * PAGE], "in the order of the file");
}

#[test]
fn patches_of_a_file_split_no_extent_of_its_snapshots() {
    let mut volume = Volume::default();
    volume.write(&[(1, 0..256), (2, 0..256)]);
    (10..20).for_each(|snapshot| volume.clone_file(1, snapshot));
    for first in 0..3 {
        let pages = (first..256).step_by(5);
        volume.write(&Vec::from_iter(pages.map(|page| (1, page..page + 1))));
    }
    let of_snapshots = |volume: &Volume| volume.extents().iter().filter(|it| it.0 >= 10).count();
    volume.compact();
    assert_eq!((volume.runs(1), of_snapshots(&volume)), (2, 10));
    // Their segment becomes sparse.
    volume.files.remove(&2);
    volume.compact();
    assert!(!volume.segments().contains(&0));
    assert_eq!(of_snapshots(&volume), 10);
}

#[test]
fn a_segment_is_sparse_however_often_its_rest_is_shared() {
    let mut volume = Volume::default();
    let files: Vec<_> = (0..10).map(|ino| (ino, 0..25)).collect();
    volume.write(&files);
    volume.files.retain(|ino, _| *ino == 0);
    // The references now add up to exactly the segment's size.
    (11..20).for_each(|snapshot| volume.clone_file(0, snapshot));
    volume.compact();
    assert_eq!(volume.stored_bytes(), 25 * PAGE);
}

#[test]
fn databases_with_rotating_snapshots_and_diverging_clones_do_not_age() {
    for seed in 0..4 {
        let (mut random, mut volume) = (StdRng::seed_from_u64(seed), Volume::default());
        for start in (0..768).step_by(256) {
            volume.write(&[(1, start..start + 256)]);
        }
        volume.clone_file(1, 2);
        for round in 0..80 {
            let patches = (0..random.random_range(1..24)).map(|_| {
                let page = random.random_range(0..768);
                (random.random_range(1..=2), page..page + 1)
            });
            volume.write(&Vec::from_iter(patches));
            if round % 4 == 0 {
                volume.clone_file(1, 100 + round);
                volume.files.remove(&(100 + round - 16));
            }
            volume.compact();
            let live = volume.places().len() as u64 * PAGE;
            assert!(volume.stored_bytes() * 70 <= live * 100, "seed {seed}");
            assert!(volume.runs(1) <= 5 * 3, "seed {seed}: {}", volume.runs(1));
        }
        let amplification = volume.rewritten / volume.written;
        assert!(amplification <= 8, "seed {seed}: {amplification}");
    }
}

#[test]
fn overlapping_extents_cover_each_byte_once() {
    let mut covered = Covered::default();
    let mut add = |frame, frame_offset, length| {
        let extent = v1::Extent {
            frame,
            frame_offset,
            length,
            ..v1::Extent::default()
        };
        let new = covered.add(&extent).into_iter();
        Vec::from_iter(new.map(|range| (range.start, range.end)))
    };
    assert_eq!(add(1, 10, 10), [(10, 20)]);
    assert_eq!(add(1, 30, 10), [(30, 40)]);
    assert_eq!(add(1, 12, 3), []);
    assert_eq!(add(2, 12, 3), [(12, 15)]);
    assert_eq!(add(1, 5, 40), [(5, 10), (20, 30), (40, 45)]);
    assert_eq!(add(1, 45, 1), [(45, 46)]);
    assert_eq!(add(1, 0, 46), [(0, 5)]);
}
