use super::*;

const LEASE: Duration = Duration::from_secs(1);
const WRITER: u64 = 9;

fn reader(session: u64) -> Reader {
    let stream = 100 + session;
    Reader { session, stream }
}

fn leases(granted: &[(u64, u64)]) -> ReadLeases {
    let mut leases = ReadLeases::new(NonZeroUsize::new(3).unwrap());
    for (session, ino) in granted {
        leases.grant(reader(*session), *ino);
    }
    leases
}

fn change(leases: &mut ReadLeases, by: u64, inos: &[u64], now: Instant) -> Barrier {
    let by = (by, Barrier::default());
    leases.change(inos.iter().copied(), by, now, |_, _| now + LEASE)
}

fn sessions(barrier: &Barrier) -> Vec<u64> {
    barrier.spans().map(|it| it.session).collect()
}

#[test]
fn a_change_is_hidden_until_each_lease_is_returned_or_has_expired() {
    let (mut leases, now) = (leases(&[(1, 7), (2, 7), (3, 8)]), Instant::now());
    assert_eq!(sessions(&change(&mut leases, WRITER, &[7], now)), [1, 2]);
    assert!(leases.before_showing(3, [8], now).is_empty());
    leases.give_back(1, 7);
    assert_eq!(sessions(&leases.before_showing(3, [7], now)), [2]);
    assert!(leases.before_showing(3, [7], now + LEASE).is_empty());
    leases.prune(now + LEASE);
    assert!(!leases.is_blocking());
    assert!(leases.is_recalled(7), "the silent reader may have it open");
    assert_eq!(leases.forget(2), [7]);
    assert!(!leases.is_recalled(7));
}

#[test]
fn everything_that_changed_with_or_after_a_leased_inode_waits_for_its_reader() {
    let (mut leases, now) = (leases(&[(1, 7)]), Instant::now());
    change(&mut leases, WRITER, &[7, 8], now);
    assert_eq!(sessions(&change(&mut leases, WRITER, &[8, 9], now)), [1]);
    assert_eq!(sessions(&leases.before_showing(2, [9], now)), [1]);
}

#[test]
fn a_barrier_does_not_grow_with_the_changes_that_it_inherits() {
    let (mut leases, now) = (ReadLeases::new(NonZeroUsize::MAX), Instant::now());
    let (directory, files) = (7, 10..1000);
    for file in files.clone() {
        leases.grant(reader(1), file);
        leases.grant(reader(2), file);
        let barrier = change(&mut leases, WRITER, &[directory, file], now);
        assert_eq!(sessions(&barrier), [1, 2]);
    }
    for file in files {
        assert!(!leases.before_showing(3, [directory], now).is_empty());
        leases.give_back(1, file);
        leases.give_back(2, file);
    }
    assert!(leases.before_showing(3, [directory], now).is_empty());
    assert!(leases.before_all(now).is_empty());
}

#[test]
fn a_reader_does_not_wait_for_itself_after_its_own_change_but_others_do() {
    let (mut leases, now) = (leases(&[(1, 7)]), Instant::now());
    let barrier = change(&mut leases, 1, &[7], now);
    leases.delay_reply(5, barrier);
    assert!(leases.before_reply(1, 5).is_empty());
    assert!(leases.before_showing(1, [7], now).is_empty());
    assert_eq!(sessions(&leases.before_showing(2, [7], now)), [1]);
}

#[test]
fn an_inode_that_keeps_changing_is_not_leased_again() {
    let (mut leases, now) = (leases(&[(1, 7)]), Instant::now());
    change(&mut leases, WRITER, &[7, 8], now);
    assert!(leases.is_free(reader(2), 8, now), "it had no lease");
    let later = now + CONTENDED_FOR / 2;
    change(&mut leases, WRITER, &[7], later);
    assert!(!leases.is_free(reader(2), 7, now + CONTENDED_FOR));
    assert!(leases.is_free(reader(2), 7, later + CONTENDED_FOR));
    assert!(!leases.is_free(reader(1), 7, later + CONTENDED_FOR));
    leases.give_back(1, 7);
    assert!(leases.is_free(reader(1), 7, later + CONTENDED_FOR));
}

#[test]
fn a_change_waits_for_a_lease_that_was_recalled_to_make_room() {
    let (mut leases, now) = (leases(&[(1, 7), (1, 8), (1, 9)]), Instant::now());
    assert_eq!(leases.displaced_by(8), None);
    assert_eq!(leases.displaced_by(10), Some(7));
    leases.recall(7, 0, |_, _| now + LEASE);
    assert_eq!(leases.displaced_by(10), None);
    assert_eq!(sessions(&change(&mut leases, WRITER, &[7], now)), [1]);
}

#[test]
fn the_leases_of_an_earlier_stream_delay_nobody() {
    let (mut leases, now) = (leases(&[(1, 7)]), Instant::now());
    leases.forget(1);
    let (session, stream) = (1, 200);
    leases.grant(Reader { session, stream }, 8);
    assert!(change(&mut leases, WRITER, &[7], now).is_empty());
}
