//! Finds the objects that work now, and that release 0.7.0 would stop. Each blocks the upgrade, and
//! its message ends with the command that repairs it on the running cluster.

mod full_nodes;
mod ingresses;
mod monitors;
mod nfs_locks;
mod policies;
mod stock_kubelets;

use super::discovery::{Pages, Served, text};
use super::objects::subject_of;
use super::report::{Report, Severity};
use full_nodes::FullNodes;
use ingresses::IngressBlockers;
use monitors::Monitors;
use nfs_locks::NfsLocks;
use serde_json::Value;
use stock_kubelets::StockKubelets;

const GATEWAY_API: &str = "gateway.networking.k8s.io";
const MONITORING: &str = "monitoring.coreos.com";
const NETWORKING: &str = "networking.k8s.io";

/// The group, the resource and the kind of the objects that the rules read. The order matters:
/// Events, Nodes and NetworkPolicies come before pods, and autoscalers before monitors.
const RESOURCES: &[(&str, &str, &str)] = &[
    (NETWORKING, "servicecidrs", "ServiceCIDR"),
    (NETWORKING, "networkpolicies", "NetworkPolicy"),
    (NETWORKING, "ingressclasses", "IngressClass"),
    (NETWORKING, "ingresses", "Ingress"),
    ("", "events", "Event"),
    ("", "namespaces", "Namespace"),
    ("", "nodes", "Node"),
    ("", "pods", "Pod"),
    ("", "services", "Service"),
    ("apps", "deployments", "Deployment"),
    ("apps", "statefulsets", "StatefulSet"),
    (
        "autoscaling",
        "horizontalpodautoscalers",
        "HorizontalPodAutoscaler",
    ),
    (MONITORING, "servicemonitors", "ServiceMonitor"),
    (MONITORING, "podmonitors", "PodMonitor"),
    (GATEWAY_API, "httproutes", "HTTPRoute"),
    (GATEWAY_API, "grpcroutes", "GRPCRoute"),
    (GATEWAY_API, "tlsroutes", "TLSRoute"),
    (GATEWAY_API, "tcproutes", "TCPRoute"),
];

#[derive(Default)]
struct Blockers {
    /// Whether the cluster leaves NetworkPolicies to a CNI plugin.
    ignores_policies: bool,
    full_nodes: FullNodes,
    ingresses: IngressBlockers,
    monitors: Monitors,
    nfs_locks: NfsLocks,
    stock_kubelets: StockKubelets,
}

pub async fn check(
    client: &kube::Client,
    served: &Served,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut blockers = Blockers::default();
    for (group, plural, kind) in RESOURCES {
        let Some(api_version) = served.api_version(group, plural) else {
            continue;
        };
        let mut pages = Pages::at(api_version, plural);
        while let Some(page) = pages.next(client).await? {
            for mut object in page {
                // The items of a list may lack their kind.
                object["kind"] = (*kind).into();
                blockers.add(&object);
            }
        }
    }
    for (subject, message) in blockers.into_messages() {
        report.add(Severity::Blocker, "would-stop", subject, message);
    }
    Ok(())
}

impl Blockers {
    fn add(&mut self, object: &Value) {
        let kind = text(object, "/kind");
        if kind == "ServiceCIDR" && text(object, "/metadata/name") == "kubernetes" {
            let settings = object["metadata"]["annotations"][caravel_rpc::NODE_NETWORK].as_str();
            let mut settings = settings.unwrap_or_default().split(' ');
            self.ignores_policies = settings.any(|entry| entry == "disable-network-policy=true");
        }
        if kind == "NetworkPolicy" && self.ignores_policies {
            return;
        }
        let subject = subject_of(kind, object);
        self.ingresses.add(&subject, object);
        self.full_nodes.add(object);
        self.monitors.add(&subject, object);
        self.nfs_locks.add(&subject, object);
        self.stock_kubelets.add(&subject, object);
    }

    /// Returns the subject and the message of each blocker.
    fn into_messages(self) -> Vec<(String, String)> {
        let mut all = self.ingresses.blockers();
        all.extend(self.full_nodes.blockers());
        all.extend(self.monitors.blockers);
        all.extend(self.nfs_locks.blockers);
        all.extend(self.stock_kubelets.blockers);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(name: &str, node: &str, phase: &str) -> Value {
        json!({"kind": "Pod", "status": {"phase": phase}, "spec": {"nodeName": node},
            "metadata": {"namespace": "n", "name": name, "uid": name, "labels": {"app": name}}})
    }

    fn subjects(objects: &[Value]) -> Vec<String> {
        let mut blockers = Blockers::default();
        objects.iter().for_each(|object| blockers.add(object));
        let messages = blockers.into_messages().into_iter();
        messages.map(|(subject, _)| subject).collect()
    }

    #[test]
    fn a_running_pod_whose_nfs_volume_lacks_locks_blocks() {
        let event = |pod: &str, lacks: &str| {
            json!({"kind": "Event", "reason": "VolumeGuaranteeMissing", "involvedObject": {"uid": pod},
                "message": format!("Volume \"data\" is mounted without {lacks}")})
        };
        let locks = "the server's file locks, so pods may not see each other's locks";
        let objects = [
            event("db", locks),
            event("done", locks),
            event("deleted", locks),
            event("web", "noexec"),
            pod("db", "a", "Running"),
            pod("done", "a", "Succeeded"),
            pod("web", "a", "Running"),
        ];
        assert_eq!(subjects(&objects), ["Pod n/db"]);
    }

    #[test]
    fn a_pod_on_a_stock_kubelet_blocks_if_caravel_should_enforce_its_policy() {
        let node = |name: &str, version: &str| json!({"kind": "Node", "metadata": {"name": name}, "status": {"nodeInfo": {"kubeletVersion": version}}});
        for (setting, node_name, name, count) in [
            ("", "stock", "db", 1),
            ("", "stock", "web", 0),
            ("", "own", "db", 0),
            ("disable-network-policy=true", "stock", "db", 0),
        ] {
            let objects = [
                json!({"kind": "ServiceCIDR", "metadata": {"name": "kubernetes", "annotations": {caravel_rpc::NODE_NETWORK: setting}}}),
                json!({"kind": "NetworkPolicy", "metadata": {"namespace": "n", "name": "p"}, "spec": {"podSelector": {"matchLabels": {"app": "db"}}}}),
                node("stock", "v1.34.3"),
                node("own", "v1.37.0+caravel-0.6.0"),
                pod(name, node_name, "Running"),
            ];
            assert_eq!(
                subjects(&objects).len(),
                count,
                "{setting} {node_name} {name}"
            );
        }
    }

    #[test]
    fn a_node_blocks_if_its_pods_request_more_than_it_will_offer() {
        let server = json!({"node-role.kubernetes.io/control-plane": ""});
        for (labels, allocatable, request, count) in [
            (&json!({}), "4000Mi", "3900Mi", 0),
            (&json!({}), "4000Mi", "3901Mi", 1),
            (&server, "4000Mi", "3500Mi", 0),
            (&server, "4000Mi", "3501Mi", 1),
            (&server, "3800Mi", "3800Mi", 0),
        ] {
            let node = json!({"kind": "Node", "metadata": {"name": "a", "labels": labels}, "status": {
                "capacity": {"memory": "4000Mi"}, "allocatable": {"memory": allocatable},
                "nodeInfo": {"kubeletVersion": "v1.37.0+caravel-0.6.0"}}});
            let mut pod = pod("db", "a", "Running");
            pod["spec"]["containers"] =
                json!([{"name": "a", "resources": {"requests": {"memory": request}}}]);
            assert_eq!(subjects(&[node, pod]).len(), count, "{labels} {request}");
        }
    }

    #[test]
    fn a_monitor_blocks_if_an_autoscaler_may_need_its_credentials_in_another_namespace() {
        let token = json!({"bearerTokenSecret": {"name": "s"}});
        for (metric, selector, endpoint, count) in [
            ("Pods", json!({"any": true}), &token, 1),
            ("Pods", json!({"matchNames": ["shop"]}), &token, 1),
            ("Pods", json!({"matchNames": ["blog"]}), &token, 0),
            ("External", json!({"matchNames": ["blog"]}), &token, 1),
            ("Resource", json!({"any": true}), &token, 0),
            ("Pods", json!({"any": true}), &json!({}), 0),
            ("External", Value::Null, &token, 0),
        ] {
            let objects = [
                json!({"kind": "HorizontalPodAutoscaler", "metadata": {"namespace": "shop"}, "spec": {"metrics": [{"type": metric}]}}),
                json!({"kind": "PodMonitor", "metadata": {"namespace": "n"}, "spec": {"namespaceSelector": selector, "podMetricsEndpoints": [endpoint]}}),
            ];
            assert_eq!(subjects(&objects).len(), count, "{metric} {selector}");
        }
    }
}
