//! Divides a budget of bytes among namespaces by max-min fairness: each namespace is guaranteed an
//! equal share, and may also use what the other namespaces do not need.

use std::collections::BTreeMap;

/// Items with their sizes, by namespace.
pub type Demands<'a, T> = BTreeMap<&'a str, Vec<(usize, T)>>;

/// Splits the items into those that fit into `budget` and the rest. Within a namespace, the
/// smallest items are kept.
pub fn split<T>(mut budget: usize, demands: Demands<'_, T>) -> (Vec<T>, Vec<T>) {
    let mut demands: Vec<_> = demands.into_values().collect();
    demands.sort_by_cached_key(|items| items.iter().map(|(size, _)| size).sum::<usize>());
    let (mut kept, mut dropped) = (Vec::new(), Vec::new());
    // The namespaces that need the least come first, so that the later ones can use their unused
    // share.
    for (namespaces_left, mut items) in (1..=demands.len()).rev().zip(demands) {
        let mut share = budget / namespaces_left;
        items.sort_by_key(|(size, _)| *size);
        for (size, item) in items {
            if size <= share {
                share -= size;
                budget -= size;
                kept.push(item);
            } else {
                dropped.push(item);
            }
        }
    }
    (kept, dropped)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn a_namespace_within_its_equal_share_loses_no_item() {
        for seed in 0..200 {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut demands = Demands::new();
            for namespace in ["a", "b", "c", "d"] {
                for _ in 0..random.random_range(1..30) {
                    let size = random.random_range(1..50);
                    demands
                        .entry(namespace)
                        .or_default()
                        .push((size, (namespace, size)));
                }
            }
            let demand_of = |namespace| {
                demands[namespace]
                    .iter()
                    .map(|(size, _)| size)
                    .sum::<usize>()
            };
            let (kept, dropped) = split(1000, demands.clone());
            assert!(
                kept.iter().map(|(_, size)| size).sum::<usize>() <= 1000,
                "seed {seed}"
            );
            assert!(
                dropped
                    .iter()
                    .all(|(namespace, _)| demand_of(namespace) > 250),
                "seed {seed}"
            );
            let total_demand: usize = demands.keys().map(demand_of).sum();
            assert_eq!(dropped.is_empty(), total_demand <= 1000, "seed {seed}");
        }
    }
}
