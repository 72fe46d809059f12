//! A system call at which a node fails. `failpoint.c` is preloaded into the nodes, so that the program under test is the one that
//! users get.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::programs::Programs;
use crate::support::wait_for;

/// The letters are those of `failpoint.c`.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(crate) enum Call {
    Sync = b's',
    Rename = b'r',
    Write = b'w',
}

#[derive(Clone, Copy, Debug)]
#[repr(u8)]
enum When {
    Before = b'b',
    After = b'a',
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
enum Action {
    Kill = b'k',
    Wait = b'w',
    Fail = b'e',
}

/// See the module.
pub(crate) struct Failpoint {
    call: Call,
    /// How the path of the call's file begins.
    path: PathBuf,
    when: When,
    action: Action,
}

impl std::fmt::Display for Failpoint {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let action = match self.action {
            Action::Kill => "SIGKILL",
            Action::Wait => "a pause",
            Action::Fail => "EIO",
        };
        let moment = format!("{:?} a {:?}", self.when, self.call);
        write!(to, "{action} {}", moment.to_lowercase())
    }
}

impl Failpoint {
    /// Before or after the call, in one of three ways.
    pub(crate) fn any(call: Call, path: PathBuf, random: &mut StdRng) -> Self {
        let actions = [Action::Kill, Action::Kill, Action::Fail, Action::Wait];
        Self {
            call,
            path,
            when: [When::Before, When::After][random.random_range(0..2)],
            action: actions[random.random_range(0..actions.len())],
        }
    }

    /// Whether the node goes on as if nothing had happened.
    pub(crate) fn is_survived(&self) -> bool {
        self.action == Action::Wait
    }

    /// The next such call is hit.
    pub(crate) fn arm(&self, programs: &Programs) -> Armed {
        let mut options = File::options();
        let file = options.read(true).write(true).open(programs.failpoint());
        let file = file.expect("the first node has made it");
        let how = [self.call as u8, self.when as u8, self.action as u8];
        let rest = [&how, self.path.as_os_str().as_bytes(), &[0]].concat();
        // In place, and the count last: nodes look at these very bytes.
        file.write_all_at(&rest, 4)
            .and_then(|()| file.write_all_at(&1_i32.to_ne_bytes(), 0))
            .expect("it has its size");
        Armed(file)
    }
}

/// A failpoint that waits for its call.
pub(crate) struct Armed(File);

impl Armed {
    /// A failpoint that nobody gets to makes the run void.
    pub(crate) fn wait(self) {
        wait_for("the failpoint's call", Duration::from_secs(60), || {
            let mut left = [0; 4];
            self.0.read_exact_at(&mut left, 0).expect("it has its size");
            (i32::from_ne_bytes(left) <= 0).then_some(())
        });
    }
}
