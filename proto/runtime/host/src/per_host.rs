//! Process-wide state that simulated hosts do not share.

use std::ops::Deref;
use std::sync::OnceLock;

#[cfg(any(test, feature = "test-hooks"))]
use crate::simulation::Host;

/// Whether this thread has entered a simulated host. It is always false in a release.
#[inline]
pub fn is_simulated() -> bool {
    #[cfg(any(test, feature = "test-hooks"))]
    return Host::current().is_some();
    #[cfg(not(any(test, feature = "test-hooks")))]
    false
}

/// A `LazyLock` for a `static`, of which each simulated host has its own value. Prefer a field of the value's owner.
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
