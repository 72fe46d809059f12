//! Global state that a forked child does not inherit.

#![allow(unsafe_code)]

use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::atomic::{AtomicPtr, Ordering};

/// A value for a `static`, which starts as `T::default()` in each process.
///
/// A fork copies held locks, connection pools and work in progress, but not the threads that would
/// finish with them. The child therefore neither uses nor drops its parent's value.
pub struct PerProcess<T> {
    /// The value and the ID of its process. A lock around it could itself be copied while held.
    current: AtomicPtr<(u32, T)>,
    /// Makes this type `Sync` only if `T` is.
    value: PhantomData<T>,
}

impl<T> PerProcess<T> {
    /// The value is created on first use, and is never dropped.
    pub const fn lazy() -> Self {
        Self {
            current: AtomicPtr::new(std::ptr::null_mut()),
            value: PhantomData,
        }
    }
}

impl<T: Default> PerProcess<T> {
    fn of(&self, process: u32) -> &T {
        loop {
            let seen = self.current.load(Ordering::Acquire);
            // SAFETY: the pointer is null, or comes from a box that is never freed.
            if let Some((owner, value)) = unsafe { seen.as_ref() }
                && *owner == process
            {
                return value;
            }
            let new = Box::into_raw(Box::new((process, T::default())));
            let stored =
                self.current
                    .compare_exchange(seen, new, Ordering::AcqRel, Ordering::Acquire);
            if stored.is_err() {
                // SAFETY: another thread was first, so nobody else has seen this box.
                drop(unsafe { Box::from_raw(new) });
            }
        }
    }
}

impl<T: Default> Deref for PerProcess<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.of(std::process::id())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn a_child_gets_neither_the_value_nor_the_held_lock_of_its_parent() {
        let state = PerProcess::<Mutex<u8>>::lazy();
        let mut held = state.of(1).lock().unwrap();
        *held = 7;
        assert!(state.of(1).try_lock().is_err());
        assert_eq!(*state.of(2).try_lock().unwrap(), 0);
    }
}
