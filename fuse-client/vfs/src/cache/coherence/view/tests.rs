use super::*;

fn sized(size: u64) -> v1::Attr {
    v1::Attr {
        size,
        mode: 0o644,
        ..Default::default()
    }
}

#[test]
fn no_reply_changes_the_size_or_mode_of_a_known_file() {
    let views = Views::default();
    assert!(views.may_take(&sized(100)) && views.may_take(&sized(100)));
    assert!(!views.may_take(&sized(50)) && !views.may_take(&sized(200)));
    assert!(!views.may_take(&v1::Attr {
        mode: 0o600,
        ..sized(100)
    }));
    views.forget(0);
    assert!(views.may_take(&sized(50)));
}

#[test]
fn local_writes_need_no_refresh() {
    let mut view = View::of(&sized(100));
    view.extended(150);
    view.extending(200);
    assert!(view.agrees(&sized(100), 100) && view.agrees(&sized(200), 150));
    assert!(!view.agrees(&sized(100), 150) && !view.equals(&sized(200)));
    assert!(view.hides(150, None) && !view.hides(100, None));
}

#[test]
fn a_change_during_a_refresh_leaves_the_doubt() {
    let mut view = View::default();
    for changes in [true, false] {
        let since = view.version();
        assert!(view.offer(&sized(50), since, false));
        assert!(!view.agrees(&sized(50), 0));
        if changes {
            view.doubt();
        }
        view.confirm(&sized(50), since);
        assert_eq!(view.equals(&sized(50)), !changes);
    }
}

#[test]
fn a_write_right_after_a_refresh_counts() {
    let mut view = View::of(&sized(1000));
    let since = view.version();
    assert!(view.offer(&sized(50), since, true));
    view.extended(60);
    view.confirm(&sized(50), since);
    assert!(view.equals(&sized(60)));
    assert!(!view.offer(&sized(50), since, true));
}

#[test]
fn a_larger_size_does_not_uncover_the_zeros_of_a_short_read() {
    let mut view = View::of(&sized(100));
    let since = view.version();
    view.read_short(150);
    assert!(!view.offer(&sized(200), since, false));
    assert!(view.offer(&sized(150), since, false));
}

#[test]
fn a_short_read_waits_until_the_kernel_is_seen_to_have_the_smaller_size() {
    let mut view = View::of(&sized(100));
    assert!(view.offer(&sized(10), view.version(), true));
    assert!(!view.hides(10, None) && !view.hides(10, Some(100)));
    assert!(view.hides(10, Some(10)));
    view.widen(80);
    assert!(!view.hides(10, Some(10)));
}

#[test]
fn new_permissions_count_only_once_the_kernel_has_taken_them() {
    let (mut view, mut private) = (View::of(&sized(100)), sized(100));
    private.mode = 0o600;
    let since = view.version();
    assert!(view.offer(&private, since, true));
    assert!(view.needs_refresh(&private) && view.needs_refresh(&sized(100)));
    view.extended(100);
    view.confirm(&private, since);
    assert!(!view.needs_refresh(&private));
}

#[test]
fn only_a_notification_during_a_refresh_outranks_its_size() {
    let mut view = View::of(&sized(100));
    let since = view.version();
    view.read_short(150);
    assert_eq!(view.raise(200, since), 150);
    assert_eq!(view.raised_since(since), 150);
    assert_eq!(view.raised_since(view.version()), 0);
    assert!(view.offer(&sized(150), since, true));
    view.confirm(&sized(150), since);
    assert!(!view.equals(&sized(150)));
}

#[test]
fn no_size_is_ruled_out_beside_a_truncating_open_that_may_not_have_returned() {
    let mut view = View::of(&sized(100));
    view.emptied(1);
    view.add_writer(1, Writer::Cached);
    assert!(view.equals(&sized(0)) && view.rules_out(100));
    view.add_writer(2, Writer::Cached);
    assert!(!view.rules_out(100));
    view.extended(5);
    assert!(!view.rules_out(0));

    let mut view = View::of(&sized(100));
    view.emptied(1);
    view.used(1);
    view.add_writer(2, Writer::Cached);
    assert!(view.equals(&sized(0)));
}
