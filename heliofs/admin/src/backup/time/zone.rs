//! The abbreviations of time zones.

use std::ffi::CStr;
use std::mem::MaybeUninit;

use chrono::FixedOffset;

/// The offset of a zone that is written as a number, or as a name that means the same everywhere.
/// `CST`, `PST`, `BST` and `IST` do not.
pub(super) fn offset(zone: &str) -> Option<FixedOffset> {
    let hours = match zone {
        "z" | "utc" | "gmt" | "wet" => 0,
        "cet" | "west" => 1,
        "cest" | "eet" => 2,
        "eest" => 3,
        "jst" | "kst" => 9,
        "aest" => 10,
        "aedt" => 11,
        "edt" => -4,
        "est" => -5,
        "mdt" => -6,
        "mst" | "pdt" => -7,
        _ if !zone.ends_with(|c: char| c.is_ascii_digit()) => return None,
        _ if zone.len() == 3 => return format!("{zone}:00").parse().ok(),
        _ => return zone.parse().ok().filter(|_| zone.len() <= 6),
    };
    FixedOffset::east_opt(hours * 3600)
}

/// Whether `date` on this machine prints `name` as the zone of this Unix time.
#[allow(unsafe_code, reason = "chrono does not expose the abbreviation")]
pub(super) fn is_local_name(name: &str, seconds: i64) -> bool {
    let mut time = MaybeUninit::<libc::tm>::zeroed();
    // SAFETY: Both pointers are valid, and the result is either null or the second of them.
    let time = unsafe { libc::localtime_r(&seconds, time.as_mut_ptr()).as_ref() };
    time.filter(|it| !it.tm_zone.is_null()).is_some_and(|it| {
        // SAFETY: It is a C string that stays valid while the process keeps its time zone.
        let local = unsafe { CStr::from_ptr(it.tm_zone) };
        local.to_bytes().eq_ignore_ascii_case(name.as_bytes())
    })
}
