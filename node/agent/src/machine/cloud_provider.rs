//! Prepares the Node for a cloud controller manager, which then maintains the Node's addresses.
//! This module does no I/O.
//!
//! Upstream: `initialNode` in pkg/kubelet/kubelet_node_status.go, and `NodeAddress` in pkg/kubelet/nodestatus/setters.go.

use std::net::IpAddr;

use caravel_net::node::PROVIDED_NODE_IP;
use k8s_openapi::api::core::v1::{Node, Taint};
use serde_json::Value;

/// The cloud controller removes this taint once it has initialized the Node.
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";

/// Taints a new Node, and tells the cloud controller the node's own addresses.
pub(super) fn prepare(node: &mut Node, own: &[IpAddr]) {
    let annotations = node.metadata.annotations.get_or_insert_default();
    annotations.insert(PROVIDED_NODE_IP.to_owned(), annotation(own));
    let spec = node.spec.get_or_insert_default();
    let taints = spec.taints.get_or_insert_default();
    if !taints.iter().any(|taint| taint.key == UNINITIALIZED) {
        taints.push(Taint {
            key: UNINITIALIZED.to_owned(),
            value: Some("true".to_owned()),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        });
    }
}

/// Keeps a status patch for `node` from overwriting the addresses that the cloud controller has
/// set. `own` is the machine's own IP addresses, or `None` if it has no cloud provider.
///
/// If `own` has changed, the cloud controller's addresses are outdated. The patch then keeps its
/// `status.addresses`, and also updates the annotation `PROVIDED_NODE_IP`.
pub(super) fn adapt(patch: &mut Value, node: &Node, own: Option<&[IpAddr]>) {
    let wanted = own.map(annotation);
    let annotations = node.metadata.annotations.as_ref();
    let current = annotations.and_then(|all| all.get(PROVIDED_NODE_IP));
    if current != wanted.as_ref() {
        patch["metadata"]["annotations"][PROVIDED_NODE_IP] = wanted.into();
    } else if own.is_some()
        && let Some(status) = patch["status"].as_object_mut()
    {
        status.remove("addresses");
    }
}

fn annotation(own: &[IpAddr]) -> String {
    Vec::from_iter(own.iter().map(IpAddr::to_string)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn addresses_are_left_to_the_cloud_controller_unless_the_machine_has_new_ones() {
        let [old, new] = [1, 2].map(|host| [IpAddr::from([192, 0, 2, host])]);
        let mut prepared = Node::default();
        prepare(&mut prepared, &old);
        let plain = Node::default();
        let untouched = json!({"status": {"addresses": []}});
        let annotated = |value: Value| json!({"metadata": {"annotations": {PROVIDED_NODE_IP: value}}, "status": {"addresses": []}});
        for (node, own, expected) in [
            (&plain, None, untouched.clone()),
            // The machine has just got a cloud provider.
            (&plain, Some(old), annotated(json!("192.0.2.1"))),
            // The address is unchanged, and then changed.
            (&prepared, Some(old), json!({"status": {}})),
            (&prepared, Some(new), annotated(json!("192.0.2.2"))),
            // The machine no longer has a cloud provider.
            (&prepared, None, annotated(Value::Null)),
        ] {
            let mut patch = untouched.clone();
            adapt(&mut patch, node, own.as_ref().map(|own| &own[..]));
            assert_eq!(patch, expected, "{own:?}");
        }
    }
}
