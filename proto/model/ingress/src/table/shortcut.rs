//! A fast path of the routing [`Table`]. In the usual case, a single small Ingress has all rules
//! that apply to the request's host. That Ingress's paths are then compared one by one. The full
//! lookup would need a hash lookup in the table's index for each segment of the request's path.

use std::cmp::Reverse;

use caravel_gateway::hostname::is_address;

use super::Table;
use super::index::Slot;
use super::route::Route;
use crate::rules::{ANY, Kind};

/// The most paths, hosts and certificates that an Ingress may have to use the fast path.
const MAX_ITEMS: usize = 32;

impl Table {
    /// Returns the same route as [`Table::full_lookup`], or `None` if the fast path does not apply.
    pub(super) fn fast_lookup(&self, host: &str, path: &str) -> Option<Route<'_>> {
        // A host that is an IP address matches only rules without a host.
        let name = Some(host).filter(|host| !is_address(host));
        if name.is_some_and(|name| self.winner_of_wildcard(name).is_some()) {
            return None;
        }
        // Find the first Ingress with rules for the host, or else the first with rules that have no
        // host. `ANY` is the host of such rules.
        let (first, host) = match name.and_then(|name| self.index.first(Slot::host(name))) {
            Some(owner) => (owner, host),
            None => (self.index.first(Slot::WithHostlessPaths)?, ANY),
        };
        // Give up if that Ingress is large, or if another Ingress has rules for the host too.
        if first.ingress.items.len() > MAX_ITEMS || !self.index.is_last(first) {
            return None;
        }
        let mut best = None;
        for item in first
            .ingress
            .items
            .iter()
            .filter(|item| *item.host == *host)
        {
            let is_below = |prefix| {
                path.strip_prefix(prefix)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            };
            let length = match &item.kind {
                Kind::Pattern(..) => return None,
                Kind::Exact(text, _) if **text == *path => usize::MAX,
                Kind::Prefix(text, _) if is_below(&**text) => text.len(),
                _ => continue,
            };
            // An exact match wins, then the longest prefix, and then the oldest rule (lowest rank).
            let order = (length, Reverse(item.rank));
            if best.is_none_or(|(best, _)| order > best) {
                best = Some((order, item));
            }
        }
        Route::new(self, first.ingress, best?.1)
    }
}
