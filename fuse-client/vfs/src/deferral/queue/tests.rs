use super::*;
use crate::fixtures::name;

fn create(queue: &mut Queue, of: &'static str, ino: u64) -> u64 {
    let create = v1::Create {
        parent: 10,
        name: name(of),
        ino,
        ..Default::default()
    };
    let change = v1::Change {
        op: Some(v1::change::Op::Create(create)),
        ..Default::default()
    };
    let operation = Operation {
        change,
        inos: vec![ino],
        moves_directory: false,
    };
    queue.defer(operation, Instant::now());
    queue.last_deferred()
}

fn take(queue: &mut Queue, count: usize) -> Vec<u64> {
    let batch = queue.take(count, Instant::now());
    batch.iter().map(|queued| queued.number).collect()
}

fn operation(queue: &mut Queue, on: &'static str) -> u64 {
    queue.request(Request::Operation {
        inos: Vec::new(),
        names: vec![(10, name(on))],
    })
}

#[test]
fn a_commit_waits_only_for_the_operations_on_its_files() {
    let mut queue = Queue::default();
    create(&mut queue, "a", 100);
    create(&mut queue, "b", 101);
    let commits = [100, 101, 7, 8].map(|ino| queue.request(Request::Commit(vec![ino])));
    let ready = |queue: &Queue| commits.map(|it| queue.status(it) == Status::Ready);
    assert_eq!(ready(&queue), [false, false, true, true]);
    take(&mut queue, 1);
    assert_eq!(ready(&queue), [false, false, true, true]);
    queue.finish_sent();
    assert_eq!(ready(&queue), [true, false, true, true]);
}

#[test]
fn operations_stay_in_order_behind_a_commit_of_their_file() {
    let mut queue = Queue::default();
    let commit = queue.request(Request::Commit(vec![100]));
    let numbers = [("a", 99), ("b", 100), ("c", 101)].map(|(of, ino)| create(&mut queue, of, ino));
    let last = operation(&mut queue, "d");
    assert_eq!(take(&mut queue, 64), numbers[..1]);
    assert_eq!(queue.due(64, Duration::ZERO), None);
    assert!(queue.finish(commit));
    assert_eq!(take(&mut queue, 64), numbers[1..]);
    assert_eq!(queue.status(last), Status::Blocked);
    queue.finish_sent();
    assert_eq!(queue.status(last), Status::Ready);
    queue.finish(last);
    assert!(queue.entries.is_empty() && queue.pending.is_empty());
}

#[test]
fn a_batch_leaves_early_when_it_is_full_or_awaited() {
    let (mut queue, gather) = (Queue::default(), Duration::from_secs(1));
    let first = create(&mut queue, "a", 100);
    queue.request(Request::Commit(vec![7]));
    assert!(matches!(queue.due(2, gather), Some(Some(_))));
    assert_eq!(queue.due(1, gather), Some(None));
    queue.request(Request::Barrier(first));
    assert_eq!(queue.due(2, gather), Some(None));
}

#[test]
fn a_rejection_cancels_the_requests_for_its_name_and_resends_the_rest() {
    let mut queue = Queue::default();
    let (rejected, kept) = (create(&mut queue, "a", 100), create(&mut queue, "b", 101));
    let requests = ["a", "b"].map(|on| operation(&mut queue, on));
    take(&mut queue, 64);
    assert_eq!(queue.revise(|it| it.number != rejected).len(), 1);
    assert_eq!(
        requests.map(|it| queue.status(it)),
        [Status::Cancelled, Status::Blocked]
    );
    assert_eq!(take(&mut queue, 64), [kept]);
}
