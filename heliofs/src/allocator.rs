//! jemalloc, and its settings.
//!
//! RocksDB and the mount allocate from many threads; glibc's arenas keep what they were given. Unprefixed (see Cargo.toml), or
//! RocksDB, which is C++, would go on with glibc's.

use std::ffi::CStr;
use std::{io, ptr};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// What is freed goes back to the system within a second: a metadata node frees write buffers of 32 MiB all the time. Here, and not
/// in the build's environment, which `cargo install --git` does not read. `MALLOC_CONF` has the last word.
///
/// By default, free neighbours of 8 MiB together go back at once. Two buffers of a segment are enough for that, so a streaming
/// mount would take page faults for a third of its data.
///
/// Source: jemalloc(3), "TUNING".
#[allow(unsafe_code, reason = "C code finds it by name")]
// SAFETY: jemalloc declares `malloc_conf` as a weak `const char *`, and reads it up to the zero byte.
#[unsafe(export_name = "malloc_conf")]
static SETTINGS: &[u8; 64] = b"background_thread:true,dirty_decay_ms:1000,oversize_threshold:0\0";

const FIRST_THRESHOLD: &CStr = c"arena.0.oversize_threshold";

/// jemalloc creates its first arena before it applies `oversize_threshold`, and any thread may get that arena.
pub(crate) fn configure_first_arena() -> io::Result<()> {
    let threshold = match exchange(c"opt.oversize_threshold", None)? {
        0 => usize::MAX,
        bytes => bytes,
    };
    exchange(FIRST_THRESHOLD, Some(threshold)).map(drop)
}

/// Returns a setting that is a `size_t`, and replaces it if `new` is given.
#[allow(unsafe_code, reason = "mallctl takes untyped pointers")]
fn exchange(name: &CStr, mut new: Option<usize>) -> io::Result<usize> {
    let (mut old, mut length) = (0_usize, size_of::<usize>());
    let new_length = new.map_or(0, |_| length);
    let new = new.as_mut().map_or(ptr::null_mut(), ptr::from_mut).cast();
    let old_at = (&raw mut old).cast();
    // SAFETY: both values have the lengths that are passed, and jemalloc rejects a setting of another size.
    match unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), old_at, &mut length, new, new_length) }
    {
        0 => Ok(old),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn the_first_arena_keeps_large_buffers_for_reuse_too() {
        configure_first_arena().unwrap();
        assert_eq!(exchange(FIRST_THRESHOLD, None).unwrap(), usize::MAX);
    }

    #[test]
    fn the_settings_are_taken() {
        let is_named = |task: std::fs::DirEntry| {
            let name = std::fs::read_to_string(task.path().join("comm"));
            name.is_ok_and(|name| name.starts_with("jemalloc_bg"))
        };
        // The thread takes its name when it first runs.
        let deadline = Instant::now() + Duration::from_secs(30);
        while !std::fs::read_dir("/proc/self/task")
            .unwrap()
            .flatten()
            .any(is_named)
        {
            assert!(Instant::now() < deadline, "no thread gives memory back");
            std::thread::yield_now();
        }
    }
}
