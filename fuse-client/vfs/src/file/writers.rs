//! The processes that have written through a handle.

use crate::process::{is_thread_of, process_of};

/// `None`: not all are known, as after a hand-off or for threads in another PID namespace.
#[derive(Debug, Default)]
pub(crate) struct Writers(Option<Vec<u32>>);

impl Writers {
    /// Those of a handle that has just been opened.
    pub(crate) fn none() -> Self {
        Self(Some(Vec::new()))
    }

    /// Comes before a write, because the thread may have ended when its process closes the file.
    pub(crate) fn note(&mut self, thread: u32) {
        let Some(processes) = &mut self.0 else {
            return;
        };
        if processes.contains(&thread) || processes.iter().any(|it| is_thread_of(thread, *it)) {
            return;
        }
        processes.retain(|it| is_thread_of(*it, *it));
        // Most writers are main threads, for which this saves a look at /proc.
        let main = is_thread_of(thread, thread).then_some(thread);
        match main.or_else(|| process_of(thread)) {
            Some(process) => processes.push(process),
            None => self.0 = None,
        }
    }

    pub(crate) fn may_include(&self, process: u32) -> bool {
        self.0.as_ref().is_none_or(|it| it.contains(&process))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_stays_a_writer_after_its_thread_has_ended() {
        let (mut writers, own) = (Writers::none(), std::process::id());
        assert!(!writers.may_include(own));
        std::thread::scope(|scope| {
            scope.spawn(|| writers.note(nix::unistd::gettid().as_raw().cast_unsigned()));
        });
        assert!(writers.may_include(own) && !writers.may_include(own + 1));
        writers.note(0);
        assert!(writers.may_include(own + 1));
    }
}
