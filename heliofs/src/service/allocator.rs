//! jemalloc, and its settings.
//!
//! RocksDB and the mount allocate from many threads; glibc's arenas keep what they were given. Unprefixed (see Cargo.toml), or
//! RocksDB, which is C++, would go on with glibc's.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// What is freed goes back to the system within a second: a metadata node frees write buffers of 32 MiB all the time. Here, and not
/// in the build's environment, which `cargo install --git` does not read. `MALLOC_CONF` has the last word.
///
/// Source: jemalloc(3), "TUNING".
#[allow(unsafe_code, reason = "C code finds it by name")]
// SAFETY: jemalloc declares `malloc_conf` as a weak `const char *`, and reads it up to the zero byte.
#[unsafe(export_name = "malloc_conf")]
static SETTINGS: &[u8; 43] = b"background_thread:true,dirty_decay_ms:1000\0";

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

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
