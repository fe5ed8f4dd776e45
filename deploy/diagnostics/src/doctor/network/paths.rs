//! Reports how pod traffic travels between each pair of nodes: routed, by VXLAN, by WireGuard or by
//! a CNI plugin. Does no I/O.
//!
//! `Observed` holds the results of the network test, by node name. A `Site` has a node's addresses
//! and local subnets, which decide between routing and VXLAN.

use super::verdicts::{Observed, finding};
use crate::doctor::findings::{Finding, Severity};
use caravel_net::Family;
use caravel_net::node::{self, POD_NETWORK, Site};
use caravel_wireguard::{Implementation, Path, PeerStatus};
use std::collections::BTreeMap;

/// The most node pairs that one finding lists.
const MAX_LISTED: usize = 200;

impl Observed {
    pub(super) fn is_encrypted(&self) -> bool {
        !self.wireguard.is_empty()
    }

    /// Returns the WireGuard status that node `from` reports for its peer `to`.
    pub(super) fn peer(&self, from: &str, to: &str) -> Option<&PeerStatus> {
        let peers = &self.wireguard.get(from)?.peers;
        let position = peers.binary_search_by_key(&to, |peer| &peer.name).ok()?;
        peers.get(position)
    }

    /// Whether either node uses a CNI plugin for its pod network.
    pub(super) fn has_plugin(&self, from: &str, to: &str) -> bool {
        let mode = |name| {
            self.nodes
                .get(name)?
                .metadata
                .annotations
                .as_ref()?
                .get(POD_NETWORK)
        };
        [from, to]
            .into_iter()
            .filter_map(mode)
            .any(|mode| mode == "cni")
    }

    /// Describes how pod traffic travels between two nodes.
    fn path(&self, from: &str, to: &str) -> String {
        if self.has_plugin(from, to) {
            return "by the CNI plugin".to_owned();
        }
        if self.is_encrypted() {
            // Either node's status will do.
            let peer = self.peer(from, to).or(self.peer(to, from));
            return match peer.and_then(|peer| peer.path.as_ref()) {
                Some(Path::Direct(_)) => "WireGuard, direct".to_owned(),
                Some(Path::Relayed(relay)) => format!("WireGuard, relayed by {relay}"),
                _ => "no path".to_owned(),
            };
        }
        let site = |name| self.nodes.get(name).map(Site::of).unwrap_or_default();
        // Use the first IP family in which `to` has an address and a path exists.
        let mut paths = Family::BOTH
            .into_iter()
            .filter(|family| family.find(site(to).addresses).is_some())
            .filter_map(|family| site(from).path_to(&site(to), family));
        match paths.next() {
            Some(node::Path::Direct(_)) => "routed, not encrypted",
            Some(node::Path::Tunnel(_)) => "VXLAN, not encrypted",
            None => "no path",
        }
        .to_owned()
    }
}

pub(super) fn findings(observed: &Observed) -> Vec<Finding> {
    // For each description of a path: the number of node pairs that use it, and up to `MAX_LISTED`
    // of their names.
    let mut groups = BTreeMap::<String, (usize, Vec<String>)>::new();
    // `label` is a closure, so that the names of unlisted pairs are never formatted.
    let mut add = |path: String, label: &dyn Fn() -> String| {
        let (count, labels) = groups.entry(path).or_default();
        *count += 1;
        labels.extend((*count <= MAX_LISTED).then(label));
    };
    let names = Vec::from_iter(observed.nodes.keys());
    // Visit each pair of nodes once.
    for (position, from) in names.iter().enumerate() {
        for to in &names[position + 1..] {
            add(observed.path(from, to), &|| format!("{from} <-> {to}"));
        }
    }
    for (name, status) in &observed.wireguard {
        if status.implementation == Implementation::UserSpace {
            add(
                "WireGuard in user space, since the kernel has none".to_owned(),
                &|| name.clone(),
            );
        }
    }
    let notice = |(path, (count, mut labels)): (String, (usize, Vec<String>))| {
        labels.extend((count > MAX_LISTED).then(|| format!("and {} more", count - MAX_LISTED)));
        let message = format!("{path}: {}", labels.join(", "));
        finding(
            Severity::Notice,
            "network-path",
            "network",
            message,
            String::new(),
        )
    };
    groups.into_iter().map(notice).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_is_determined_for_the_ip_family_that_the_nodes_have() {
        // Columns: the local network segment that both nodes report, their addresses, and the
        // expected path.
        for (segment, addresses, expected) in [
            ("192.0.2.0/24", ["192.0.2.1", "192.0.2.2"], "routed"),
            ("192.0.2.0/25", ["192.0.2.1", "192.0.2.200"], "VXLAN"),
            ("fd00::/64", ["fd00::1", "fd00::2"], "routed"),
            ("fd00::/64", ["fd00::1", "fd01::2"], "VXLAN"),
        ] {
            let mut observed = Observed::default();
            for address in addresses {
                let node = serde_json::json!({
                    "metadata": {"annotations": {node::SEGMENTS: segment}},
                    "status": {"addresses": [{"type": "InternalIP", "address": address}]}
                });
                let node = serde_json::from_value(node).unwrap();
                observed.nodes.insert(address.to_owned(), node);
            }
            let path = observed.path(addresses[0], addresses[1]);
            assert_eq!(path, format!("{expected}, not encrypted"), "{addresses:?}");
        }
    }
}
