//! A fast path for the usual case, in which one small Ingress has a whole host or all hostless
//! rules. Its paths are compared without hashing.

use std::cmp::Reverse;

use caravel_gateway::hostname::is_address;

use super::Table;
use super::index::Slot;
use super::route::Route;
use crate::rules::{ANY, Kind};

const MAX_ITEMS: usize = 32;

impl Table {
    /// Returns what [`Table::matched`] would, or `None` if the fast path cannot tell.
    pub(super) fn shortcut(&self, host: &str, path: &str) -> Option<Route<'_>> {
        let name = Some(host).filter(|host| !is_address(host));
        if name.is_some_and(|name| self.wildcard(name).is_some()) {
            return None;
        }
        let (first, host) = match name.and_then(|name| self.index.first(Slot::host(name))) {
            Some(owner) => (owner, host),
            None => (self.index.first(Slot::Hostless)?, ANY),
        };
        if first.rules.items.len() > MAX_ITEMS || !self.index.is_last(first) {
            return None;
        }
        let mut best = None;
        for item in first.rules.items.iter().filter(|item| *item.host == *host) {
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
            let order = (length, Reverse(item.rank));
            if best.is_none_or(|(best, _)| order > best) {
                best = Some((order, item));
            }
        }
        Route::new(self, first.rules, best?.1)
    }
}
