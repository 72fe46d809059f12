//! What programs saw could have been so: nothing confirmed is lost or unseen, a replaced file is whole, a lock has one holder.

use heliofs_jepsen::{Verdict, counter, publish, stream};

use crate::programs::Seen;

pub(crate) fn check(seen: &Seen) {
    for (name, verdict) in [
        ("stream", stream::check(&seen.grown.borrow(), !seen.harsh)),
        ("publish", publish::check(&seen.published.borrow())),
        ("counter", counter::check(&seen.counted.borrow())),
    ] {
        match verdict.expect("each program does one thing at a time") {
            Verdict::Valid => {}
            Verdict::Unknown(why) => super::broken(name, why),
            Verdict::Invalid(cases) => cases.iter().for_each(|case| super::broken(name, case)),
        }
    }
}
