//! Keeps a pod CIDR with the node that had it first (ADR 42).
//!
//! A node may not set its own `spec.podCIDR`. An administrator may set a CIDR that overlaps another
//! node's. The node that got its CIDR later then gets a higher *rank*, which is stored in an
//! annotation. The node with the lowest rank keeps the addresses.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, ObjectMetaExt};
use caravel_net::node::{POD_CIDR_RANK, pod_range_rank, pod_ranges};
use caravel_net::{Cidrs, Family, number};
use caravel_store::{Index, Snapshot};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use std::sync::Arc;

static BY_RANGE: Index<Node> = Index::new(|node| {
    pod_ranges(node)
        .into_iter()
        .flat_map(Cidrs::iter)
        .map(index_key)
        .collect()
});

/// The index key of a CIDR: its family and its prefix in binary, such as `IPv4-00001010` for
/// 10.0.0.0/8. If one CIDR contains another, the outer CIDR's key is a prefix of the inner CIDR's
/// key.
fn index_key(range: IpNet) -> String {
    let width = usize::from(range.max_prefix_len());
    let bits = format!("{:0width$b}", number(range.network()));
    format!(
        "{}-{}",
        Family::of(range.addr()),
        &bits[..usize::from(range.prefix_len())]
    )
}

/// The nodes that have a CIDR which is inside `range`, equals it, or contains it.
fn overlapping(snapshot: &Snapshot, range: IpNet) -> Vec<Arc<Node>> {
    // `2` sorts after both binary digits, so these bounds enclose the keys of all CIDRs in `range`.
    let (first, end) = (index_key(range), index_key(range) + "2");
    let mut found = Vec::from_iter(snapshot.lookup_range(&BY_RANGE, first.as_str()..end.as_str()));
    for outer in std::iter::successors(range.supernet(), IpNet::supernet) {
        found.extend(snapshot.lookup(&BY_RANGE, None, &index_key(outer)));
    }
    found
        .into_iter()
        .filter_map(|entry| entry.decode().ok())
        .collect()
}

/// Sets the node's rank. This plugin also runs for status writes, because a node could otherwise
/// use a status write to change the annotation.
pub(crate) fn record(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let object = object.as_deref_mut();
    let Some(node) = object.and_then(|object| object.typed_mut::<Node>()) else {
        return Ok(());
    };
    let old = old.and_then(|old| old.typed::<Node>());
    // The rank is taken from the stored Node, never from the request. It is computed only in the
    // write that first sets `podCIDR`, as one more than the highest rank of an overlapping node.
    let mut rank = old.map_or(0, pod_range_rank);
    let has_cidr = |node: &Node| {
        node.spec
            .as_ref()
            .is_some_and(|spec| spec.pod_cidr.is_some())
    };
    if has_cidr(node) && !old.is_some_and(has_cidr) {
        if let Some(name) = write.user.as_node() {
            return Err(
                write.forbidden(format!("node {name:?} is not allowed to set spec.podCIDR"))
            );
        }
        rank = 0;
        for range in pod_ranges(node).into_iter().flat_map(Cidrs::iter) {
            let mut others = overlapping(&write.snapshot, range);
            others.retain(|other| other.metadata.name != node.metadata.name);
            let Some(highest) = others.iter().max_by_key(|other| pod_range_rank(other)) else {
                continue;
            };
            rank = rank.max(pod_range_rank(highest).saturating_add(1));
            let owner = highest.metadata.name();
            let warning = format!(
                "spec.podCIDRs: {range} overlaps the range of node {owner}, which keeps its addresses"
            );
            if !write.warnings.contains(&warning) {
                write.warnings.push(warning);
            }
        }
    }
    if rank > 0 {
        let annotations = node.metadata.annotations.get_or_insert_default();
        annotations.insert(POD_CIDR_RANK.to_owned(), rank.to_string());
    } else if let Some(annotations) = &mut node.metadata.annotations {
        annotations.remove(POD_CIDR_RANK);
    }
    Ok(())
}
