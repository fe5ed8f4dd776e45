//! Builds the objects for `caravel doctor --network`, and interprets their status. Each node gets
//! an HTTP server pod, and a client pod that runs the script `probe.ash` against all servers. Does
//! no I/O.

use caravel_net::{Family, host_port, node};
use caravel_pod::status::is_terminal;
use k8s_openapi::api::core::v1::{ContainerState, Node, Pod, Service};
use serde_json::{Value, json};

const PORT: u16 = 8080;
const SERVER: &str =
    "cd /tmp && echo ok > small && head -c 200000 /dev/zero > large && exec httpd -f -p 8080";

pub(super) fn service() -> Value {
    json!({"metadata": {"name": "probe"}, "spec": {"type": "NodePort", "ipFamilyPolicy": "PreferDualStack", "selector": {"role": "server"},
        "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local", "ports": [{"port": 80, "targetPort": PORT}]}})
}

/// Builds a test pod. It has a deadline, so that it exits even if the namespace is left behind.
fn pod(role: &str, node: &str, image: &str, command: Vec<&str>) -> Value {
    json!({"metadata": {"generateName": format!("{role}-"), "labels": {"role": role}}, "spec": {"nodeName": node, "restartPolicy": "Never",
        "activeDeadlineSeconds": 600, "terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false, "enableServiceLinks": false,
        "tolerations": [{"operator": "Exists"}], "containers": [{"name": role, "image": image, "imagePullPolicy": "IfNotPresent", "command": command}]}})
}

pub(super) fn server(node: &str, image: &str) -> Value {
    let mut pod = pod("server", node, image, vec!["sh", "-c", SERVER]);
    pod["spec"]["containers"][0]["readinessProbe"] =
        json!({"tcpSocket": {"port": PORT}, "periodSeconds": 1});
    pod
}

pub(super) fn client(node: &str, image: &str, targets: &[String]) -> Value {
    // Kubernetes expands `$(NAME)` in a command, so `$` is escaped as `$$`.
    let script = include_str!("probe.ash").replace('$', "$$");
    let command = ["sh", "-c", &script, "probe"].into_iter();
    pod(
        "client",
        node,
        image,
        command.chain(targets.iter().map(String::as_str)).collect(),
    )
}

/// Returns the arguments of `probe.ash`, one for each target, as `KIND NODE ADDRESS [NODE-IP]`.
/// NODE is `-` for DNS and the Service. The Service uses only local endpoints, so that a broken
/// link between two nodes does not fail its test too.
pub(super) fn targets(
    servers: &[(&String, &Pod)],
    nodes: &[Node],
    service: &Service,
) -> Vec<String> {
    let spec = service.spec.clone().unwrap_or_default();
    let node_port = spec.ports.iter().flatten().find_map(|port| port.node_port);
    let mut targets = vec!["dns - probe".to_owned()];
    targets.extend(
        spec.cluster_ips
            .iter()
            .flatten()
            .map(|ip| format!("service - {}", host_port(ip, 80))),
    );
    for (name, pod) in servers {
        let server_node = nodes
            .iter()
            .filter(|machine| machine.metadata.name.as_ref() == Some(name));
        let addresses =
            Vec::from_iter(server_node.flat_map(|machine| node::addresses(machine, "InternalIP")));
        let ips = pod
            .status
            .iter()
            .flat_map(|status| &status.pod_ips)
            .flatten();
        for ip in ips.filter_map(|pod_ip| pod_ip.ip.parse::<std::net::IpAddr>().ok()) {
            let node_ip = Family::of(ip).find(addresses.iter().copied());
            let host = node_ip.or(addresses.first().copied()).unwrap_or(ip);
            targets.push(format!(
                "pod {name} {} {host}",
                host_port(&ip.to_string(), PORT)
            ));
            if let (Some(node_ip), Some(node_port)) = (node_ip, node_port) {
                let address = std::net::SocketAddr::new(node_ip, node_port as u16);
                targets.push(format!("nodeport {name} {address}"));
            }
        }
    }
    targets
}

fn state(pod: &Pod) -> Option<&ContainerState> {
    pod.status
        .as_ref()?
        .container_statuses
        .as_ref()?
        .first()?
        .state
        .as_ref()
}

pub(super) fn is_serving(pod: &Pod) -> bool {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| &status.container_statuses);
    statuses.flatten().any(|container| container.ready)
}

/// The client's list of failures, from its termination message. `None` until the script has
/// finished, which it marks with `done`.
pub(super) fn report(pod: &Pod) -> Option<String> {
    let message = state(pod)?.terminated.as_ref()?.message.clone();
    message.filter(|text| text.trim_end().ends_with("done"))
}

/// Whether the pod has terminated, or waits for another reason than the creation of its container.
pub(super) fn has_failed(pod: &Pod) -> bool {
    let waiting = state(pod).and_then(|state| state.waiting.as_ref()?.reason.as_deref());
    is_terminal(pod) || waiting.is_some_and(|reason| reason != "ContainerCreating")
}

/// Explains why a test pod did not start or finish.
pub(super) fn why_stuck(pod: &Pod) -> String {
    let waiting = state(pod)
        .and_then(|state| state.waiting.clone())
        .and_then(|waiting| waiting.message.or(waiting.reason));
    let ended = state(pod)
        .and_then(|state| state.terminated.as_ref())
        .map(|terminated| format!("it exited with code {}", terminated.exit_code));
    let refused = pod
        .status
        .as_ref()
        .and_then(|status| status.message.clone());
    waiting
        .or(refused)
        .or(ended)
        .unwrap_or_else(|| "it did not finish in time".to_owned())
}
