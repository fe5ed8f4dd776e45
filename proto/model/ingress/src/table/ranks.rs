//! Looks up in the routing [`Table`] when a host was first claimed by an Ingress. This decides
//! whether the Ingress or a Gateway gets the host, if both are served on ports 80 and 443.
//!
//! A *claim* is a host that an Ingress names, or a *hostless* rule, which matches any host. A
//! claim's *rank* says when the claim was made, and the lowest rank wins.

use super::Table;
use super::index::{Scope, Slot};
use crate::rules::Rules;
use crate::tenancy::claims::Rank;

impl Table {
    /// The rank and the namespace of the winning claim to a host. That claim is for the host
    /// itself, or else for a wildcard that covers the host.
    pub fn host_claim(&self, host: &str) -> Option<(Rank, &str)> {
        let winner = self.winners_of_host_and_wildcard(host).next()?;
        Some((winner.rank, winner.namespace()))
    }

    /// The rank and namespace of the earliest hostless path or default backend.
    pub(crate) fn hostless_claim(&self) -> Option<(Rank, &str)> {
        let slots = [Slot::WithHostlessPaths, Slot::Default(Scope::HOSTLESS)];
        let firsts = slots.into_iter().filter_map(|slot| self.index.first(slot));
        firsts.map(|first| (first.rank, first.namespace())).min()
    }

    /// Whether the host is claimed only through a wildcard, and that wildcard belongs to
    /// `namespace` or is shared with it.
    pub(crate) fn wildcard_admits(&self, host: &str, namespace: &str) -> bool {
        let winner = self.winners_of_host_and_wildcard(host).next();
        winner
            .is_some_and(|winner| *winner.item.host != *host && self.is_open_to(&winner, namespace))
    }
}

impl Rules {
    /// The hosts in this Ingress's rules. The empty string stands for rules without a host.
    pub fn hosts(&self) -> std::collections::BTreeSet<&str> {
        self.items.iter().map(|item| &*item.host).collect()
    }
}
