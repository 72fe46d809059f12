//! A volume that a child process has inherited.

use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::FutureExt;
use heliofs_sdk::{ErrorKind, Result};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use super::{cluster, open};

fn is_rejected<T>(call: impl Future<Output = Result<T>>) -> bool {
    matches!(call.now_or_never(), Some(Err(error)) if error.kind() == ErrorKind::Closed)
}

#[test]
#[allow(unsafe_code, reason = "only a real fork inherits a volume")]
fn an_inherited_volume_fails_at_once_and_the_parent_can_continue() {
    let cluster = cluster(&[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let volume = runtime.block_on(open(&cluster));
    let file = runtime.block_on(volume.create("file")).unwrap();
    runtime.block_on(file.write_at(0, "parent")).unwrap();
    let mut listing = runtime.block_on(volume.read_dir("/")).unwrap();

    // SAFETY: The child takes no locks but those of the allocator, which libc resets in a fork.
    let ForkResult::Parent { child } = unsafe { fork() }.unwrap() else {
        let all_rejected = catch_unwind(AssertUnwindSafe(move || {
            is_rejected(volume.metadata("file"))
                && is_rejected(volume.write("file", "child"))
                && is_rejected(listing.next_entry())
                && is_rejected(file.read_at(0, 1))
                && is_rejected(file.append("child"))
                && is_rejected(file.close())
                && is_rejected(volume.close())
        }));
        // SAFETY: It has no preconditions, and skips the destructors that would stop the cluster.
        unsafe { libc::_exit(i32::from(!all_rejected.unwrap_or(false))) }
    };
    assert_eq!(waitpid(child, None).unwrap(), WaitStatus::Exited(child, 0));
    runtime.block_on(file.close()).unwrap();
    assert_eq!(runtime.block_on(volume.read("file")).unwrap(), "parent");
    runtime.block_on(volume.close()).unwrap();
}
