//! Threads that work while things break.

use std::io;
use std::mem::take;
use std::os::unix::thread::JoinHandleExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use heliofs_jepsen::{Kind, Recorder, Verdict};
use nix::sys::pthread::Pthread;
use nix::sys::signal::Signal;
use parking_lot::RwLock;
use serde::Serialize;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use super::user::User;

/// As a program's timer or a terminal's Ctrl-C.
pub(crate) const INTERRUPT: Signal = Signal::SIGUSR1;

/// After everything is whole again an operation may take as long.
const STUCK: Duration = Duration::from_secs(60);

/// Who got no answer does not ask again at once: a history of refusals says little.
const AFTER_FAILURE: Duration = Duration::from_millis(100);

/// Why an operation has no answer.
pub(crate) enum Lost {
    /// It certainly had no effect.
    Nothing(String),
    /// It may have taken effect, or still do so.
    Unknown(String),
}

/// Does one operation, and records how it went; whether it was answered.
///
/// A history that can't be written ends the run.
pub(crate) fn attempt<O: Clone + Serialize>(
    recorder: &Recorder<O>,
    process: &str,
    op: O,
    act: impl FnOnce(O) -> Result<O, Lost>,
) -> bool {
    let record = |kind, op, why| {
        recorder
            .record(process, kind, op, why)
            .expect("the history can be written")
    };
    record(Kind::Invoke, op.clone(), None);
    match act(op.clone()) {
        Ok(answered) => {
            record(Kind::Ok, answered, None);
            return true;
        }
        Err(Lost::Nothing(why)) => record(Kind::Fail, op, Some(why)),
        Err(Lost::Unknown(why)) => record(Kind::Info, op, Some(why)),
    }
    sleep(AFTER_FAILURE);
    false
}

/// Tells a thread when to stop.
#[derive(Clone, Default)]
pub(crate) struct Stop(Arc<AtomicBool>);

impl Stop {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Each piece of work holds it for reading, so whoever holds it for writing has the threads at rest.
pub(crate) type Gate = Arc<RwLock<()>>;

pub(crate) struct Crew {
    /// Between two pieces of work of a thread.
    pause: Duration,
    user: User,
    gate: Gate,
    stop: Stop,
    threads: Vec<(String, JoinHandle<()>)>,
}

impl Crew {
    pub(crate) fn new(pause: Duration, user: User, gate: Gate) -> Self {
        Self {
            pause,
            user,
            gate,
            stop: Stop::default(),
            threads: Vec::new(),
        }
    }

    /// A process of the history; `work` is called again and again.
    pub(crate) fn hire(&mut self, name: &str, mut work: impl FnMut(&str) + Send + 'static) {
        let (stop, own, pause) = (self.stop.clone(), name.to_owned(), self.pause);
        let (user, gate) = (self.user, self.gate.clone());
        let thread = spawn(move || {
            user.enter();
            while !stop.is_set() {
                let working = gate.read();
                work(&own);
                drop(working);
                sleep(pause);
            }
        });
        self.threads.push((name.to_owned(), thread));
    }

    /// Its threads. From now on [`INTERRUPT`] does nothing to them but interrupt a system call.
    pub(crate) fn workers(&self, runtime: &Handle) -> io::Result<Vec<Pthread>> {
        let _inside = runtime.enter();
        // The handler stays for the life of the process.
        drop(signal(SignalKind::from_raw(INTERRUPT as i32))?);
        let threads = self.threads.iter();
        Ok(threads.map(|(_, thread)| thread.as_pthread_t()).collect())
    }

    /// Lets everybody end what they are at. Who does not is stuck, which is a broken promise.
    pub(crate) fn dismiss(mut self) -> Verdict {
        self.stop.0.store(true, Ordering::Relaxed);
        let deadline = Instant::now() + STUCK;
        let mut verdict = Verdict::Valid;
        for (name, thread) in take(&mut self.threads) {
            while !thread.is_finished() && Instant::now() < deadline {
                sleep(Duration::from_millis(20));
            }
            if !thread.is_finished() {
                let stuck = format!("{name} is stuck, {STUCK:?} after everything was whole again");
                verdict = verdict.and(Verdict::Invalid(vec![stuck]));
            } else if thread.join().is_err() {
                verdict = verdict.and(Verdict::Unknown(format!("{name} failed by itself")));
            }
        }
        verdict
    }
}

impl Drop for Crew {
    fn drop(&mut self) {
        // A run that ends early does not wait for them.
        self.stop.0.store(true, Ordering::Relaxed);
    }
}
