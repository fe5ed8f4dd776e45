//! Computes the Node's status: capacity, versions, addresses, images, conditions. It does no I/O.
//!
//! Reasons and messages follow pkg/kubelet/nodestatus/setters.go.

use std::collections::BTreeMap;

use caravel_api::{Quantity, time};
use caravel_images::Image;
use caravel_node_state::health::Health;
use caravel_node_state::machine::{Machine, huge_pages};
use caravel_tunnel::protocol::SETS_EXTERNAL_IP;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints,
    NodeFeatures, NodeStatus, NodeSwapStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;
use sha2::{Digest as _, Sha256};

use crate::config::NodeConfig;

const RUNTIME: &str = concat!("caravel://", env!("CARGO_PKG_VERSION"));
/// The status lists this many images, largest first, as upstream's does.
const MAX_IMAGES: usize = 50;

/// Labels that every node carries.
pub(crate) fn labels(config: &NodeConfig) -> BTreeMap<String, String> {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let hostname = hostname_label(&config.name);
    let own = [
        ("kubernetes.io/hostname", hostname.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", arch),
    ];
    own.into_iter()
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .chain(config.labels.clone())
        .collect()
}

/// A node's name may have 253 characters, but a label's value only 63. A long name is
/// truncated, and a hash is appended to keep it unique.
fn hostname_label(name: &str) -> String {
    if name.len() <= 63 {
        return name.to_owned();
    }
    format!("{name:.46}-{:.16}", hex::encode(Sha256::digest(name)))
}

/// The Node that the configuration and the machine describe, without any input from an API server.
pub(crate) fn configured_node(config: &NodeConfig, machine: &Machine) -> Node {
    let mut node = Node::default();
    node.metadata.name = Some(config.name.clone());
    node.metadata.labels = Some(labels(config));
    node.status = Some(initial(config, machine, &Health::starting()));
    node
}

/// The status of a Node that does not exist yet.
pub(crate) fn initial(config: &NodeConfig, machine: &Machine, health: &Health) -> NodeStatus {
    status(config, machine, &[], health, &Node::default(), time::now())
}

/// Computes the status. `known` is the current Node, from which the conditions' transition times are kept.
pub(crate) fn status(
    config: &NodeConfig,
    machine: &Machine,
    images: &[Image],
    health: &Health,
    known: &Node,
    now: Timestamp,
) -> NodeStatus {
    let kib = |bytes: i64| QuantityText(format!("{}Ki", bytes.max(0) / 1024));
    let amounts = |cpu: i64, memory: i64, storage: i64| -> BTreeMap<String, QuantityText> {
        [
            ("cpu", QuantityText(Quantity::from_milli(cpu).canonical())),
            ("memory", kib(memory)),
            ("ephemeral-storage", kib(storage)),
            ("pods", QuantityText(config.max_pods.to_string())),
        ]
        .into_iter()
        .map(|(name, amount)| (name.to_owned(), amount))
        .collect()
    };
    let address = |kind: &str, address: String| NodeAddress {
        type_: kind.into(),
        address,
    };
    let mut shown: Vec<&Image> = images.iter().collect();
    shown.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    let features = caravel_pod::resize::NODE_FEATURES
        .into_iter()
        .chain([caravel_pod::restart::NODE_FEATURE])
        .chain([caravel_ingress_rules::shared_ports::NODE_FEATURE]);
    let allocatable = config.reserved.allocatable(machine, &config.eviction);
    let mut status = NodeStatus {
        capacity: Some(amounts(machine.cpu_milli, machine.memory, machine.storage)),
        allocatable: Some(amounts(
            allocatable.cpu_milli,
            allocatable.memory,
            allocatable.storage,
        )),
        addresses: Some(
            (config
                .node_ips()
                .map(|ip| address("InternalIP", ip.to_string())))
            .chain((config.external_ips.iter()).map(|ip| address("ExternalIP", ip.to_string())))
            .chain([address("Hostname", config.name.clone())])
            .collect(),
        ),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint {
                port: i32::from(config.listen.port()),
            }),
        }),
        node_info: Some(NodeSystemInfo {
            machine_id: machine.machine_id.clone(),
            system_uuid: machine.system_uuid.clone(),
            boot_id: machine.boot_id.clone(),
            kernel_version: machine.kernel.clone(),
            os_image: machine.os_image.clone(),
            container_runtime_version: RUNTIME.into(),
            kubelet_version: caravel_api::release::GIT_VERSION.into(),
            operating_system: "linux".into(),
            architecture: labels(config)
                .remove("kubernetes.io/arch")
                .unwrap_or_default(),
            swap: (machine.swap > 0).then_some(NodeSwapStatus {
                capacity: Some(machine.swap),
            }),
            running_in_user_namespace: Some(machine.in_user_namespace),
            ..NodeSystemInfo::default()
        }),
        images: Some(
            shown
                .into_iter()
                .take(MAX_IMAGES)
                .map(|image| ContainerImage {
                    names: Some(image.references.clone()),
                    size_bytes: i64::try_from(image.size).ok(),
                })
                .collect(),
        ),
        conditions: Some(conditions(health, known, now)),
        features: Some(NodeFeatures {
            supplemental_groups_policy: Some(true),
        }),
        declared_features: Some(features.map(String::from).collect()),
        ..NodeStatus::default()
    };
    huge_pages::advertise(&machine.huge_pages, &mut status);
    status
}

/// Makes a status patch replace the address list, keeping the addresses that other clients have
/// added. A strategic merge would not work, because it merges addresses by their type, and both
/// addresses of a dual-stack node have the same type.
///
/// `sets_external` is whether this node is configured with external IPs. The annotation
/// `SETS_EXTERNAL_IP` records this on the Node, and so tells who added the Node's `ExternalIP`
/// addresses:
///
/// ```text
/// configured   annotated   the Node's ExternalIP addresses
/// yes          either      are replaced by the configured ones
/// no           yes         are left from an earlier configuration, and are removed
/// no           no          come from another client, such as a cloud controller, and are kept
/// ```
pub(crate) fn replace_addresses(patch: &mut serde_json::Value, known: &Node, sets_external: bool) {
    let annotations = known.metadata.annotations.as_ref();
    let has_set_external = annotations.is_some_and(|all| all.contains_key(SETS_EXTERNAL_IP));
    if sets_external != has_set_external {
        patch["metadata"]["annotations"][SETS_EXTERNAL_IP] = sets_external.then_some("true").into();
    }
    let current = known
        .status
        .iter()
        .flat_map(|status| &status.addresses)
        .flatten();
    let foreign = current.filter(|address| match address.type_.as_str() {
        "InternalIP" | "Hostname" => false,
        "ExternalIP" => !sets_external && !has_set_external,
        _ => true,
    });
    if let Some(addresses) = patch["status"]["addresses"].as_array_mut() {
        addresses.extend(
            foreign.map(
                |address| serde_json::json!({"type": address.type_, "address": address.address}),
            ),
        );
        addresses.push(serde_json::json!({"$patch": "replace"}));
    }
}

/// Whether `node` has the conditions that follow from `health`. Another client may have changed or removed them.
pub(crate) fn has_conditions_of(node: &Node, health: &Health) -> bool {
    let current = node
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_ref());
    conditions(health, node, Timestamp::UNIX_EPOCH)
        .iter()
        .all(|ours| {
            current.into_iter().flatten().any(|theirs| {
                (&theirs.type_, &theirs.status, &theirs.reason)
                    == (&ours.type_, &ours.status, &ours.reason)
            })
        })
}

pub(crate) fn equal_except_conditions_and_volumes(
    a: Option<&NodeStatus>,
    b: Option<&NodeStatus>,
) -> bool {
    let facts = |status: &NodeStatus| NodeStatus {
        conditions: None,
        volumes_attached: None,
        volumes_in_use: None,
        ..status.clone()
    };
    a.map(facts) == b.map(facts)
}

fn conditions(health: &Health, known: &Node, now: Timestamp) -> Vec<NodeCondition> {
    // `healthy` and `unhealthy` are each a reason and a message.
    let pressure = |kind: &'static str,
                    is_under_pressure: bool,
                    healthy: [&'static str; 2],
                    unhealthy: [&'static str; 2]| {
        (
            kind,
            is_under_pressure,
            if is_under_pressure {
                unhealthy
            } else {
                healthy
            },
        )
    };
    let problems = health.message();
    // Each entry has a condition's type, whether the condition is true, and its reason and message.
    let verdicts = [
        pressure(
            "MemoryPressure",
            health.pressures.memory,
            [
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
            ],
            [
                "KubeletHasInsufficientMemory",
                "kubelet has insufficient memory available",
            ],
        ),
        pressure(
            "DiskPressure",
            health.pressures.disk,
            ["KubeletHasNoDiskPressure", "kubelet has no disk pressure"],
            ["KubeletHasDiskPressure", "kubelet has disk pressure"],
        ),
        pressure(
            "PIDPressure",
            health.pressures.pids,
            [
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available",
            ],
            [
                "KubeletHasInsufficientPID",
                "kubelet has insufficient PID available",
            ],
        ),
        if health.is_ready() {
            (
                "Ready",
                true,
                ["KubeletReady", "kubelet is posting ready status"],
            )
        } else {
            ("Ready", false, ["KubeletNotReady", &problems])
        },
    ];
    let before = known
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_ref());
    let condition = |(kind, is_true, [reason, message]): (&str, bool, [&str; 2])| {
        let status = if is_true { "True" } else { "False" };
        // A condition whose status has not changed keeps its transition time.
        let unchanged = before.and_then(|all| {
            all.iter()
                .find(|old| old.type_ == kind && old.status == status)
        });
        NodeCondition {
            type_: kind.into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            last_heartbeat_time: Some(time::time(now)),
            last_transition_time: Some(
                unchanged
                    .and_then(|old| old.last_transition_time.clone())
                    .unwrap_or_else(|| time::time(now)),
            ),
        }
    };
    verdicts.into_iter().map(condition).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hostname_label_is_valid_for_any_name() {
        assert_eq!(hostname_label(&"a".repeat(63)), "a".repeat(63));
        let [one, other] = [64, 253].map(|length| hostname_label(&"a".repeat(length)));
        assert!(one != other && caravel_api::names::label_value(&one).is_empty());
    }

    #[test]
    fn conditions_that_another_client_changed_are_noticed() {
        let health = &Health::default();
        type Change = fn(&mut Vec<NodeCondition>);
        // Each case has a label, a change to the conditions, and whether the Node still matches.
        // The conditions are MemoryPressure, DiskPressure, PIDPressure and Ready, in this order.
        let cases: [(&str, Change, bool); 5] = [
            ("unchanged", |_| {}, true),
            (
                "Ready was set to Unknown",
                |c| c[3].status = "Unknown".into(),
                false,
            ),
            ("a reason was removed", |c| c[0].reason = None, false),
            ("a condition was removed", |c| drop(c.remove(1)), false),
            (
                "another client added its own condition",
                |c| {
                    c.push(NodeCondition {
                        type_: "NetworkUnavailable".into(),
                        ..NodeCondition::default()
                    });
                },
                true,
            ),
        ];
        for (case, change, expected) in cases {
            let mut current = conditions(health, &Node::default(), Timestamp::UNIX_EPOCH);
            change(&mut current);
            let node = Node {
                status: Some(NodeStatus {
                    conditions: Some(current),
                    ..NodeStatus::default()
                }),
                ..Node::default()
            };
            assert_eq!(has_conditions_of(&node, health), expected, "{case}");
        }
    }
}
