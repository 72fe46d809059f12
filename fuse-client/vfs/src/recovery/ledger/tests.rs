//! The rules of the ledger.

use super::*;

#[test]
fn a_file_that_lost_data_fails_until_it_is_replaced_or_cleared() {
    for end in [Ledger::emptied, Ledger::clear] {
        let ledger = Ledger::default();
        ledger.record(7, Loss::of_crashed_data());
        for _ in 0..2 {
            assert_eq!(ledger.report(7, &[Flag::FsyncParent]), Err(Errno::IO));
            ledger.continued(7);
            assert_eq!(ledger.reopened(7), Some(Errno::IO));
            assert!(ledger.has(7, Flag::Publish));
        }
        end(&ledger, 7);
        assert!(ledger.is_empty());
    }
}

#[test]
fn a_file_that_an_earlier_release_has_blocked_stays_blocked() {
    // f34430c stores this for an open file that lost data in a crash.
    let loss = Loss::decode(8 << 48 | 5 << 32 | 0b1011_0001_1011_1100);
    assert_eq!(loss, Loss::of_crashed_data().with(&[Flag::Fsync]));
}

#[test]
fn a_rejection_keeps_its_error_through_later_losses_and_the_log() {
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
