//! Decides which changed Services go into the next nftables transaction, so that one namespace's
//! costly changes do not delay other namespaces. It does no I/O.
//!
//! A namespace is *small* if its pending changes cost at most `TURN_LIMIT`, and otherwise *large*.
//! Every transaction has the changes of all small namespaces. The large namespaces take *turns* in
//! round-robin order: a transaction has changes of at most one large namespace, up to `TURN_LIMIT`.
//! If a small namespace has pending changes after a turn, the next transaction includes no turn, so
//! that it is quick.

use std::collections::BTreeMap;

use super::budget::cost;
use super::catalog::{Catalog, Key, namespace};
use super::machine::Machine;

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
    pub fn postponed(&mut self, catalog: &Catalog, machine: &Machine) -> Vec<Key> {
        let mut spent = BTreeMap::<&str, usize>::new();
        let mut fits = Vec::new();
        for key in &catalog.queue {
            let spent = spent.entry(namespace(key)).or_default();
            fits.push(*spent <= TURN_LIMIT);
            if *spent <= TURN_LIMIT {
                // A change costs the elements of the Service's old version (`before`) and of its
                // current version (`all`).
                for service in catalog
                    .before
                    .get(key)
                    .into_iter()
                    .chain(catalog.all.get(key))
                {
                    let families = machine.cluster_cidr.families();
                    *spent += families
                        .map(|family| cost(service, machine, family))
                        .sum::<usize>();
                }
            }
        }
        let is_small = |namespace: &str| {
            spent
                .get(namespace)
                .is_some_and(|spent| *spent <= TURN_LIMIT)
        };
        let mut large = spent
            .keys()
            .copied()
            .filter(|namespace| !is_small(namespace));
        let next = large.clone().find(|namespace| **namespace > *self.last);
        let skips_turn = self.had_turn && spent.keys().any(|namespace| is_small(namespace));
        let turn = next.or_else(|| large.next()).filter(|_| !skips_turn);
        self.had_turn = turn.is_some();
        if let Some(turn) = turn {
            turn.clone_into(&mut self.last);
        }
        let waits = |key: &Key, fits: bool| {
            !(is_small(namespace(key)) || fits && turn == Some(namespace(key)))
        };
        let keys = catalog.queue.iter().zip(fits);
        keys.filter(|(key, fits)| waits(key, *fits))
            .map(|(key, _)| key.clone())
            .collect()
    }
}
