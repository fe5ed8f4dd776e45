//! Decides whether a namespace may grow: it may hold a multiple of the space that stays free.
//!
//! So the largest namespace is refused first, and it always leaves room for smaller ones. Its reserves use up most of the free space,
//! so the others may hold a larger multiple, for as long as they stay smaller.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// A lone namespace reaches 80 % of the quota.
    Ordinary,
    /// A client's small update or Lease: 83 %.
    Small,
    /// It keeps workloads running, but a tenant can cause any amount of it: 90 %.
    Healing,
    /// It keeps existing pods and deletions going: 95 %.
    Status,
    /// It is outside tenants' namespaces, and has 5 % of space beyond the others.
    System,
}

/// The quota that applies to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub bytes: u64,
    /// The usage when this quota took effect. A cluster that was already above it can still heal.
    pub baseline: u64,
    /// How many servers admit writes.
    pub servers: u64,
}

impl Limit {
    /// Whether the largest namespace, which holds `own` of `total` bytes can add `bytes` of ordinary objects.
    #[must_use]
    pub fn has_room(&self, own: u64, total: u64, bytes: u64) -> bool {
        self.allows(Priority::Ordinary, own + bytes, total + bytes, || own)
    }

    #[must_use]
    pub fn percent(&self, used: u64) -> u64 {
        used * 100 / self.bytes.max(1)
    }

    /// Whether `used` is clearly more than this limit admits, as after a time on an earlier release.
    #[must_use]
    pub fn was_bypassed(&self, used: u64) -> bool {
        used > self.with_reserve() / 10 * 11
    }

    fn with_reserve(&self) -> u64 {
        self.bytes.max(self.baseline / 4 * 5)
    }

    /// `own` and `total` include the write. `largest` finds the size of the largest namespace, and is called only near the quota.
    pub(super) fn allows(
        &self,
        priority: Priority,
        own: u64,
        total: u64,
        largest: impl FnOnce() -> u64,
    ) -> bool {
        let healing = self.with_reserve();
        // A smaller namespace's multiples exceed all of the largest one's. They are close together, so that its own reserves
        // take little from a third namespace.
        let (space, multiple, if_smaller) = match priority {
            Priority::Ordinary => (self.bytes, 4, 20),
            Priority::Small => (healing, 5, 22),
            Priority::Healing => (healing, 9, 25),
            Priority::Status => (healing, 19, 30),
            Priority::System => (healing.saturating_add(healing / 20), 19, 30),
        };
        let free = space.saturating_sub(total);
        own <= free.saturating_mul(multiple)
            || (own <= free.saturating_mul(if_smaller) && own < largest())
    }
}
