//! Time and chance of the simulation's thread. This program brings the two functions of the C library through which all code learns
//! of either, so that the product needs no clock to be handed to it, and hash maps have the same order each time.

#![expect(unsafe_code, reason = "it stands in for the C library")]

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use nix::unistd::{ForkResult, Pid, fork};
use tokio::runtime::{Builder, LocalOptions};
use tokio::time::Instant;

/// What all clocks show when a schedule begins.
const BEGIN: Duration = Duration::from_secs(1_800_000_000);

/// A schedule that takes longer spins without waiting: SIGALRM ends it.
const REAL_SECONDS_MAX: u32 = 60;

thread_local! {
    /// Since the beginning; `None`: this thread lives in the real world.
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
    /// Each look at a clock takes a nanosecond: code may rely on it that time passes.
    static LOOKS: Cell<u64> = const { Cell::new(0) };
    static CHANCE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Runs `work` on a new thread, where time jumps ahead whenever everything waits.
pub(crate) fn simulate(seed: u64, work: impl AsyncFnOnce() + Send + 'static) -> anyhow::Result<()> {
    // SAFETY: these take numbers.
    unsafe {
        libc::alarm(REAL_SECONDS_MAX);
        // One heap that grows at once and never shrinks: the kernel's work on pages was a third of a schedule's time.
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_TOP_PAD, 32 << 20);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 32 << 20);
    }
    let thread = std::thread::Builder::new()
        .stack_size(64 << 20)
        .spawn(move || {
            ELAPSED.set(Some(Duration::ZERO));
            CHANCE.set(Some(seed));
            let begun = Instant::now();
            let runtime = Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .on_thread_unpark(move || ELAPSED.set(Some(begun.elapsed())))
                .build_local(LocalOptions::default())?;
            runtime.block_on(work());
            // The process ends: nothing needs to be put away.
            std::mem::forget(runtime);
            Ok(())
        })?;
    // A panic is noted as a broken promise.
    thread.join().unwrap_or(Ok(()))
}

/// Runs `work` in a copy of this process, which ends with 0 if that returns `true`. Quicker than to start the program anew.
pub(crate) fn in_child(work: impl FnOnce() -> bool) -> nix::Result<Pid> {
    // SAFETY: a process that starts children runs no schedule, and so has one thread.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => Ok(child),
        ForkResult::Child => std::process::exit(i32::from(!work())),
    }
}

/// Since the schedule began.
pub(crate) fn elapsed() -> Duration {
    ELAPSED.get().unwrap_or_default()
}

/// Lets some milliseconds pass.
pub(crate) async fn pause(millis: Range<u64>) {
    tokio::time::sleep(Duration::from_millis(rand::random_range(millis))).await;
}

/// Source: clock_gettime(2).
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let Some(now) = ELAPSED.get().map(|elapsed| BEGIN + elapsed) else {
        // SAFETY: the system call that the caller asked for, with its arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
    };
    let now = now + Duration::from_nanos(LOOKS.replace(LOOKS.get() + 1));
    let (tv_sec, tv_nsec) = (now.as_secs().cast_signed(), now.subsec_nanos().into());
    // SAFETY: the caller gives room for one value.
    unsafe { time.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}

/// Source: getrandom(2).
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(bytes: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    use rand::{RngExt, SeedableRng};
    let Some(seed) = CHANCE.get() else {
        // SAFETY: the system call that the caller asked for, with its arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, bytes, length, flags) } as isize;
    };
    let mut chance = rand::rngs::StdRng::seed_from_u64(seed);
    CHANCE.set(Some(chance.random()));
    for at in 0..length {
        // SAFETY: the caller gives room for `length` bytes.
        unsafe { bytes.add(at).write(chance.random()) };
    }
    length.cast_signed()
}
