//! Statics that are separate for each *simulated host*. A simulation runs many daemons in one
//! thread, each as its own host, and they must not share process-wide state.

use std::ops::Deref;
use std::sync::OnceLock;

#[cfg(any(test, feature = "test-hooks"))]
use crate::simulation::Host;

/// Whether this thread is currently running a simulated host. It is always false in a release
/// build.
#[inline]
pub fn is_simulated() -> bool {
    #[cfg(any(test, feature = "test-hooks"))]
    return Host::current().is_some();
    #[cfg(not(any(test, feature = "test-hooks")))]
    false
}

/// Like a `LazyLock` in a `static`, but each simulated host has its own value. Where possible, keep
/// state in a struct field instead.
pub struct PerHost<T> {
    value: OnceLock<T>,
    init: fn() -> T,
}

impl<T> PerHost<T> {
    pub const fn new(init: fn() -> T) -> Self {
        let value = OnceLock::new();
        Self { value, init }
    }
}

impl<T: Sync + 'static> Deref for PerHost<T> {
    type Target = T;

    fn deref(&self) -> &T {
        #[cfg(any(test, feature = "test-hooks"))]
        if let Some(host) = Host::current() {
            return host.value(std::ptr::from_ref(self).addr(), self.init);
        }
        self.value.get_or_init(self.init)
    }
}
