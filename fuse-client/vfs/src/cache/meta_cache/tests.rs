//! Rules of the cache: order of positions, completeness, bounds.

use super::*;
use crate::fixtures::{at, name};

fn attr(ino: u64, size: u64) -> v1::Attr {
    v1::Attr {
        ino,
        size,
        ..Default::default()
    }
}

fn cache() -> (MetaCache, Generation) {
    let cache = MetaCache::new(10_000, 10_000);
    let generation = cache.generation();
    (cache, generation)
}

fn invalidate(cache: &MetaCache, ino: u64, seq: u64, what: impl FnOnce(&mut v1::Invalidation)) {
    let mut invalidation = v1::Invalidation::default();
    (invalidation.ino, invalidation.position) = (ino, Some(at(seq).into()));
    what(&mut invalidation);
    cache.invalidate(&invalidation);
}

fn assert_within_limit(cache: &MetaCache) {
    let bytes: usize = cache.bytes_by_tick().values().sum();
    assert_eq!(bytes, cache.memory.bytes.load(Ordering::Relaxed));
    assert!(bytes <= cache.memory.bytes_max);
}

fn unknown(prefetch: Option<u64>) -> Found {
    Found::Unknown { prefetch }
}

#[test]
fn a_newer_answer_is_not_replaced_by_an_older_one() {
    let (cache, now) = cache();
    cache.put_attr(now, &attr(5, 100), at(7));
    cache.put_attr(now, &attr(5, 50), at(6));
    assert_eq!(cache.attr(5).unwrap().0.size, 100);
    cache.put_name(now, 1, &name("a"), 0, at(9));
    cache.put_name(now, 1, &name("a"), 5, at(8));
    assert_eq!(cache.lookup(1, b"a"), Found::Absent(at(9)));
}

#[test]
fn an_answer_older_than_an_invalidation_is_not_kept() {
    let (cache, now) = cache();
    cache.put_attr(now, &attr(5, 1), at(3));
    invalidate(&cache, 5, 10, |it| it.attr = true);
    assert!(cache.attr(5).is_none());
    assert!(!cache.is_fresh(5, at(9), None));
    cache.put_attr(now, &attr(5, 2), at(9));
    assert!(cache.attr(5).is_none());
    cache.put_attr(now, &attr(5, 3), at(10));
    assert_eq!(cache.attr(5).unwrap().0.size, 3);
}

#[test]
fn an_answer_that_overtook_its_invalidation_goes_too() {
    let (cache, now) = cache();
    cache.put_attr(now, &attr(5, 3), at(12));
    invalidate(&cache, 5, 10, |it| it.attr = true);
    // The server forgets that it told us when it sends an invalidation.
    assert!(cache.attr(5).is_none());
    assert!(cache.is_fresh(5, at(12), None));
}

#[test]
fn a_new_directory_answers_absent_names_until_another_mount_touches_them() {
    let (cache, now) = cache();
    cache.put_new_directory(now, 9, at(4));
    assert!(matches!(cache.lookup(9, b"x"), Found::Absent(_)));
    invalidate(&cache, 9, 6, |it| it.names = vec![name("x")]);
    assert!(matches!(cache.lookup(9, b"x"), Found::Unknown { .. }));
    assert!(matches!(cache.lookup(9, b"y"), Found::Absent(_)));
    cache.put_name(now, 9, &name("x"), 0, at(5));
    assert!(matches!(cache.lookup(9, b"x"), Found::Unknown { .. }));
    invalidate(&cache, 9, 7, |it| it.all_names = true);
    assert!(matches!(cache.lookup(9, b"y"), Found::Unknown { .. }));
}

#[test]
fn a_listing_makes_a_directory_complete_unless_knowledge_was_lost() {
    let (cache, now) = cache();
    let listing = cache.listing(9);
    cache.put_name(now, 9, &name("a"), 5, at(2));
    cache.put_attr(now, &attr(5, 0), at(2));
    cache.listed(now, 9, listing);
    assert!(matches!(cache.lookup(9, b"b"), Found::Absent(_)));
    assert!(matches!(cache.lookup(9, b"a"), Found::Attr(..)));

    let listing = cache.listing(10);
    invalidate(&cache, 10, 3, |it| it.all_names = true);
    cache.listed(now, 10, listing);
    assert!(matches!(cache.lookup(10, b"b"), Found::Unknown { .. }));

    // It is evicted between two pages.
    let listing = cache.listing(11);
    cache.put_name(now, 11, &name("a"), 5, at(3));
    (100..20_000).for_each(|ino| cache.put_attr(now, &attr(ino, 0), at(3)));
    cache.put_name(now, 11, &name("b"), 6, at(3));
    cache.listed(now, 11, listing);
    assert!(matches!(cache.lookup(11, b"a"), Found::Unknown { .. }));
}

#[test]
fn only_the_names_of_delegated_directories_end_with_the_lease() {
    let (cache, before) = cache();
    cache.put_new_directory(before, 10, at(3));
    pinned::Pins::of(&cache).pin(11, HashMap::new(), at(3));
    cache.lease_lost();
    assert!(matches!(cache.lookup(10, b"a"), Found::Absent(_)));
    assert!(matches!(cache.lookup(11, b"a"), Found::Unknown { .. }));
    assert_ne!(cache.generation(), before);
}

#[test]
fn forgetting_refuses_answers_to_older_questions() {
    let (cache, before) = cache();
    cache.put_attr(before, &attr(5, 1), at(3));
    cache.keep_pages(5, 3);
    cache.forget_all();
    assert!(!cache.keep_pages(5, 3));
    assert!(cache.attr(5).is_none());
    cache.put_attr(before, &attr(5, 1), at(4));
    assert!(cache.attr(5).is_none());
    cache.put_attr(cache.generation(), &attr(5, 1), at(4));
    assert!(cache.attr(5).is_some());
}

#[test]
fn what_was_evicted_is_not_replaced_by_something_older() {
    let cache = MetaCache::new(0, 10_000);
    let now = cache.generation();
    cache.put_attr(now, &attr(16, 1), at(50));
    // 64 inodes per shard at least; these all lie in one shard.
    for number in 2..200u64 {
        cache.put_attr(now, &attr(number * 16, 1), at(60));
    }
    assert!(cache.attr(16).is_none());
    cache.put_attr(now, &attr(16, 0), at(40));
    assert!(cache.attr(16).is_none());
}

#[test]
fn pages_are_kept_only_while_the_content_is_what_they_were_read_from() {
    let (cache, now) = cache();
    cache.put_attr(now, &attr(5, 1), at(3));
    assert!(!cache.keep_pages(5, 3));
    assert!(cache.keep_pages(5, 3));
    cache.pages_moved(5, 3, 8);
    assert!(cache.keep_pages(5, 8));
    cache.pages_moved(5, 7, 9);
    assert!(!cache.keep_pages(5, 9));
    invalidate(&cache, 5, 11, |it| it.content = true);
    assert!(!cache.keep_pages(5, 9));
}

#[test]
fn misses_ask_for_a_prefetch_once_and_again_when_it_paid() {
    let (cache, now) = cache();
    cache.put_name(now, 1, &name("a"), 5, at(1));
    assert_eq!(cache.lookup(1, b"x"), unknown(None));
    assert_eq!(cache.lookup(1, b"y"), unknown(Some(0)));
    assert_eq!(cache.lookup(1, b"z"), unknown(None));
    cache.prefetched(1, Some(600));
    for _ in 0..prefetch::PREFETCH_HITS {
        cache.lookup(1, b"a");
    }
    assert_eq!(cache.lookup(1, b"x"), unknown(None));
    assert_eq!(cache.lookup(1, b"y"), unknown(Some(600)));
}

#[test]
fn too_many_names_drop_the_oldest_directories() {
    let cache = MetaCache::new(10_000, 100);
    let now = cache.generation();
    for dir in 1..40u64 {
        for entry in 0..10 {
            cache.put_name(now, dir, &name(&format!("n{entry}")), 1000, at(dir));
        }
    }
    assert_within_limit(&cache);
    assert!(matches!(cache.lookup(1, b"n0"), Found::Unknown { .. }));
}

/// The change was asked for before the stream broke; the new leader answered a look first.
#[test]
fn a_change_of_an_older_generation_outdates_what_was_seen_before_it() {
    let (cache, asked) = cache();
    cache.forget_all();
    let now = cache.generation();
    cache.put_attr(now, &attr(5, 69), at(10));
    cache.put_name(now, 1, &name("removed"), 6, at(10));
    cache.put_attr(now, &attr(6, 0), at(10));

    cache.put_attr(asked, &attr(5, 70), at(11));
    cache.put_name(asked, 1, &name("removed"), 0, at(12));
    assert_eq!(cache.attr(5), None);
    assert_eq!(cache.lookup(1, b"removed"), unknown(None));
    // Nor is a look kept that is slower than the change's answer.
    cache.put_attr(now, &attr(5, 69), at(10));
    assert_eq!(cache.attr(5), None);

    cache.put_attr(now, &attr(5, 71), at(13));
    cache.put_attr(asked, &attr(5, 70), at(11));
    assert_eq!(cache.attr(5), Some((attr(5, 71), at(13))));
}

#[test]
fn a_pinned_directory_follows_deferred_operations_and_ignores_replies() {
    let (cache, now) = cache();
    let mut pins = pinned::Pins::of(&cache);
    pins.pin(2, pinned::Entries::new(), at(3));
    let kind = v1::FileKind::File;
    pins.insert(2, &name("new"), pinned::Entry { ino: 5, kind });
    cache.names_committed(2, at(4));
    let listing = cache.listing(2);
    cache.put_name(now, 2, &name("removed"), 6, at(4));
    assert!(cache.has_name(2, b"new", 5));
    assert_eq!(cache.lookup(2, b"removed"), Found::Absent(at(4)));

    invalidate(&cache, 2, 5, |it| it.all_names = true);
    assert!(!cache.has_name(2, b"new", 5));
    assert_eq!((pins.unpin(2).len(), pins.names()), (1, 0));
    cache.listed(now, 2, listing);
    assert!(matches!(cache.lookup(2, b"new"), Found::Unknown { .. }));
}

#[test]
fn the_attributes_of_each_page_of_bare_names_are_asked_for_once() {
    let (cache, now) = cache();
    let entry = |cookie: u64| v1::DirEntry {
        name: name(&cookie.to_string()),
        ino: cookie,
        cookie,
        ..Default::default()
    };
    let entries: Vec<_> = (10..1100).map(entry).collect();
    for entry in &entries {
        cache.put_name(now, 1, &entry.name, entry.ino, at(1));
    }
    cache.listed_bare(1, &entries);
    let asked = ["600", "522", "521", "10", "1099", "unknown"];
    let pages = asked.map(|name| cache.take_bare_page(1, name.as_bytes()));
    assert_eq!(pages, [Some(521), None, Some(9), None, Some(1033), None]);
}

#[test]
fn a_directory_that_exceeds_the_cache_keeps_the_names_in_use() {
    let cache = MetaCache::new(10_000, 100);
    let now = cache.generation();
    cache.put_new_directory(now, 1, at(1));
    cache.put_name(now, 1, &name("hot"), 5, at(1));
    cache.put_attr(now, &attr(5, 0), at(1));
    for entry in 0..1000 {
        cache.put_name(now, 1, &name(&entry.to_string()), 6, at(9));
        assert!(matches!(cache.lookup(1, b"hot"), Found::Attr(..)));
    }
    assert_within_limit(&cache);
    assert!(cache.has_name(1, b"950", 6));
    assert!(cache.is_fresh(5, at(1), Some((1, b"hot"))));
    // A slow reply cannot replace an evicted name, but it still updates one that has stayed.
    cache.put_name(now, 1, &name("0"), 0, at(8));
    assert!(matches!(cache.lookup(1, b"0"), Found::Unknown { .. }));
    cache.put_name(now, 1, &name("hot"), 0, at(8));
    assert_eq!(cache.lookup(1, b"hot"), Found::Absent(at(8)));
}

#[test]
fn long_names_and_extended_attributes_count_with_their_bytes() {
    let cache = MetaCache::new(0, 100);
    let (now, long) = (cache.generation(), name(&"n".repeat(255)));
    for ino in 1..=90 {
        cache.put_name(now, ino, &long, 5, at(1));
        for bytes in [10, 1000] {
            cache.put_xattr(now, ino, &name("x"), Some(vec![0; bytes].into()), at(1));
        }
        assert_within_limit(&cache);
    }
    assert!(cache.xattr(1, b"x").is_none() && !cache.has_name(1, &long, 5));
    assert!(cache.xattr(90, b"x").is_some() && cache.has_name(90, &long, 5));
    invalidate(&cache, 90, 2, |it| (it.xattr, it.all_names) = (true, true));
    (100..2000).for_each(|ino| cache.put_attr(now, &attr(ino, 0), at(3)));
    assert_eq!(cache.memory.bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn the_version_of_the_kernels_pages_outlasts_eviction_but_not_a_promotion() {
    let (cache, now) = cache();
    cache.put_attr(now, &attr(5, 1), at(3));
    cache.keep_pages(5, 3);
    cache.retain_pages(5);
    (100..20_000).for_each(|ino| cache.put_attr(now, &attr(ino, 0), at(3)));
    assert!(cache.attr(5).is_none() && cache.keep_pages(5, 3));
    let promoted = Position {
        epoch: Epoch(1),
        seq: 3,
    };
    cache.put_attr(now, &attr(5, 1), promoted);
    assert!(!cache.keep_pages(5, 3));
    cache.release_pages(5);
    assert!(!cache.has_pages(5, 3));
}

/// Looks files up as a mount does, in directories of 500. Returns the number of misses and that of
/// prefetched entries.
fn look_up(cache: &MetaCache, files: impl Iterator<Item = u64>) -> (usize, usize) {
    let (now, mut misses, mut prefetched) = (cache.generation(), 0, 0);
    let fetch = |file: u64| {
        let (name, ino) = (name(&file.to_string()), (1 << 40) + file);
        cache.put_attr(now, &attr(ino, 0), at(1));
        cache.put_name(now, file / 500, &name, ino, at(1));
        v1::DirEntry {
            name,
            ..Default::default()
        }
    };
    for file in files {
        let parent = file / 500;
        let Found::Unknown { prefetch } = cache.lookup(parent, file.to_string().as_bytes()) else {
            continue;
        };
        misses += 1;
        fetch(file);
        if prefetch.is_some() {
            cache.prefetch_begins();
            let page: Vec<_> = (parent * 500..(parent + 1) * 500).map(fetch).collect();
            cache.prefetch_brought(parent, &page);
            cache.prefetched(parent, None);
            prefetched += page.len();
        }
    }
    (misses, prefetched)
}

#[test]
fn shuffled_lookups_prefetch_little_and_ordered_ones_resume_prefetching() {
    for files in [600_000, 20_000_000] {
        let cache = MetaCache::new(100_000, 100_000);
        let shuffled = (0..100_000u64).map(|it| it * 2_654_435_761 % files);
        let (_, prefetched) = look_up(&cache, shuffled);
        assert!(
            prefetched < prefetch::UNUSED_MAX + 2 * 100_000,
            "{prefetched}"
        );
        let (misses, _) = look_up(&cache, files..files + 50_000);
        assert!(misses < 4000, "{misses}");
    }
}

#[test]
fn a_few_misses_do_not_prefetch_a_directory_that_others_keep_changing() {
    let (cache, now) = cache();
    cache.put_attr(now, &attr(1, 0), at(1));
    invalidate(&cache, 1, 2, |it| it.all_names = true);
    let first = (1..20).find(|_| cache.lookup(1, b"x") == unknown(Some(0)));
    assert_eq!(first, Some(8));
}

#[test]
fn paths_through_the_top_of_a_dataset_pay_for_its_first_page() {
    let (cache, now) = cache();
    let top = v1::Attr {
        nlink: 4000,
        ..attr(1, 0)
    };
    cache.put_attr(now, &top, at(1));
    cache.put_name(now, 1, &name("a"), 5, at(1));
    let first = (1..1000).find(|_| cache.lookup(1, b"x") == unknown(Some(0)));
    assert_eq!(first, Some(PREFETCH_ENTRIES));
}

#[test]
fn a_few_scattered_misses_in_each_directory_prefetch_nothing() {
    let scattered = (0..5u64).flat_map(|file| (0..100u64).map(move |dir| dir * 500 + file));
    assert_eq!(look_up(&cache().0, scattered), (500, 0));
}
