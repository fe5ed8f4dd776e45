//! Reduces a Service, EndpointSlice or Node to the fields that nodes read, before a server streams
//! the object to the nodes. The result is still valid JSON for the object's kind.
//!
//! A change to any other field is not sent. Nodes of earlier releases read the same stream, so
//! never remove a field from the lists below.

use std::collections::BTreeMap;

use caravel_net::node::EMBEDDED_REGISTRY;
use serde_json::value::RawValue;

use crate::kind::Kind;
use Shape::{All, Each, Fields, Keys, OfType};

/// Selects the parts of a JSON value to keep. For example, the shape `READY` below does this:
///
/// ```text
/// input    [{"type":"Ready","status":"True","reason":"x"},{"type":"DiskPressure"}]
/// output   [{"type":"Ready","status":"True"}]
/// ```
#[derive(Clone, Copy)]
enum Shape {
    /// The whole value.
    All,
    /// The listed members of an object, each reduced by its own shape.
    Fields(&'static [(&'static str, Shape)]),
    /// The entries of a map whose keys satisfy the predicate.
    Keys(fn(&str) -> bool),
    /// The items of a list, each reduced by this shape.
    Each(&'static Shape),
    /// An object, but only if its `type` field has this value.
    OfType(&'static str, &'static Shape),
}

#[rustfmt::skip] // a table
const SERVICE: Shape = Fields(&[
    ("metadata", Fields(&[
        ("namespace", All), ("name", All), ("uid", All), ("creationTimestamp", All),
        ("labels", Keys(is_service_label)), ("annotations", Keys(is_service_annotation)),
    ])),
    ("spec", All),
    ("status", Fields(&[("loadBalancer", All), ("conditions", Each(&OfType(caravel_net::balancer::CONDITION, &All)))])),
]);

#[rustfmt::skip] // a table
const ENDPOINT_SLICE: Shape = Fields(&[
    ("metadata", Fields(&[
        ("namespace", All), ("name", All),
        ("labels", Keys(is_slice_label)), ("annotations", Fields(&[(caravel_net::SCALE_TO_ZERO, All)])),
    ])),
    ("addressType", All),
    ("ports", All),
    ("endpoints", Each(&Fields(&[("addresses", All), ("hostname", All), ("nodeName", All), ("zone", All), ("conditions", All)]))),
]);

#[rustfmt::skip] // a table
const NODE_METADATA: Shape = Fields(&[
    ("name", All), ("creationTimestamp", All), ("labels", Keys(is_node_label)), ("annotations", Keys(is_node_annotation)),
]);
const NODE_SPEC: Shape = Fields(&[("podCIDR", All), ("podCIDRs", All)]);
const READY: Shape = Each(&OfType("Ready", &Fields(&[("type", All), ("status", All)])));

#[rustfmt::skip] // a table
const NODE: Shape = Fields(&[
    ("metadata", NODE_METADATA),
    ("spec", NODE_SPEC),
    ("status", Fields(&[("addresses", All), ("daemonEndpoints", All), ("conditions", READY)])),
]);

/// A Node that shares its images with peers. Image names are most of a Node's size, so they are
/// omitted for all other Nodes.
#[rustfmt::skip] // a table
const NODE_WITH_IMAGES: Shape = Fields(&[
    ("metadata", NODE_METADATA),
    ("spec", NODE_SPEC),
    ("status", Fields(&[("addresses", All), ("daemonEndpoints", All), ("conditions", READY), ("images", Each(&Fields(&[("names", All)])))])),
]);

fn prefix(key: &str) -> &str {
    key.split_once('/').map_or("", |(prefix, _)| prefix)
}

fn is_service_label(key: &str) -> bool {
    prefix(key) == "service.kubernetes.io" || key == "gateway.networking.k8s.io/gateway-name"
}

fn is_service_annotation(key: &str) -> bool {
    prefix(key) == "network.caravel.io"
        || key == "service.beta.kubernetes.io/load-balancer-source-ranges"
        // Load balancer implementations spell their annotation for requested IPs in different ways.
        || key
            .to_lowercase()
            .replace('-', "")
            .ends_with("/loadbalancerips")
}

fn is_slice_label(key: &str) -> bool {
    prefix(key) == "service.kubernetes.io" || key == caravel_net::SERVICE_NAME_LABEL
}

fn is_node_label(key: &str) -> bool {
    matches!(
        prefix(key),
        "node-restriction.kubernetes.io" | "node-role.kubernetes.io"
    ) || key == "node.kubernetes.io/exclude-from-external-load-balancers"
        || key == "topology.kubernetes.io/zone"
}

fn is_node_annotation(key: &str) -> bool {
    matches!(prefix(key), "network.caravel.io" | "projectcalico.org")
        || key == "flannel.alpha.coreos.com/backend-type"
        || key == EMBEDDED_REGISTRY
}

/// Returns the reduced JSON, or `None` if `json` is not an object.
pub fn project(kind: Kind, json: &[u8]) -> Option<String> {
    let json = str::from_utf8(json).ok()?;
    let shape = match kind {
        Kind::Service => SERVICE,
        Kind::EndpointSlice => ENDPOINT_SLICE,
        Kind::Node
            if text_at(json, &["metadata", "annotations", EMBEDDED_REGISTRY]) == Some("true") =>
        {
            NODE_WITH_IMAGES
        }
        Kind::Node => NODE,
    };
    let mut output = String::new();
    write(shape, json, &mut output)?;
    Some(output)
}

fn members(json: &str) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_str(json).ok()
}

/// Returns the string that is nested in `json` under the keys of `path`.
fn text_at<'a>(mut json: &'a str, path: &[&str]) -> Option<&'a str> {
    for name in path {
        json = members(json)?.remove(*name)?.get();
    }
    serde_json::from_str(json).ok()
}

/// Appends the parts of `json` that `shape` selects. Returns `None` if there are none, and the
/// caller then discards what was written.
///
/// For an object or a list, this function selects the children. `write_all` writes the punctuation
/// around them, and calls this function again for each child.
fn write(shape: Shape, json: &str, output: &mut String) -> Option<()> {
    match shape {
        All => {
            output.push_str(json);
            Some(())
        }
        OfType(wanted, shape) if text_at(json, &["type"]) == Some(wanted) => {
            write(*shape, json, output)
        }
        OfType(..) => None,
        Fields(fields) => {
            let members = members(json)?;
            let present = fields
                .iter()
                .filter_map(|(name, shape)| Some((Some(*name), *shape, *members.get(*name)?)));
            write_all(['{', '}'], present, output)
        }
        Keys(is_kept) => {
            let mut members = members(json)?;
            // Keys are written unescaped, so drop those that would need escaping. No valid label or
            // annotation key does.
            members.retain(|key, _| is_kept(key) && key.escape_default().eq(key.chars()));
            let kept = members
                .iter()
                .map(|(key, value)| (Some(key.as_str()), All, *value));
            write_all(['{', '}'], kept, output)
        }
        Each(shape) => {
            let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
            write_all(
                ['[', ']'],
                items.into_iter().map(|item| (None, *shape, item)),
                output,
            )
        }
    }
}

/// Writes an object or a list, unless it would be empty. Each part has a member's name (`None` for
/// a list item), the shape to reduce the part by, and the part's JSON.
fn write_all<'a>(
    [open, close]: [char; 2],
    parts: impl Iterator<Item = (Option<&'a str>, Shape, &'a RawValue)>,
    output: &mut String,
) -> Option<()> {
    let start = output.len();
    for (name, shape, value) in parts {
        let before = output.len();
        // The opening bracket is written with the first part, so an empty result leaves no text.
        output.push(if before == start { open } else { ',' });
        if let Some(name) = name {
            output.extend(["\"", name, "\":"]);
        }
        if write(shape, value.get(), output).is_none() {
            // Nothing of this part is kept, so take back its separator and name.
            output.truncate(before);
        }
    }
    if output.len() == start {
        return None;
    }
    output.push(close);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Removes the members and items whose value or `type` is `"drop"`, which marks what the
    /// projection must omit. Returns whether `value` itself is kept.
    fn remove_dropped(value: &mut Value) -> bool {
        let is_kept = *value != "drop" && value["type"] != "drop";
        match value {
            Value::Object(members) => members.retain(|_, member| remove_dropped(member)),
            Value::Array(items) => items.retain_mut(remove_dropped),
            _ => {}
        }
        is_kept
    }

    #[test]
    fn only_the_fields_that_nodes_read_remain() {
        #[rustfmt::skip]
        let cases = [
            (Kind::Service, json!({
                "kind": "drop",
                "metadata": {"namespace": "a", "name": "web", "uid": "u", "creationTimestamp": "t", "resourceVersion": "drop", "managedFields": "drop",
                    "labels": {"app": "drop", "service.kubernetes.io/service-proxy-name": "other", "service.kubernetes.io/\"": "drop"},
                    "annotations": {"note": "drop", "metallb.io/loadBalancerIPs": "\"", caravel_net::external::ANNOTATION: "1"}},
                "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
                "status": {"loadBalancer": {}, "conditions": [{"type": "drop"}, {"type": caravel_net::balancer::CONDITION, "reason": "r"}]},
            })),
            (Kind::EndpointSlice, json!({
                "metadata": {"namespace": "a", "name": "web-1", "uid": "drop", "annotations": {"type": "drop"},
                    "labels": {"app": "drop", "kubernetes.io/service-name": "web", "service.kubernetes.io/headless": ""}},
                "addressType": "IPv4", "ports": null,
                "endpoints": [{"addresses": ["10.42.0.2"], "conditions": {"ready": false}, "hostname": "h", "nodeName": "n", "zone": "z", "targetRef": "drop"}],
            })),
            (Kind::Node, json!({
                "metadata": {"name": "n", "labels": {"kubernetes.io/os": "drop", "topology.kubernetes.io/zone": "z"},
                    "annotations": {caravel_net::node::WIREGUARD_KEY: "k", EMBEDDED_REGISTRY: "false"}},
                "spec": {"podCIDRs": ["10.42.0.0/24"], "taints": "drop"},
                "status": {"addresses": [], "images": "drop", "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": "drop"}, {"type": "drop"}]},
            })),
            (Kind::Node, json!({
                "metadata": {"name": "n", "annotations": {EMBEDDED_REGISTRY: "true"}},
                "status": {"images": [{"names": ["nginx:1"], "sizeBytes": "drop"}]},
            })),
        ];
        for (kind, mut object) in cases {
            let projected = project(kind, object.to_string().as_bytes()).unwrap();
            remove_dropped(&mut object);
            assert_eq!(serde_json::from_str::<Value>(&projected).unwrap(), object);
        }
        let not_an_image_peer =
            br#"{"metadata":{"name":"n"},"status":{"images":[{"names":["nginx:1"]}]}}"#;
        assert_eq!(
            project(Kind::Node, not_an_image_peer).unwrap(),
            r#"{"metadata":{"name":"n"}}"#
        );
    }
}
