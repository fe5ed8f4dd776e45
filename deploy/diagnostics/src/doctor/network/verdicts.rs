//! Turns the results of `caravel doctor --network` into findings, which name the cause, such as a
//! blocked port or the MTU. Does no I/O.
//!
//! A client pod on each node reports each failure as a line `KIND NODE DETAIL`, where NODE is the
//! target's node, or `-`:
//!
//! ```text
//! pod b 10.42.1.2             the pod on node b does not respond, but node b does
//! node b 10.42.1.2            neither the pod nor node b responds
//! mtu b 1350/1450             the pods' MTU is 1450, but packets over 1350 bytes are lost
//! nodeport b 10.0.0.2:30001   the node port on node b does not respond
//! service - 10.43.0.9:80      the Service's cluster IP does not respond
//! dns - probe                 the name `probe` cannot be resolved
//! ```

use crate::doctor::findings::{Finding, Severity};
use caravel_net::Family;
use caravel_net::node::{Path, Site, WIREGUARD_KEY, is_caravel};
use k8s_openapi::api::core::v1::Node;
use std::collections::BTreeMap;

/// The most nodes or node pairs that one finding lists.
const MAX_LISTED: usize = 6;
const DEFAULT_KUBELET_PORT: i32 = 10250;

/// The results of the network test. The maps are keyed by node name.
#[derive(Default)]
pub(super) struct Observed {
    pub nodes: BTreeMap<String, Node>,
    /// The output of `probe.ash` in each node's client pod.
    pub reports: BTreeMap<String, String>,
    /// Why a node's test pod did not run.
    pub stuck: BTreeMap<String, String>,
    /// The nodes whose kubelet port the API server cannot reach.
    pub unreachable: Vec<String>,
    /// The nodes that the API server reaches only over a connection that the node has opened, as
    /// from behind NAT. This has nothing to do with the VXLAN tunnel for pod traffic.
    pub tunnelled: Vec<String>,
    /// The WireGuard status of each node that uses it.
    pub wireguard: BTreeMap<String, caravel_wireguard::Status>,
}

pub(super) fn finding(
    severity: Severity,
    code: &'static str,
    subject: &str,
    message: String,
    remedy: String,
) -> Finding {
    let subject = subject.to_owned();
    Finding {
        severity,
        code,
        subject,
        message,
        remedy,
    }
}

/// A finding's code, a description of the failure, and a remedy.
type Verdict = (&'static str, String, String);

pub(super) fn findings(observed: &Observed) -> Vec<Finding> {
    let failures = failures_by_verdict(observed).into_iter();
    let mut found: Vec<Finding> = failures
        .map(|(verdict, locations)| problem(verdict, locations))
        .collect();
    if found.is_empty() {
        let message = format!(
            "pods on {} node(s) reach each other, DNS, a Service and its node port",
            observed.reports.len()
        );
        found.push(finding(
            Severity::Notice,
            "network",
            "network",
            message,
            "nothing to do".into(),
        ));
    }
    found
}

/// Collects the locations of all failures, such as `on a` or `from a to b`, by their verdict.
fn failures_by_verdict(observed: &Observed) -> BTreeMap<Verdict, Vec<String>> {
    let mut failures = BTreeMap::<Verdict, Vec<String>>::new();
    let mut add = |verdict: Verdict, location: String| {
        failures.entry(verdict).or_default().push(location);
    };
    for (name, why) in &observed.stuck {
        let description = format!("the test pod did not run ({why})");
        let remedy = "see `kubectl describe node`; without a registry, name an imported busybox image with --image";
        add(
            ("network-untested", description, remedy.into()),
            format!("on {name}"),
        );
    }
    for (name, node) in &observed.nodes {
        if observed.unreachable.contains(name) {
            let port = kubelet_port(node).unwrap_or(DEFAULT_KUBELET_PORT);
            let description = format!("TCP port {port} is blocked");
            let remedy = "allow it from the servers: logs, exec, metrics and webhooks need it";
            add(
                ("network-port", description, remedy.into()),
                format!("on {name}"),
            );
        }
    }
    for (from, report) in &observed.reports {
        for line in report.lines() {
            // Other lines, such as the final `done`, report no failure.
            let [kind, to, detail] = Vec::from_iter(line.split(' '))[..] else {
                continue;
            };
            let Some(verdict) = diagnose(observed, kind, (from, to), detail) else {
                continue;
            };
            let location = if to == "-" {
                format!("on {from}")
            } else {
                format!("from {from} to {to}")
            };
            add(verdict, location);
        }
    }
    failures
}

fn kubelet_port(node: &Node) -> Option<i32> {
    let endpoints = node.status.as_ref()?.daemon_endpoints.as_ref()?;
    Some(endpoints.kubelet_endpoint.as_ref()?.port)
}

/// Builds the one finding for all failures that have this verdict.
fn problem((code, description, remedy): Verdict, mut locations: Vec<String>) -> Finding {
    locations.sort();
    locations.dedup();
    if locations.len() > MAX_LISTED {
        let more = locations.len() - MAX_LISTED;
        locations.truncate(MAX_LISTED);
        locations.push(format!("and {more} more"));
    }
    let message = format!("{description} {}", locations.join(", "));
    finding(Severity::Problem, code, "network", message, remedy)
}

/// Finds the cause of one failure that node `from` has reported. Returns `None` if the failure is
/// expected, or of an unknown kind. The first arm that matches wins, so the special setups come
/// before the plain built-in network.
fn diagnose(
    observed: &Observed,
    kind: &str,
    (from, to): (&str, &str),
    detail: &str,
) -> Option<Verdict> {
    let site = |name| observed.nodes.get(name).map(Site::of).unwrap_or_default();
    // Whether unencrypted pod traffic between the nodes is routed directly, or sent by VXLAN. It is
    // known only if `detail` is a pod's IP. `site` has a node's addresses and subnets.
    let plain_path =
        (detail.parse().ok()).and_then(|ip| site(from).path_to(&site(to), Family::of(ip)));
    // The WireGuard status that `from` reports for its peer `to`.
    let peer = observed.peer(from, to);
    let has_wireguard_key = |name: &str| {
        let node = observed.nodes.get(name);
        let annotations = node.and_then(|node| node.metadata.annotations.as_ref());
        annotations.is_some_and(|annotations| annotations.contains_key(WIREGUARD_KEY))
    };
    let both_have_keys = has_wireguard_key(from) && has_wireguard_key(to);
    let is_encrypted = observed.is_encrypted() && from != to;
    let is_across_nat =
        from != to && (observed.tunnelled.iter()).any(|node| node == from || node == to);
    // A *stock* node runs the upstream kubelet instead of Caravel.
    let is_stock = |name: &str| {
        observed
            .nodes
            .get(name)
            .is_some_and(|node| !is_caravel(node))
    };
    let (code, description, remedy) = match (kind, plain_path) {
        // Other software provides the network: that of a stock node, or a CNI plugin.
        ("pod" | "mtu", _) if is_stock(from) || is_stock(to) => ("network-pods", "packets of a stock kubelet's pods are lost".into(), "run one CNI plugin on all nodes, without pod-encryption; see its logs, its MTU, and the ports that it needs between the nodes".into()),
        ("dns" | "service", _) if is_stock(from) => ("network-service", "Services or cluster DNS do not respond on a stock kubelet".into(), "run kube-proxy there, and check that kube-dns has endpoints (docs/operate/stock-kubelet.md)".into()),
        ("pod" | "mtu", _) if observed.has_plugin(from, to) => ("network-pods", "the CNI plugin's network loses packets between pods".into(), "see the plugin's logs, its MTU, and the ports that it needs between the nodes".into()),
        // Only WireGuard carries pod traffic through NAT.
        ("pod" | "node" | "nodeport", _) if is_across_nat && !is_encrypted => ("network-nat", "a node is behind NAT or a firewall, and pod traffic is lost".into(), "set `pod-encryption: wireguard` on the servers, and open their UDP port 51820".into()),
        // `verified` has the peer's published addresses at which it has answered WireGuard. If
        // there are none, the peer is behind NAT, and its node port is not expected to be
        // reachable.
        ("nodeport", _) if peer.is_some_and(|peer| peer.verified.is_empty()) => return None,
        // WireGuard needs a key on both nodes, then a path between them, and then forwarding.
        ("pod" | "node", _) if is_encrypted && !both_have_keys => ("network-encryption", "one of the nodes has no WireGuard key, and nothing is sent in clear text".into(), "upgrade that node, or see its log".into()),
        ("pod" | "node", _) if is_encrypted && peer.is_none_or(|peer| peer.path.is_none()) => ("network-port", "WireGuard has no path".into(), "open UDP port 51820, or that of --wireguard-port, on one of the two nodes or on a third that both reach; if that node is behind NAT, set its node-external-ip".into()),
        ("pod" | "node", _) if is_encrypted => ("network-pods", "WireGuard has a path, but packets with pod IPs are dropped".into(), "allow forwarding of the cluster CIDR in the machines' firewalls".into()),
        // Unencrypted pod traffic stays on one node, or is routed, or is sent by VXLAN.
        ("pod" | "node", _) if from == to => ("network-pods", "pods of one node do not reach each other".into(), "allow forwarding on the pods' bridge in the machine's firewall".into()),
        ("node", _) => ("network-nodes", "neither the node nor its pods respond".into(), "check the routes and firewalls between these machines, and their --node-ip".into()),
        ("pod", Some(Path::Tunnel(_))) => ("network-port", "UDP port 8472 (VXLAN) is blocked".into(), "allow it between the nodes in both directions, or the port of --vxlan-port if you set one".into()),
        ("pod", _) => ("network-pods", "packets with pod IPs are dropped".into(), "allow forwarding of the cluster CIDR in the machines' firewalls; if the network checks source addresses, set `overlay: always` on the nodes".into()),
        ("mtu", _) => match detail.split_once('/')? {
            // A large download failed, but pings did not show which packet size still fits.
            ("", mtu) => ("network-mtu", format!("packets of the pods' MTU {mtu} are lost"), "set a lower `mtu` on all nodes".into()),
            (fits, mtu) => ("network-mtu", format!("pods have the MTU {mtu}, but only {fits} bytes get through"), format!("set `mtu: {fits}` on all nodes, or raise the MTU of the links between them")),
        },
        ("dns", _) => ("network-dns", "cluster DNS (port 53) does not respond".into(), "allow UDP and TCP port 53 from the pods' range to the cluster DNS address in the machine's firewall, and see the node's log".into()),
        ("service", _) => ("network-service", "a Service's cluster IP does not respond".into(), "see `nft list table ip caravel` and the node's log; with `disable-kube-proxy`, check your kube-proxy or CNI plugin instead".into()),
        ("nodeport", _) => ("network-port", format!("the node port TCP {} is blocked", detail.rsplit(':').next()?), "allow the range of --service-node-port-range to the nodes; with `disable-kube-proxy`, check your kube-proxy or CNI plugin first".into()),
        _ => return None,
    };
    Some((code, description, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reported_cause_depends_on_the_path_between_the_nodes() {
        let node = |(name, segment): (&str, u8)| {
            let node = serde_json::json!({"metadata": {"annotations": {caravel_net::node::SEGMENTS: format!("10.0.{segment}.0/24")}},
                "status": {"addresses": [{"type": "InternalIP", "address": format!("10.0.{segment}.1")}]}});
            (name.to_owned(), serde_json::from_value(node).unwrap())
        };
        // Node `a` reports. `b` is on the same subnet, so traffic to it is routed directly. `c` is
        // on another subnet, so traffic to it uses VXLAN. `d` is behind NAT.
        for (report, expected) in [
            ("done", "pods on 1 node(s) reach each other"),
            (
                "pod c 10.42.2.2\ndone",
                "UDP port 8472 (VXLAN) is blocked from a to c",
            ),
            (
                "pod b 10.42.1.2\ndone",
                "packets with pod IPs are dropped from a to b",
            ),
            (
                "node b 10.42.1.2\nnode c 10.42.2.2\ndone",
                "neither the node nor its pods respond from a to b, from a to c",
            ),
            (
                "mtu c 1350/1450\ndone",
                "pods have the MTU 1450, but only 1350 bytes get through from a to c",
            ),
            (
                "nodeport b [fd00::1]:30001\ndone",
                "the node port TCP 30001 is blocked from a to b",
            ),
            (
                "pod d 10.42.3.2\nnodeport d 10.0.2.1:30001\ndone",
                "a node is behind NAT or a firewall, and pod traffic is lost from a to d",
            ),
            (
                "dns - probe\ndone",
                "cluster DNS (port 53) does not respond on a",
            ),
        ] {
            let observed = Observed {
                nodes: [("a", 0), ("b", 0), ("c", 1), ("d", 2)].map(node).into(),
                tunnelled: vec!["d".into()],
                reports: [("a".to_owned(), report.to_owned())].into(),
                ..Observed::default()
            };
            let found = findings(&observed);
            assert!(
                found.len() == 1 && found[0].message.starts_with(expected),
                "{found:?}"
            );
        }
    }
}
