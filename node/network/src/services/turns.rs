//! Decides which changed Services go into the next nftables transaction, so that one namespace's
//! costly changes do not delay other namespaces. It does no I/O.
//!
//! A namespace is *small* if its pending changes cost at most `TURN_LIMIT`, and otherwise *large*.
//! Every transaction has the changes of all small namespaces. Large namespaces take *turns*: one of
//! them adds its changes, up to `TURN_LIMIT`. After a turn, any waiting small namespaces get one
//! quick transaction to themselves.
//!
//! For example, the namespace `a` has two changes that each exceed the limit, and `b` has one:
//!
//! ```text
//! transaction 1    the first change of a
//! transaction 2    only a small change of c, which has arrived meanwhile
//! transaction 3    the change of b
//! transaction 4    the second change of a
//! ```

use std::collections::BTreeMap;

use super::budget::cost;
use super::catalog::{Catalog, Key, namespace};
use super::machine::NodeProperties;

/// The cost limit of one turn, in elements of nftables maps. The Service that crosses the limit is
/// still included in the turn.
const TURN_LIMIT: usize = 10_000;

#[derive(Default)]
pub(super) struct Turns {
    /// The namespace that had the last turn.
    last: String,
    /// Whether the last transaction included a large namespace's turn.
    had_turn: bool,
}

impl Turns {
    /// Returns the changed Services that must wait for a later transaction, in queue order.
    /// `catalog.queue` lists the changed Services, and `machine` has this node's network settings.
    pub fn postponed(&mut self, catalog: &Catalog, machine: &NodeProperties) -> Vec<Key> {
        // The cost of each namespace's changes. Counting stops once it is over the limit.
        let mut costs = BTreeMap::<&str, usize>::new();
        // Each Service in the queue, and whether it would be included in its namespace's turn.
        let mut changes = Vec::new();
        for key in &catalog.queue {
            let namespace_cost = costs.entry(namespace(key)).or_default();
            let fits_turn = *namespace_cost <= TURN_LIMIT;
            if fits_turn {
                *namespace_cost += change_cost(key, catalog, machine);
            }
            changes.push((key, fits_turn));
        }
        let turn = self.take_turn(&costs);
        let mut postponed = Vec::new();
        for (key, fits_turn) in changes {
            let is_small = costs[namespace(key)] <= TURN_LIMIT;
            let is_in_turn = fits_turn && turn == Some(namespace(key));
            if !is_small && !is_in_turn {
                postponed.push(key.clone());
            }
        }
        postponed
    }

    /// Chooses and records the large namespace, if any, that has its turn in this transaction.
    fn take_turn<'a>(&mut self, costs: &BTreeMap<&'a str, usize>) -> Option<&'a str> {
        let has_small = costs.values().any(|total| *total <= TURN_LIMIT);
        if self.had_turn && has_small {
            self.had_turn = false;
            return None;
        }
        let large = costs.iter().filter(|(_, total)| **total > TURN_LIMIT);
        let mut large_names = large.map(|(name, _)| *name);
        // The turn goes to the next large namespace in alphabetical order, or else to the first.
        let first = large_names.clone().next();
        let after_last = large_names.find(|name| *name > self.last.as_str());
        let turn = after_last.or(first);
        self.had_turn = turn.is_some();
        if let Some(name) = turn {
            name.clone_into(&mut self.last);
        }
        turn
    }
}

/// The cost of changing one Service: the map elements of its old and of its current version.
fn change_cost(key: &Key, catalog: &Catalog, machine: &NodeProperties) -> usize {
    let (old, current) = (catalog.before.get(key), catalog.all.get(key));
    let mut total = 0;
    for service in old.into_iter().chain(current) {
        for family in machine.cluster_cidr.families() {
            total += cost(service, machine, family);
        }
    }
    total
}
