use super::*;

const DIRECTORY: u64 = 5;
const SECOND: Duration = Duration::from_secs(1);

fn respond(body: response::Body) -> v1::Response {
    v1::Response {
        body: Some(body),
        ..Default::default()
    }
}

/// Grants a page whose entries are named after their cookies.
fn list(leases: &mut ReadLeases, after: u64, cookies: &[u64], end: bool) {
    let entry = |cookie: &u64| v1::DirEntry {
        name: cookie.to_string().into(),
        cookie: *cookie,
        ..Default::default()
    };
    let ask = v1::ReadDir {
        ino: DIRECTORY,
        after,
        ..Default::default()
    };
    let page = v1::DirPage {
        entries: cookies.iter().map(entry).collect(),
        end,
        ..Default::default()
    };
    let response = respond(response::Body::DirPage(page));
    leases.granted(&request::Body::ReadDir(ask), &response);
}

fn open(leases: &mut ReadLeases, ino: u64, page: v1::ExtentPage) {
    let attr = v1::Attr {
        ino,
        ..Default::default()
    };
    let opened = v1::Opened {
        attr: Some(attr),
        extents: Some(page),
        ..Default::default()
    };
    let asked = request::Body::Open(v1::Open::default());
    leases.granted(&asked, &respond(response::Body::Opened(opened)));
}

fn listed(leases: &mut ReadLeases, after: u64, max: usize) -> Option<(Vec<u64>, bool)> {
    let (page, _) = leases.page(DIRECTORY, after, max)?;
    Some((page.entries.iter().map(|it| it.cookie).collect(), page.end))
}

#[test]
fn only_a_listing_without_gaps_denies_names() {
    let mut leases = ReadLeases::default();
    list(&mut leases, 0, &[3, 4], false);
    list(&mut leases, 6, &[7], true);
    assert!(!leases.is_missing(DIRECTORY, b"6"));
    assert_eq!(listed(&mut leases, 3, 9), Some((vec![4], false)));
    assert_eq!(listed(&mut leases, 4, 9), None);

    list(&mut leases, 3, &[4, 6, 7], true);
    assert_eq!(listed(&mut leases, 0, 3), Some((vec![3, 4, 6], false)));
    assert_eq!(listed(&mut leases, 6, 1), Some((vec![7], true)));
    assert!(leases.is_missing(DIRECTORY, b"5"));
    assert!(!leases.is_missing(DIRECTORY, b"6") && !leases.is_missing(DIRECTORY, b".."));
}

#[test]
fn the_end_of_a_listing_does_not_complete_a_start_that_was_recalled() {
    let mut leases = ReadLeases::default();
    list(&mut leases, 0, &[3], false);
    assert!(leases.recall(DIRECTORY, Instant::now()));
    list(&mut leases, 3, &[4], true);
    assert!(!leases.is_missing(DIRECTORY, b"3"));
    assert_eq!(listed(&mut leases, 0, 9), None);
}

#[test]
fn a_lease_goes_back_only_when_the_kernel_no_longer_denies_its_names() {
    let (mut leases, now) = (ReadLeases::default(), Instant::now());
    list(&mut leases, 0, &[3], true);
    let mut lend = |name: &[u8]| leases.lend((DIRECTORY, name), SECOND, now);
    let lent = [b"x", b"x", b"x", b"3", b"3", b"3"].map(|name| lend(name));
    assert_eq!(
        lent.map(|it| it == LEND_FOR),
        [false, false, true, false, false, false]
    );

    assert!(!leases.recall(DIRECTORY, now));
    assert!(leases.lend((DIRECTORY, b"x"), SECOND, now).is_zero());
    assert!(leases.due(now + LEND_FOR).is_empty());
    assert_eq!(leases.due(now + LEND_FOR + KERNEL_SLACK), [DIRECTORY]);
    assert_eq!(leases.lent_until(), None);
}

#[test]
fn a_name_that_is_polled_at_leisure_delays_no_recall() {
    let (mut leases, now) = (ReadLeases::default(), Instant::now());
    list(&mut leases, 0, &[], true);
    for poll in 0..10 {
        let now = now + LEND_FOR * poll;
        assert!(leases.lend((DIRECTORY, b"x"), SECOND, now).is_zero());
    }
}

#[test]
fn the_files_that_were_opened_longest_ago_make_room() {
    let mut leases = ReadLeases::default();
    let extent = v1::Extent {
        inline_bytes: vec![1; BYTES_MAX / 3].into(),
        ..Default::default()
    };
    let page = v1::ExtentPage {
        extents: vec![extent],
        ..Default::default()
    };
    open(&mut leases, 7, page.clone());
    open(&mut leases, 8, page.clone());
    assert_eq!(leases.file(7).unwrap().0.extents, Some(page.clone()));
    open(&mut leases, 9, page);
    assert_eq!(
        [7, 8, 9].map(|it| leases.file(it).is_some()),
        [true, false, true]
    );
}

#[test]
fn a_file_that_a_mirror_has_not_copied_yet_is_asked_for_again() {
    let mut leases = ReadLeases::default();
    let page = v1::ExtentPage {
        elsewhere: vec![1],
        ..Default::default()
    };
    open(&mut leases, 7, page);
    assert!(leases.file(7).is_none());
}

fn create(name: &'static str) -> Op {
    Op::Create(v1::Create {
        parent: DIRECTORY,
        name: name.into(),
        ..Default::default()
    })
}

fn unlink(name: &'static str) -> Op {
    Op::Unlink(v1::Unlink {
        parent: DIRECTORY,
        name: name.into(),
        ..Default::default()
    })
}

/// The reply to a command that took effect at `seq`, for a file with `nlink` names.
fn reply(seq: u64, nlink: u32) -> v1::Response {
    respond(response::Body::Reply(v1::Reply {
        position: Some(v1::Position { epoch: 1, seq }),
        attr: Some(v1::Attr {
            ino: DIRECTORY,
            nlink,
            ..Default::default()
        }),
        ..Default::default()
    }))
}

#[test]
fn a_name_is_not_denied_once_a_command_names_it() {
    let mut leases = ReadLeases::default();
    list(&mut leases, 0, &[3], true);
    leases.editing(&create("new"));
    assert!(!leases.is_missing(DIRECTORY, b"new"));
    assert!(leases.is_missing(DIRECTORY, b"other"));
    assert_eq!(listed(&mut leases, 0, 9), None);
}

#[test]
fn a_removed_name_is_denied_unless_a_later_command_has_made_it_again() {
    let mut leases = ReadLeases::default();
    list(&mut leases, 0, &[3, 4], true);
    leases.editing(&unlink("3"));
    assert!(!leases.is_missing(DIRECTORY, b"3"));
    leases.edited(&unlink("3"), &reply(1, 0));
    assert!(leases.is_missing(DIRECTORY, b"3"));

    leases.editing(&unlink("4"));
    leases.editing(&create("4"));
    leases.edited(&create("4"), &reply(3, 1));
    leases.edited(&unlink("4"), &reply(2, 0));
    assert!(!leases.is_missing(DIRECTORY, b"4"));
}

#[test]
fn a_rename_removes_its_source_only_if_that_is_certain() {
    for (exchange, nlink, is_gone) in [(false, 1, true), (true, 1, false), (false, 2, false)] {
        let mut leases = ReadLeases::default();
        list(&mut leases, 0, &[3], true);
        let rename = Op::Rename(v1::Rename {
            parent: DIRECTORY,
            name: "3".into(),
            new_parent: DIRECTORY,
            new_name: "new".into(),
            exchange,
            ..Default::default()
        });
        leases.editing(&rename);
        leases.edited(&rename, &reply(1, nlink));
        assert_eq!(leases.is_missing(DIRECTORY, b"3"), is_gone);
        assert!(!leases.is_missing(DIRECTORY, b"new"));
    }
}

#[test]
fn a_reply_revives_no_lease_that_was_recalled() {
    let mut leases = ReadLeases::default();
    list(&mut leases, 0, &[3], true);
    leases.editing(&unlink("3"));
    assert!(leases.recall(DIRECTORY, Instant::now()));
    leases.edited(&unlink("3"), &reply(1, 0));
    assert!(!leases.has(DIRECTORY));
}
