//! Decides whether the datastore's quota allows a namespace's objects to grow. It does no I/O.
//!
//! One namespace must not be able to fill the datastore. So after a write, its size may be at most
//! a multiple of the space that is still free. The multiple rises with the write's `Priority`, so
//! important writes still fit when ordinary ones are refused:
//!
//! ```text
//! quota 100, one namespace   Ordinary (4 x free)    stops at 80, with 20 free
//!                            Status  (19 x free)    stops at 95, with  5 free
//! ```
//!
//! These multiples are for the largest namespace. All others get a multiple of at least 20, so they
//! can still write after the largest one has been stopped.

/// How much the cluster needs a write, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// A write that has none of the priorities below. A lone namespace can fill 80 % of the
    /// quota with such writes.
    Ordinary,
    /// A client's small update, or a Lease. A lone namespace can fill 83 % of the quota.
    Small,
    /// A controller's write. It keeps workloads running, but a tenant can cause any number of such
    /// writes. A lone namespace can fill 90 % of the quota.
    Healing,
    /// A write that existing pods or deletions need to make progress. A lone namespace can fill
    /// 95 % of the quota.
    Status,
    /// A write outside tenants' namespaces. For these, the quota is 5 % larger.
    System,
}

/// The quota that applies to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub bytes: u64,
    /// The bytes that were in use when this quota took effect.
    pub baseline: u64,
    /// How many servers admit writes.
    pub servers: u64,
}

impl Limit {
    /// Whether the largest namespace, which holds `own` of `total` bytes, can add `bytes` of
    /// ordinary objects.
    #[must_use]
    pub fn has_room(&self, own: u64, total: u64, bytes: u64) -> bool {
        self.allows(Priority::Ordinary, own + bytes, total + bytes, || own)
    }

    #[must_use]
    pub fn percent(&self, used: u64) -> u64 {
        used * 100 / self.bytes.max(1)
    }

    /// Whether `used` exceeds this limit by more than 10 %. That happens if the cluster ran a
    /// release without the quota for a while.
    #[must_use]
    pub fn was_bypassed(&self, used: u64) -> bool {
        used > self.priority_quota() / 10 * 11
    }

    /// The quota in bytes for writes with a priority above `Ordinary`. It is at least 5/4 of
    /// `baseline`, so that controllers still work in a cluster that began above its quota.
    fn priority_quota(&self) -> u64 {
        self.bytes.max(self.baseline / 4 * 5)
    }

    /// Whether a namespace may hold `own` bytes while all objects take `total`; both include the
    /// write. `largest` returns the size of the largest namespace, and is called only near the
    /// quota.
    pub(super) fn allows(
        &self,
        priority: Priority,
        own: u64,
        total: u64,
        largest: impl FnOnce() -> u64,
    ) -> bool {
        let priority_quota = self.priority_quota();
        // The multiples are chosen with two aims:
        //
        // - The largest namespace is refused first: its multiples (4 to 19) are below all others.
        // - The other multiples (20 to 30) are close together, so that the important writes of one
        //   smaller namespace leave room for the ordinary writes of another.
        let (quota, multiple, multiple_if_smaller) = match priority {
            Priority::Ordinary => (self.bytes, 4, 20),
            Priority::Small => (priority_quota, 5, 22),
            Priority::Healing => (priority_quota, 9, 25),
            Priority::Status => (priority_quota, 19, 30),
            Priority::System => (priority_quota.saturating_add(priority_quota / 20), 19, 30),
        };
        let free = quota.saturating_sub(total);
        own <= free.saturating_mul(multiple)
            || (own <= free.saturating_mul(multiple_if_smaller) && own < largest())
    }
}
