//! The claims with which Ingresses compete against a Gateway on a shared port.

use super::Table;
use super::index::{Scope, Slot};
use crate::claims::Rank;
use crate::rules::Rules;

impl Table {
    /// The rank and namespace of the owner of a host, by its name or by a wildcard.
    pub fn host_claim(&self, host: &str) -> Option<(Rank, &str)> {
        let owner = self.named(host).next()?;
        Some((owner.rank, owner.namespace()))
    }

    /// The rank and namespace of the earliest hostless path or default backend.
    pub(crate) fn hostless_claim(&self) -> Option<(Rank, &str)> {
        let slots = [Slot::Hostless, Slot::Default(Scope::HOSTLESS)];
        let firsts = slots.into_iter().filter_map(|slot| self.index.first(slot));
        firsts.map(|first| (first.rank, first.namespace())).min()
    }

    /// Whether only a wildcard has the host, and lets the namespace take it.
    pub(crate) fn wildcard_admits(&self, host: &str, namespace: &str) -> bool {
        let owner = self.named(host).next();
        owner.is_some_and(|owner| *owner.item.host != *host && self.is_open_to(&owner, namespace))
    }
}

impl Rules {
    /// The hosts of its rules. The empty one stands for rules without a host.
    pub fn hosts(&self) -> std::collections::BTreeSet<&str> {
        self.items.iter().map(|item| &*item.host).collect()
    }
}
