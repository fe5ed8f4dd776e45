//! Makes the nodes' built-in DNS servers the backends of the Services in `kube-system` that select
//! CoreDNS's pods. These are `kube-dns` itself, and the Services that monitoring charts create.
//! Each node's DNS server listens on the node's bridge address. If pods with CoreDNS's label exist,
//! those pods are the backends instead.

use std::collections::BTreeMap;
use std::net::IpAddr;

use caravel_api::{Meta, ObjectName};
use caravel_net::Family;
use caravel_net::node::{self, DNS_METRICS_PORT, DNS_PORT};
use caravel_store::Index;
use k8s_openapi::api::core::v1::{Node, Service};

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::query::summary::{Summaries, Summary};

const NAMESPACE: &str = "kube-system";
const LABEL: &str = "k8s-app";
const NAME: &str = "kube-dns";

/// The names, protocols and numbers of the ports of CoreDNS's container.
pub const PORTS: [((&str, &str), u16); 3] = [
    (("dns", "UDP"), DNS_PORT),
    (("dns-tcp", "TCP"), DNS_PORT),
    (("metrics", "TCP"), DNS_METRICS_PORT),
];

#[derive(Clone, PartialEq)]
pub struct DnsServer {
    pub node: String,
    pub uid: Option<String>,
    pub ip: IpAddr,
    pub ready: bool,
}

pub fn labels() -> BTreeMap<String, String> {
    [(LABEL.to_owned(), NAME.to_owned())].into()
}

/// Whether the Service selects CoreDNS's pods. The Service `kube-dns` also counts if it has no
/// selector, because release 0.3.0 created that Service without a selector.
pub fn is_selected_by(service: &Service) -> bool {
    let selector = service
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.as_ref());
    service.metadata.namespace.as_deref() == Some(NAMESPACE)
        && match selector.filter(|selector| !selector.is_empty()) {
            Some(selector) => *selector == labels(),
            None => service.metadata.name.as_deref() == Some(NAME),
        }
}

/// Returns `kube-dns` for a pod with CoreDNS's label, since that Service selects such a pod even
/// without a selector.
pub fn implicitly_selecting(pod: &Meta) -> Option<ObjectName> {
    let is_coredns =
        pod.namespace == NAMESPACE && pod.labels.get(LABEL).is_some_and(|app| app == NAME);
    is_coredns.then(|| ObjectName::new(NAMESPACE, NAME))
}

// The view `Summaries<DnsServer>` caches this summary of each Node that serves DNS.
impl Summary for DnsServer {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        let mut families = Family::BOTH.into_iter();
        Some(DnsServer {
            node: node.metadata.name.clone()?,
            uid: node.metadata.uid.clone(),
            ip: families.find_map(|family| node::dns_address(node, family))?,
            ready: node::is_ready(node),
        })
    }
}

pub fn servers(cluster: &Cluster, family: Family) -> Vec<DnsServer> {
    let servers = cluster.view::<Summaries<DnsServer>>();
    let of_family = servers.values().filter(|server| family.has(server.ip));
    of_family.cloned().collect()
}

/// The Services whose backends are the nodes' DNS servers.
pub fn services(cluster: &Cluster) -> Vec<ObjectName> {
    // The index lists the matching Services under the empty key, and no other Services.
    static SELECTING: Index<Service> =
        Index::new(|service| Vec::from_iter(is_selected_by(service).then(String::new)));
    let services = cluster.lookup(&SELECTING, None, "");
    services.map(|entry| entry.key.object()).collect()
}

/// Enqueues the Services from [`services`] when a node's DNS server is added, removed or changed.
pub fn of_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    if DnsServer::has_changed(changed) {
        services(changed.cluster)
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::discovery::backends;
    use crate::testing::{cluster, name};

    #[tokio::test]
    async fn nodes_stand_in_for_the_pods_of_coredns() {
        let node = |name: &str, range: u8, annotation: &str| {
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: {name}, annotations: {{{annotation}}}}}, spec: {{podCIDR: 10.42.{range}.0/24}},
                status: {{conditions: [{{type: Ready, status: 'True'}}]}}}}"
            )
        };
        let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: kube-system, labels: {k8s-app: kube-dns}},
            spec: {containers: [{name: c, ports: [{name: metrics, containerPort: 99}]}]}, status: {podIP: 10.42.1.7}}";
        // Only the node `new` has the annotation that it serves DNS. `expected` is the Service's
        // backend.
        for (key, selector, coredns_pod, expected) in [
            ("kube-system/kube-dns", "", None, "10.42.1.1:9153"),
            (
                "kube-system/chart",
                "k8s-app: kube-dns",
                None,
                "10.42.1.1:9153",
            ),
            (
                "kube-system/chart",
                "k8s-app: kube-dns",
                Some(pod),
                "10.42.1.7:99",
            ),
            // A narrower selector, or a Service in another namespace, gets no backend.
            ("kube-system/chart", "k8s-app: kube-dns, a: b", None, ""),
            ("tenant/kube-dns", "k8s-app: kube-dns", None, ""),
        ] {
            let key = name(key);
            let service = format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: {}, namespace: {}}},
                spec: {{selector: {{{selector}}}, ports: [{{port: 80, targetPort: metrics}}]}}}}",
                key.name, key.namespace
            );
            let mut objects = vec![
                service,
                node("new", 1, &format!("{}: IPv4", node::SERVES_DNS)),
                node("old", 2, ""),
            ];
            objects.extend(coredns_pod.map(str::to_owned));
            let snapshot = cluster(&objects).await.0.snapshot();
            let service = snapshot.get::<Service>(&key).unwrap().unwrap();
            let selector = backends::selector(&service).unwrap();
            let found = backends::find(&snapshot.clone().into(), &service, &selector, Family::V4);
            let shown = found
                .iter()
                .map(|backend| format!("{}:{}", backend.ip, backend.ports[0].port));
            assert_eq!(shown.collect::<String>(), expected, "{key}");
        }
    }
}
