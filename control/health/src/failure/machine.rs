//! Lists the machines for which the effects of a failure can be predicted: Nodes, and control-plane
//! servers that are not Nodes.

use crate::scan::Scan;
use caravel_api::ObjectMetaExt as _;
use k8s_openapi::api::core::v1::Node;
use std::sync::Arc;

/// A server that is a voting member of the Raft cluster.
pub struct Voter {
    pub name: String,
    /// Its IP address.
    pub address: String,
    pub is_reachable: bool,
}

pub(super) struct Machine {
    pub name: String,
    /// `None` for a server that is not a node, and for a deleted node that still has volumes.
    pub node: Option<Arc<Node>>,
    /// Its name, host names and IP addresses.
    pub addresses: Vec<String>,
    pub is_down: bool,
}

impl Machine {
    pub fn without_node(name: &str, is_down: bool) -> Self {
        Machine {
            name: name.to_owned(),
            node: None,
            addresses: vec![name.to_owned()],
            is_down,
        }
    }

    fn of(node: Arc<Node>) -> Self {
        let mut conditions = node
            .status
            .iter()
            .flat_map(|status| &status.conditions)
            .flatten();
        let is_down =
            conditions.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown");
        let mut machine = Self::without_node(node.metadata.name(), is_down);
        // External addresses do not identify a machine, because all machines behind one NAT router
        // have the same one.
        let addresses = node
            .status
            .iter()
            .flat_map(|status| &status.addresses)
            .flatten();
        let internal = addresses.filter(|address| !address.type_.starts_with("External"));
        machine
            .addresses
            .extend(internal.map(|address| address.address.clone()));
        let hostname = node
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get("kubernetes.io/hostname"));
        machine.addresses.extend(hostname.cloned());
        machine.node = Some(node);
        machine
    }

    /// Whether the server `voter` runs on this machine.
    pub fn runs(&self, voter: &Voter) -> bool {
        self.name == voter.name || self.addresses.contains(&voter.address)
    }
}

/// Returns all machines. `scan` reads the cluster's stored objects.
pub(super) fn all(scan: &Scan<'_>, voters: &[Voter]) -> Vec<Machine> {
    let nodes = scan.list("nodes").filter_map(|entry| scan.decode(entry));
    let mut machines = Vec::from_iter(nodes.map(Machine::of));
    for voter in voters {
        if !machines.iter().any(|machine| machine.runs(voter)) {
            let mut machine = Machine::without_node(&voter.name, !voter.is_reachable);
            machine.addresses.push(voter.address.clone());
            machines.push(machine);
        }
    }
    machines
}
