//! Decides whether the datastore's quota allows a namespace's objects to grow. It does no I/O.
//!
//! After a write, the size of its namespace may be at most a *multiple* of the space that is still
//! free. The largest namespace is therefore refused first, and always leaves room for smaller ones.
//! The multiple rises with the write's `Priority`, so important writes still fit when ordinary ones
//! are refused. For example:
//!
//! ```text
//! quota 100, one namespace   Ordinary (4 x free)    stops at 80, with 20 free
//!                            Status  (19 x free)    stops at 95, with  5 free
//! ```
//!
//! Every namespace that is smaller than the largest one gets a larger multiple. Suppose that
//! namespace A has grown to 57 with `Status` writes, B holds 40, and 3 are free. With a multiple of
//! 4, A would have blocked B's ordinary writes (40 > 4 x 3). With 20, they still fit (40 < 20 x 3).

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
    /// The bytes that were in use when this quota took effect. For priorities above `Ordinary`, the
    /// quota is at least 5/4 of this value, so that controllers still work in a cluster that was
    /// already above the quota.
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

    /// The quota in bytes for writes with a priority above `Ordinary`.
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
        // The columns are the quota in bytes, the multiple for the largest namespace, and the
        // multiple for any smaller namespace. The multiples have two properties:
        //
        // - All values in the last column exceed all values in the middle column, so the largest
        //   namespace is refused first whatever the priorities.
        // - The values in the last column are close together, so the important writes of one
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
