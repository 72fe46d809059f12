//! The rules of the ledger.

use super::*;

#[test]
fn a_failed_write_makes_the_file_ordinary_but_does_not_hide_the_loss_from_fsync() {
    let ledger = Ledger::default();
    ledger.record(7, Loss::of_crashed_data());
    assert!(ledger.has(7, Flag::Read) && ledger.has(7, Flag::Publish));
    for flag in [Flag::Write, Flag::Fsync] {
        assert_eq!(ledger.acknowledge(7, &[flag]), Err(Errno::IO));
        assert_eq!(ledger.acknowledge(7, &[flag]), Ok(()));
        assert!(!ledger.has(7, Flag::Read) && !ledger.has(7, Flag::Publish));
    }
    assert_eq!(ledger.with(Flag::List), [7]);
    ledger.emptied(7);
    assert!(ledger.is_empty());
}

#[test]
fn a_loss_of_closed_data_is_not_softened_by_one_of_an_open_file() {
    let closed = Loss::of_crashed_data();
    let open = closed.with(&[Flag::WasOpen]);
    assert_eq!(closed.followed_by(open), closed);
    assert_eq!(open.followed_by(closed), closed);
    assert_eq!(closed.acknowledged().followed_by(open), open);
}

#[test]
fn a_rejection_keeps_its_error_through_later_losses_and_the_journal() {
    let rejected = Loss::new(Cause::Conflict, Errno::STALE, &[Flag::Use]);
    let both = rejected.followed_by(Loss::of_crashed_operation());
    assert_eq!(both.rejection(), Some(Errno::STALE));
    assert_eq!(Loss::decode(both.encode()), both);
}

#[test]
fn the_source_of_a_lost_copy_is_protected_however_many_opens_followed() {
    let ledger = Ledger::default();
    (100..20_000).for_each(|ino| ledger.opened(ino));
    ledger.record(2, Loss::of_operation(Cause::RejectedOperation, Errno::IO));
    ledger.copy_lost(2);
    ledger.opened(99);
    let refused = [100, 100, 99].map(|ino| ledger.report_source(ino));
    assert_eq!(refused, [true, false, false]);
    ledger.clear(2);
    assert!(!ledger.is_source(101));
}
