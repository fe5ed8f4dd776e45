//! Decides whether a namespace may grow: it may hold a multiple of the space that stays free.
//!
//! So the largest namespace is refused first without being searched for, and it always leaves room for smaller ones.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// A lone namespace reaches 80 % of the quota.
    Ordinary,
    /// It keeps workloads running, but a tenant can cause any amount of it. A lone namespace reaches 95 %.
    Healing,
    /// It keeps nodes and deletions going, and has 5 % of space beyond the others.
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
    /// Whether a namespace that holds `own` of `total` bytes can add `bytes` of ordinary objects.
    #[must_use]
    pub fn has_room(&self, own: u64, total: u64, bytes: u64) -> bool {
        self.allows(Priority::Ordinary, own + bytes, total + bytes)
    }

    #[must_use]
    pub fn percent(&self, used: u64) -> u64 {
        used * 100 / self.bytes.max(1)
    }

    /// `own` and `total` include the write.
    pub(super) fn allows(&self, priority: Priority, own: u64, total: u64) -> bool {
        let healing = self.bytes.max(self.baseline / 100 * 115);
        let (space, multiple) = match priority {
            Priority::Ordinary => (self.bytes, 4),
            Priority::Healing => (healing, 19),
            Priority::System => (healing.saturating_add(healing / 20), 19),
        };
        own <= space.saturating_sub(total).saturating_mul(multiple)
    }
}
