//! Tracks the allocated pod CIDRs, so that the cost of finding a free one does not grow with the
//! number of nodes. [`Allocated`] is a `View`: derived data that the store updates whenever a Node
//! changes.

use std::sync::Arc;

use caravel_net::node::pod_ranges;
use caravel_net::{Cidrs, Family, number};
use caravel_store::{Entry, View};
use imbl::OrdMap;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde_json::Value;

/// The allocated ranges as steps: +1 at the first address of each range, and -1 just after its last
/// address. The steps of adjacent ranges cancel out, so the map's size depends on the number of
/// gaps and not on the number of nodes.
///
/// ```text
/// 10.42.0.0/24 and 10.42.1.0/24   ->   {10.42.0.0: +1, 10.42.2.0: -1}
/// ```
#[derive(Clone, Default)]
pub(super) struct Allocated {
    steps: OrdMap<(Family, u128), i64>,
}

/// The pod CIDRs of a node, even of one that cannot be decoded.
pub(super) fn ranges_of(entry: &Arc<Entry>) -> Option<Cidrs> {
    if let Ok(node) = entry.decode::<Node>() {
        return pod_ranges(&node);
    }
    // Copy only the CIDR fields from the JSON into an otherwise empty Node.
    let object: Value = serde_json::from_slice(&entry.json).ok()?;
    let mut node = Node::default();
    let spec = node.spec.get_or_insert_default();
    spec.pod_cidr = object["spec"]["podCIDR"].as_str().map(str::to_owned);
    spec.pod_cidrs = serde_json::from_value(object["spec"]["podCIDRs"].clone()).ok();
    pod_ranges(&node)
}

/// The step at the first address of a range that is added or removed.
const ADD: i64 = 1;
const REMOVE: i64 = -1;

impl Allocated {
    fn update_node(&mut self, entry: &Arc<Entry>, step: i64) {
        for range in ranges_of(entry).into_iter().flat_map(Cidrs::iter) {
            self.update_range(range, step);
        }
    }

    /// `step` is [`ADD`] or [`REMOVE`].
    fn update_range(&mut self, range: IpNet, step: i64) {
        let family = Family::of(range.addr());
        let (first, last) = bounds(range);
        self.add_step(family, first, step);
        // A range that ends at the highest IPv6 address has no closing step.
        if let Some(after_last) = last.checked_add(1) {
            self.add_step(family, after_last, -step);
        }
    }

    fn add_step(&mut self, family: Family, address: u128, step: i64) {
        let sum = self.steps.remove(&(family, address)).unwrap_or(0) + step;
        if sum != 0 {
            self.steps.insert((family, address), sum);
        }
    }

    /// The first and the last address of each unallocated interval.
    fn gaps(&self, family: Family) -> Vec<(u128, u128)> {
        let mut gaps = Vec::new();
        // The sum of the steps so far, which is the number of allocated ranges that contain the
        // address `from`. While it is 0, the addresses up to the next step are a gap.
        let mut covering = 0;
        let mut from = 0;
        for (&(_, address), step) in self.steps.range((family, 0)..=(family, u128::MAX)) {
            if covering == 0 && address > from {
                gaps.push((from, address - 1));
            }
            covering += step;
            from = address;
        }
        if covering == 0 {
            gaps.push((from, u128::MAX));
        }
        gaps
    }

    /// The subnets of `range` with this prefix length that overlap no node's pod CIDR, the lowest
    /// first.
    pub fn free(&self, range: IpNet, prefix_len: u8) -> impl Iterator<Item = IpNet> + use<> {
        let family = Family::of(range.addr());
        let (range_first, range_last) = bounds(range);
        let size = subnet_size(range, prefix_len);
        let starts_in_gap = move |(gap_first, gap_last): (u128, u128)| {
            let first = gap_first.max(range_first);
            let last = gap_last.min(range_last);
            size.map(|size| aligned_starts(first, last, size))
        };
        self.gaps(family)
            .into_iter()
            .filter_map(starts_in_gap)
            .flatten()
            .filter_map(move |start| IpNet::new(family.address(start), prefix_len).ok())
    }
}

/// The first and the last address of `range`, as numbers.
fn bounds(range: IpNet) -> (u128, u128) {
    (number(range.network()), number(range.broadcast()))
}

/// The number of addresses in a subnet of `range` with this prefix length. It is `None` if the
/// prefix is too long for the IP family, or if the number overflows.
fn subnet_size(range: IpNet, prefix_len: u8) -> Option<u128> {
    let host_bits = range.max_prefix_len().checked_sub(prefix_len)?;
    1u128.checked_shl(host_bits.into())
}

/// The first address of each aligned block of `size` addresses that lies within `first..=last`.
fn aligned_starts(first: u128, last: u128, size: u128) -> impl Iterator<Item = u128> {
    let lowest = first.checked_next_multiple_of(size);
    std::iter::successors(lowest, move |start| start.checked_add(size))
        .take_while(move |start| start + (size - 1) <= last)
}

impl View for Allocated {
    type Kind = Node;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.update_node(entry, ADD);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.update_node(entry, REMOVE);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_subnet_is_free_if_it_overlaps_no_allocated_range() {
        let random = &mut StdRng::seed_from_u64(1);
        let range: IpNet = "10.42.0.0/19".parse().unwrap();
        let mut allocated = Allocated::default();
        let mut used: Vec<IpNet> = Vec::new();
        for _ in 0..500 {
            if used.len() > random.random_range(0..20) {
                let removed = used.swap_remove(random.random_range(0..used.len()));
                allocated.update_range(removed, REMOVE);
            } else {
                let [third, fourth, length] =
                    [0..40, 0..255, 21..27].map(|of| random.random_range(of));
                let new: IpNet = format!("10.42.{third}.{fourth}/{length}").parse().unwrap();
                allocated.update_range(new.trunc(), ADD);
                used.push(new.trunc());
            }
            let is_free = |subnet: &IpNet| {
                !used
                    .iter()
                    .any(|net| net.contains(subnet) || subnet.contains(net))
            };
            let expected = Vec::from_iter(range.subnets(24).unwrap().filter(is_free));
            assert_eq!(Vec::from_iter(allocated.free(range, 24)), expected);
        }
    }

    #[test]
    fn adjacent_ranges_merge_and_the_search_stops_at_the_highest_address() {
        let mut allocated = Allocated::default();
        let range: IpNet = "ffff:ffff:ffff:ff00::/56".parse().unwrap();
        for subnet in range.subnets(64).unwrap() {
            assert_eq!(allocated.free(range, 64).next(), Some(subnet));
            allocated.update_range(subnet, ADD);
            assert!(allocated.steps.len() <= 2);
        }
        assert_eq!(allocated.free(range, 64).next(), None);
    }

    #[tokio::test]
    async fn an_undecodable_node_keeps_its_range() {
        let node = "{apiVersion: v1, kind: Node, metadata: {name: a}, spec: {podCIDR: 10.42.0.0/24}, status: undecodable}";
        let (store, _) = crate::testing::cluster(&[node]).await;
        let allocated = store.snapshot().view::<Allocated>();
        let first = allocated.free("10.42.0.0/16".parse().unwrap(), 24).next();
        assert_eq!(first, "10.42.1.0/24".parse().ok());
    }
}
