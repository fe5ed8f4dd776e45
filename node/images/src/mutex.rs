//! Locks a mutex even if it is poisoned.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // In this crate, every change under a mutex is a single assignment, so a panic cannot leave the
    // data inconsistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
