//! Reads the umask of this process.

/// Setting the umask to learn it would affect the files that other threads create meanwhile, so
/// that is the last resort, and it errs towards private files.
#[allow(unsafe_code)]
pub(crate) fn current() -> u32 {
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let shown = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    shown
        .and_then(|digits| u32::from_str_radix(digits.trim(), 8).ok())
        // SAFETY: umask(2) takes a number and always succeeds.
        .unwrap_or_else(|| unsafe {
            let umask = libc::umask(0o077);
            libc::umask(umask);
            umask
        })
}
