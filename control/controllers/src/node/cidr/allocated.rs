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
pub(super) struct Allocated(OrdMap<(Family, u128), i64>);

/// The pod CIDRs of a node, even of one that cannot be decoded.
pub(super) fn ranges_of(entry: &Arc<Entry>) -> Option<Cidrs> {
    if let Ok(node) = entry.decode::<Node>() {
        return pod_ranges(&node);
    }
    let object: Value = serde_json::from_slice(&entry.json).ok()?;
    let mut node = Node::default();
    let spec = node.spec.get_or_insert_default();
    spec.pod_cidr = object["spec"]["podCIDR"].as_str().map(str::to_owned);
    spec.pod_cidrs = serde_json::from_value(object["spec"]["podCIDRs"].clone()).ok();
    pod_ranges(&node)
}

impl Allocated {
    fn count_node(&mut self, entry: &Arc<Entry>, step: i64) {
        for range in ranges_of(entry).into_iter().flat_map(Cidrs::iter) {
            self.count(range, step);
        }
    }

    /// Adds `range` if `step` is 1, and removes it if `step` is -1.
    fn count(&mut self, range: IpNet, step: i64) {
        let family = Family::of(range.addr());
        let start = (number(range.network()), step);
        let end = number(range.broadcast()).checked_add(1);
        for (address, step) in [start].into_iter().chain(end.map(|end| (end, -step))) {
            let sum = self.0.remove(&(family, address)).unwrap_or(0) + step;
            self.0
                .extend((sum != 0).then_some(((family, address), sum)));
        }
    }

    /// The first and the last address of each unallocated interval.
    fn gaps(&self, family: Family) -> Vec<(u128, u128)> {
        let mut gaps = Vec::new();
        // The number of allocated ranges that contain the address `from`.
        let mut covering = 0;
        let mut from = 0;
        for (&(_, address), step) in self.0.range((family, 0)..=(family, u128::MAX)) {
            if covering == 0 && address > from {
                gaps.push((from, address - 1));
            }
            covering += step;
            from = address;
        }
        gaps.extend((covering == 0).then_some((from, u128::MAX)));
        gaps
    }

    /// The subnets of `range` with this prefix length that overlap no node's pod CIDR, the lowest
    /// first.
    pub fn free(&self, range: IpNet, prefix_len: u8) -> impl Iterator<Item = IpNet> + use<> {
        let family = Family::of(range.addr());
        let host_bits = range.max_prefix_len().checked_sub(prefix_len);
        let size = host_bits.and_then(|bits| 1u128.checked_shl(bits.into()));
        self.gaps(family)
            .into_iter()
            .flat_map(move |(first, last)| {
                let first = first.max(number(range.network()));
                let last = last.min(number(range.broadcast()));
                let aligned = size.and_then(|size| first.checked_next_multiple_of(size));
                std::iter::successors(aligned, move |start| start.checked_add(size?))
                    .take_while(move |start| size.is_some_and(|size| start + (size - 1) <= last))
                    .filter_map(move |start| IpNet::new(family.address(start), prefix_len).ok())
            })
    }
}

impl View for Allocated {
    type Kind = Node;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.count_node(entry, 1);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.count_node(entry, -1);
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
                allocated.count(used.swap_remove(random.random_range(0..used.len())), -1);
            } else {
                let [third, fourth, length] =
                    [0..40, 0..255, 21..27].map(|of| random.random_range(of));
                let new: IpNet = format!("10.42.{third}.{fourth}/{length}").parse().unwrap();
                allocated.count(new.trunc(), 1);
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
            allocated.count(subnet, 1);
            assert!(allocated.0.len() <= 2);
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
