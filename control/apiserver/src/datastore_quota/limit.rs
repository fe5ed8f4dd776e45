//! Decides whether a namespace may grow. Pure.
//!
//! A namespace may hold at most a *multiple* of the space that stays free. The largest namespace is
//! therefore refused first, and always leaves room for smaller ones. The multiple rises with the
//! write's `Priority`, so important writes have a *reserve* beyond ordinary ones:
//!
//! ```text
//! quota 100, one namespace   Ordinary (4 x free)    stops at 80, with 20 free
//!                            Status  (19 x free)    stops at 95, with  5 free
//! ```
//!
//! The reserves of the largest namespace use up most of the free space. The other namespaces may
//! therefore hold a larger multiple, for as long as they stay smaller.

/// How much the cluster needs a write, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// Any other write. A lone namespace can fill 80 % of the quota with these.
    Ordinary,
    /// A client's small update, or a Lease: 83 %.
    Small,
    /// A controller's write. It keeps workloads running, but a tenant can cause any number of them:
    /// 90 %.
    Healing,
    /// A write that existing pods or deletions need to make progress: 95 %.
    Status,
    /// A write outside tenants' namespaces. It may use 5 % more space than the others.
    System,
}

/// The quota that applies to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub bytes: u64,
    /// The usage when this quota took effect. The reserves grow with it, so that controllers still
    /// work in a cluster that was already above the quota.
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

    /// Whether `used` is clearly more than this limit admits, for example because the cluster ran
    /// an earlier release for a while.
    #[must_use]
    pub fn was_bypassed(&self, used: u64) -> bool {
        used > self.with_reserve() / 10 * 11
    }

    fn with_reserve(&self) -> u64 {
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
        let with_reserve = self.with_reserve();
        // Every multiple for a smaller namespace exceeds all those of the largest one. They are
        // close together, so that the smaller namespace's reserves take little space from a third
        // one.
        let (space, multiple, if_smaller) = match priority {
            Priority::Ordinary => (self.bytes, 4, 20),
            Priority::Small => (with_reserve, 5, 22),
            Priority::Healing => (with_reserve, 9, 25),
            Priority::Status => (with_reserve, 19, 30),
            Priority::System => (with_reserve.saturating_add(with_reserve / 20), 19, 30),
        };
        let free = space.saturating_sub(total);
        own <= free.saturating_mul(multiple)
            || (own <= free.saturating_mul(if_smaller) && own < largest())
    }
}
