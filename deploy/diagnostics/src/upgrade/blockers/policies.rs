//! Finds the NetworkPolicies that isolate a backend of an Ingress or a route, and do not admit the
//! Ingress proxy. Until release 0.7.0, the proxy of the backend's own node still reaches it.

use caravel_api::{ObjectName, Selector};
use caravel_ingress_rules::{CLASS, Port, Rules, TRAEFIK, has_our_controller, stands_in_for};
use caravel_net::{Cidrs, ingress_identity};
use caravel_pod::status::is_terminal_phase;
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use crate::upgrade::discovery::{items, text};

const GATEWAY_CONTROLLER: &str = "caravel.io/gateway";
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

type Labels = BTreeMap<String, String>;

/// The parts of a pod, or of a pod template, that Services and policies match.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Workload {
    labels: Labels,
    named_ports: BTreeMap<String, i64>,
}

struct Policy {
    subject: String,
    name: String,
    selector: Selector,
    rules: Value,
}

#[derive(Default)]
pub(super) struct Policies {
    /// The Service ports to which the proxy connects.
    backends: HashSet<(ObjectName, Port)>,
    /// The selector and the ports of each Service.
    services: BTreeMap<ObjectName, (Labels, Value)>,
    /// The workloads, and the policies that restrict ingress, by namespace.
    workloads: BTreeMap<String, BTreeSet<Workload>>,
    policies: BTreeMap<String, Vec<Policy>>,
    /// For each node, the addresses by which an `ipBlock` can admit its proxy.
    nodes: Vec<Vec<IpAddr>>,
    /// The labels of the proxy's namespace.
    system_labels: Labels,
    /// Whether each of the classes `traefik` and `caravel` makes the proxy serve the former.
    serves_traefik: BTreeMap<&'static str, bool>,
}

impl Policies {
    pub fn add(&mut self, subject: &str, object: &Value) {
        let namespace = text(object, "/metadata/namespace");
        let (name, spec) = (text(object, "/metadata/name"), &object["spec"]);
        match text(object, "/kind") {
            "Pod" if is_terminal_phase(text(object, "/status/phase")) => {}
            "Pod" => self.add_workload(namespace, object),
            // These may be scaled to zero.
            "Deployment" | "StatefulSet" => self.add_workload(namespace, &spec["template"]),
            "Service" => {
                let service = (labels(&spec["selector"]), spec["ports"].clone());
                self.services
                    .insert(ObjectName::new(namespace, name), service);
            }
            "NetworkPolicy" => {
                let types = &spec["policyTypes"];
                if types[0].is_null() || items(types).any(|name| name == "Ingress") {
                    let policies = self.policies.entry(namespace.to_owned()).or_default();
                    policies.push(Policy {
                        subject: subject.to_owned(),
                        name: name.to_owned(),
                        selector: selector(&spec["podSelector"]),
                        rules: spec["ingress"].clone(),
                    });
                }
            }
            "Namespace" if name == ingress_identity::NAMESPACE => {
                self.system_labels = labels(&object["metadata"]["labels"]);
            }
            "Node" => self.nodes.push(proxy_addresses(object)),
            "IngressClass" => self.add_class(name, object),
            "HTTPRoute" | "GRPCRoute" | "TLSRoute" | "TCPRoute" => {
                self.add_route(namespace, object)
            }
            _ => {}
        }
    }

    pub fn add_backends(&mut self, rules: &Rules) {
        for backend in &rules.backends {
            let service = ObjectName::new(&rules.name.namespace, &backend.service);
            self.backends.insert((service, backend.port.clone()));
        }
        let features = rules.options.features.as_deref();
        if let Some(external) = features.and_then(|features| features.external.as_ref())
            && let Some((service, _)) = &external.url.service
        {
            let port = Port::Number(external.url.port().into());
            self.backends.insert((service.clone(), port));
        }
    }

    fn add_route(&mut self, namespace: &str, route: &Value) {
        let mut parents = items(&route["status"]["parents"]);
        if !parents.any(|parent| parent["controllerName"] == GATEWAY_CONTROLLER) {
            return;
        }
        for backend in items(&route["spec"]["rules"]).flat_map(|rule| items(&rule["backendRefs"])) {
            let namespace = backend["namespace"].as_str().unwrap_or(namespace);
            let service = ObjectName::new(namespace, text(backend, "/name"));
            if let Some(port) = backend["port"]
                .as_i64()
                .and_then(|port| port.try_into().ok())
            {
                self.backends.insert((service, Port::Number(port)));
            }
        }
    }

    fn add_class(&mut self, name: &str, object: &Value) {
        let Ok(class) = caravel_codec::from_value::<IngressClass>(object) else {
            return;
        };
        if name == TRAEFIK {
            self.serves_traefik
                .insert(TRAEFIK, has_our_controller(&class));
        } else if name == CLASS {
            self.serves_traefik
                .insert(CLASS, stands_in_for(&class, TRAEFIK));
        }
    }

    fn add_workload(&mut self, namespace: &str, pod: &Value) {
        let spec = &pod["spec"];
        if spec["hostNetwork"] == true {
            return;
        }
        let containers = items(&spec["containers"]).chain(items(&spec["initContainers"]));
        let ports = containers.flat_map(|container| items(&container["ports"]));
        let named = ports.filter_map(|port| {
            Some((
                port["name"].as_str()?.to_owned(),
                port["containerPort"].as_i64()?,
            ))
        });
        let workloads = self.workloads.entry(namespace.to_owned()).or_default();
        workloads.insert(Workload {
            labels: labels(&pod["metadata"]["labels"]),
            named_ports: named.collect(),
        });
    }

    /// Returns one blocker for each policy to patch. That is the first policy of each backend that
    /// no policy opens to the proxy.
    pub fn blockers(&self) -> Vec<(String, String)> {
        // The blocked Services and pod ports, by the namespace and the index of the policy.
        let mut blocked = BTreeMap::<(&str, usize), (BTreeSet<&str>, BTreeSet<i64>)>::new();
        for (service, port) in &self.backends {
            let Some(policies) = self.policies.get(&service.namespace) else {
                continue;
            };
            for (workload, number) in self.endpoints(service, port) {
                let selects = |policy: &Policy| policy.selector.matches(&workload.labels);
                let selecting = policies.iter().filter(|policy| selects(policy));
                let mut rules = selecting.flat_map(|policy| items(&policy.rules));
                let is_open = rules.any(|rule| {
                    has_port(rule, workload, number) && self.admits_proxy(rule, &service.namespace)
                });
                if !is_open && let Some(index) = policies.iter().position(selects) {
                    let key = (service.namespace.as_str(), index);
                    let (services, ports) = blocked.entry(key).or_default();
                    services.insert(service.name.as_str());
                    ports.insert(number);
                }
            }
        }
        let mut blockers = Vec::new();
        for ((namespace, index), (services, ports)) in blocked {
            let policy = &self.policies[namespace][index];
            let message = format!(
                "it will block the Ingress proxy of the pod's own node too, so no request will reach the Service {}. If that is intended, delete the Ingress or route. To admit the proxy: {}",
                Vec::from_iter(services).join(", "),
                repair(namespace, policy, &ports)
            );
            blockers.push((policy.subject.clone(), message));
        }
        blockers
    }

    /// The workloads behind a Service's port, each with its own port number.
    fn endpoints(&self, service: &ObjectName, port: &Port) -> Vec<(&Workload, i64)> {
        let Some((selector, ports)) = self.services.get(service) else {
            return Vec::new();
        };
        let found = items(ports).find(|entry| match port {
            Port::Number(number) => entry["port"] == *number,
            Port::Name(name) => text(entry, "/name") == name.as_str(),
            Port::First => true,
        });
        let Some(entry) = found.filter(|_| !selector.is_empty()) else {
            return Vec::new();
        };
        let target = entry.get("targetPort").unwrap_or(&entry["port"]);
        let workloads = self.workloads.get(&service.namespace).into_iter().flatten();
        let selected = workloads.filter(|workload| {
            (selector.iter()).all(|(key, value)| workload.labels.get(key) == Some(value))
        });
        selected
            .filter_map(|workload| Some((workload, port_number(target, workload)?)))
            .collect()
    }

    /// Whether a rule of a policy in `namespace` admits the proxy of the pod's node.
    fn admits_proxy(&self, rule: &Value, namespace: &str) -> bool {
        let peers = &rule["from"];
        let classes = &self.serves_traefik;
        let serves_traefik = classes.get(TRAEFIK).or(classes.get(CLASS)) == Some(&true);
        let label_sets = ingress_identity::label_sets(serves_traefik);
        let mut system_labels = self.system_labels.clone();
        system_labels.insert(NAMESPACE_NAME.into(), ingress_identity::NAMESPACE.into());
        let selects = |peer: &Value| {
            let has_namespace = match &peer["namespaceSelector"] {
                Value::Null => namespace == ingress_identity::NAMESPACE,
                namespaces => selector(namespaces).matches(&system_labels),
            };
            let pods = selector(&peer["podSelector"]);
            let has_labels = label_sets.iter().any(|labels| pods.matches(labels));
            peer["ipBlock"].is_null() && has_namespace && has_labels
        };
        let is_in_block = |ip: &IpAddr| items(peers).any(|peer| has_ip(&peer["ipBlock"], *ip));
        let has_all_nodes = self.nodes.iter().all(|ips| ips.iter().any(is_in_block));
        peers[0].is_null() || items(peers).any(selects) || (has_all_nodes && !self.nodes.is_empty())
    }
}

/// The command that adds a rule for the proxy and these ports to the policy.
fn repair(namespace: &str, policy: &Policy, ports: &BTreeSet<i64>) -> String {
    let (key, value) = ingress_identity::LABEL;
    let peer = json!({
        "namespaceSelector": {"matchLabels": {NAMESPACE_NAME: ingress_identity::NAMESPACE}},
        "podSelector": {"matchLabels": {key: value}},
    });
    let ports = Vec::from_iter(ports.iter().map(|port| json!({"port": port})));
    let rule = json!({"from": [peer], "ports": ports});
    let patch = if policy.rules[0].is_null() {
        json!([{"op": "add", "path": "/spec/ingress", "value": [rule]}])
    } else {
        json!([{"op": "add", "path": "/spec/ingress/-", "value": rule}])
    };
    let name = &policy.name;
    format!("kubectl -n {namespace} patch networkpolicy {name} --type=json -p '{patch}'")
}

/// A node's internal IPs, and the addresses of its pod bridge.
fn proxy_addresses(node: &Value) -> Vec<IpAddr> {
    let internal =
        items(&node["status"]["addresses"]).filter(|entry| entry["type"] == "InternalIP");
    let mut addresses: Vec<IpAddr> = internal
        .filter_map(|entry| text(entry, "/address").parse().ok())
        .collect();
    for range in items(&node["spec"]["podCIDRs"]).filter_map(cidr) {
        addresses.push(caravel_net::nth(range.primary(), 1));
    }
    addresses
}

fn cidr(value: &Value) -> Option<Cidrs> {
    value.as_str()?.parse().ok()
}

fn has_ip(block: &Value, ip: IpAddr) -> bool {
    let contains = |range: &Value| cidr(range).is_some_and(|range| range.contains(ip));
    contains(&block["cidr"]) && !items(&block["except"]).any(contains)
}

/// Whether a policy's rule covers the TCP port `number` of the workload.
fn has_port(rule: &Value, workload: &Workload, number: i64) -> bool {
    let covers = |entry: &Value| {
        let last = entry["endPort"].as_i64();
        let is_in_range = |first: i64| (first..=last.unwrap_or(first)).contains(&number);
        matches!(text(entry, "/protocol"), "" | "TCP")
            && (entry["port"].is_null()
                || port_number(&entry["port"], workload).is_some_and(is_in_range))
    };
    rule["ports"][0].is_null() || items(&rule["ports"]).any(covers)
}

/// Resolves a port that is a number or a name.
fn port_number(port: &Value, workload: &Workload) -> Option<i64> {
    let named = || workload.named_ports.get(port.as_str()?).copied();
    port.as_i64().or_else(named)
}

pub(super) fn labels(map: &Value) -> Labels {
    serde_json::from_value(map.clone()).unwrap_or_default()
}

/// Compiles a label selector. A missing one selects everything, and an invalid one nothing.
pub(super) fn selector(value: &Value) -> Selector {
    if value.is_null() {
        return Selector::everything();
    }
    let parsed = caravel_codec::from_value::<LabelSelector>(value).ok();
    Selector::from_label_selector(parsed.as_ref()).unwrap_or_else(|_| Selector::nothing())
}
