//! Schedules changed Services into transactions, so that one namespace's costly changes do not
//! delay the others. Pure.
//!
//! A namespace whose pending changes cost at most `TURN` is *small*, and goes into every
//! transaction. The other namespaces take *turns* in round-robin order, one per transaction. If
//! small changes are pending after a turn, they get a transaction to themselves.

use std::collections::BTreeMap;

use super::budget::cost;
use super::catalog::{Catalog, Key, namespace};
use super::machine::Machine;

/// The cost limit of one turn. The Service that crosses it is still included.
const TURN: usize = 10_000;

#[derive(Default)]
pub(super) struct Turns {
    /// The namespace that had the last turn.
    last: String,
    is_resting: bool,
}

impl Turns {
    /// Returns the changed Services that must wait for a later transaction, in queue order.
    pub fn postponed(&mut self, catalog: &Catalog, machine: &Machine) -> Vec<Key> {
        let mut spent = BTreeMap::<&str, usize>::new();
        let mut fits = Vec::new();
        for key in &catalog.queue {
            let spent = spent.entry(namespace(key)).or_default();
            fits.push(*spent <= TURN);
            if *spent <= TURN {
                for inputs in catalog
                    .before
                    .get(key)
                    .into_iter()
                    .chain(catalog.all.get(key))
                {
                    let families = machine.cluster_cidr.families();
                    *spent += families
                        .map(|family| cost(inputs, machine, family))
                        .sum::<usize>();
                }
            }
        }
        let is_small = |namespace: &str| spent.get(namespace).is_some_and(|spent| *spent <= TURN);
        let mut large = spent
            .keys()
            .copied()
            .filter(|namespace| !is_small(namespace));
        let next = large.clone().find(|namespace| **namespace > *self.last);
        let may_rest = self.is_resting && spent.keys().any(|namespace| is_small(namespace));
        let turn = next.or_else(|| large.next()).filter(|_| !may_rest);
        self.is_resting = turn.is_some();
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
