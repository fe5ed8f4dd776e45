//! Finds add-ons that depend on something their nodes do not provide: another runtime's socket,
//! calls to a CNI plugin, or a kubelet process.
//!
//! Such an add-on installs without an error. It is recognized by the `hostPath` volumes or the command of its pods.

use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Api, Kubeconfig, connect};
use caravel_net::node::POD_NETWORK;
use caravel_pod::status::{is_terminal, phase};
use k8s_openapi::api::core::v1::{Container, HostPathVolumeSource, Node, Pod};
use kube::api::ListParams;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const PAGE_SIZE: u32 = 500;
const TIMEOUT: Duration = Duration::from_secs(30);
const CRI_SOCKET: &str = "/run/caravel/cri/cri.sock";
/// The sockets of other container runtimes, or their directories, each with the runtime's name. The
/// paths of other Kubernetes distributions are included.
const RUNTIMES: [(&str, &str); 11] = [
    ("/run/containerd", "containerd"),
    ("/run/host-containerd", "containerd"),
    ("/run/k3s/containerd", "containerd"),
    ("/run/k0s/containerd.sock", "containerd"),
    (
        "/var/snap/microk8s/common/run/containerd.sock",
        "containerd",
    ),
    ("/run/crio", "CRI-O"),
    ("/run/docker.sock", "Docker"),
    ("/run/docker", "Docker"),
    ("/run/dockershim.sock", "Docker"),
    ("/run/cri-dockerd.sock", "Docker"),
    ("/run/podman", "Podman"),
];
/// Image name fragments of add-ons that need more from a runtime than the CRI offers, each with its
/// remedy.
const NEED_MORE_THAN_CRI: [(&str, &str); 3] = [
    (
        "spegel",
        "uninstall it, and set `embedded-registry: true` on the servers",
    ),
    (
        "chaos-daemon",
        "use only experiments that need no chaos-daemon, or uninstall it",
    ),
    (
        "container-toolkit",
        "use the device plugin with CDI instead (docs/workloads/scheduling.md)",
    ),
];
/// Image name fragments of CNI plugins that can be chained to an existing network.
const CHAINABLE_CNI_IMAGES: [&str; 5] = ["multus", "istio", "linkerd", "kuma", "whereabouts"];
/// Image name fragments of CNI plugins that must provide the whole pod network.
const FULL_NETWORK_CNI_IMAGES: [&str; 5] =
    ["flannel", "calico", "antrea", "kube-router", "kube-ovn"];

/// The `pod-network` setting of each node, by node name: `builtin` for Caravel's own pod network,
/// `chained` for that network with CNI plugins added to it, or `cni` for a CNI plugin's network.
type PodNetworkModes = BTreeMap<String, String>;
/// An extra value in `PodNetworkModes`, for a node that runs the upstream kubelet. Such a node has
/// everything that these add-ons expect.
const UPSTREAM_KUBELET: &str = "stock";

/// Findings by code and subject, so that a workload is reported once for all its pods.
type Findings = BTreeMap<(&'static str, String), Finding>;

/// Returns no findings if the user may not list nodes and pods. Another of doctor's checks already
/// reports that missing permission.
pub async fn findings(kubeconfig: &Kubeconfig) -> Vec<Finding> {
    let mut found = Findings::new();
    let _ = tokio::time::timeout(TIMEOUT, Box::pin(search(kubeconfig, &mut found))).await;
    found.into_values().collect()
}

async fn search(kubeconfig: &Kubeconfig, found: &mut Findings) -> anyhow::Result<()> {
    let client = connect::connect(&kubeconfig.config()).await?;
    let nodes = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await?;
    let modes = PodNetworkModes::from_iter(nodes.items.into_iter().filter_map(pod_network));
    let pods = Api::<Pod>::all(client);
    let mut page = Some(ListParams::default().limit(PAGE_SIZE));
    while let Some(params) = page {
        let list = pods.list(&params).await?;
        for finding in list.items.iter().flat_map(|pod| of_pod(pod, &modes)) {
            let key = (finding.code, finding.subject.clone());
            found.entry(key).or_insert(finding);
        }
        let token = list.metadata.continue_.filter(|token| !token.is_empty());
        page = token.map(|token| params.continue_token(&token));
    }
    Ok(())
}

fn pod_network(node: Node) -> Option<(String, String)> {
    if !caravel_net::node::is_caravel(&node) {
        return Some((node.metadata.name?, UPSTREAM_KUBELET.to_owned()));
    }
    let mode = node
        .metadata
        .annotations
        .unwrap_or_default()
        .remove(POD_NETWORK);
    Some((
        node.metadata.name?,
        mode.unwrap_or_else(|| "builtin".to_owned()),
    ))
}

fn of_pod(pod: &Pod, modes: &PodNetworkModes) -> Vec<Finding> {
    let Some(spec) = (pod.spec.as_ref()).filter(|_| !is_terminal(pod)) else {
        return Vec::new();
    };
    let volumes = spec.volumes.iter().flatten();
    let paths = Vec::from_iter(volumes.filter_map(|volume| volume.host_path.as_ref()));
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let images = Vec::from_iter(containers.filter_map(|container| container.image.as_deref()));
    let has_image = |part: &str| images.iter().any(|image| image.contains(part));
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true) && owner.kind != "Node");
    let (kind, name) = match owner {
        Some(owner) => (owner.kind.as_str(), owner.name.as_str()),
        None => ("Pod", pod.metadata.name.as_deref().unwrap_or_default()),
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let notice = |code, message: String, remedy: String| {
        let subject = format!("{kind} {namespace}/{name}");
        Finding {
            severity: Severity::Notice,
            code,
            message: format!("{subject} {message}"),
            subject,
            remedy,
        }
    };

    let mode = spec.node_name.as_ref().and_then(|node| modes.get(node));
    let is_on_caravel = mode.is_none_or(|mode| mode != UPSTREAM_KUBELET);
    let mut found = Vec::new();
    if is_on_caravel && let Some((path, runtime)) = absent_runtime(&paths, phase(pod) == "Running")
    {
        let remedy = match NEED_MORE_THAN_CRI
            .iter()
            .find(|(image, _)| has_image(image))
        {
            Some((_, instead)) => format!("it needs more than the CRI: {instead}"),
            None => format!(
                "if it can use a CRI socket, as Falco, Datadog and crictl can, give it {CRI_SOCKET} by mounting the directory /run/caravel/cri (docs/operate/add-ons.md)"
            ),
        };
        let message = format!("mounts {path:.200}, but Caravel runs no containers with {runtime}");
        found.push(notice("addon-runtime-socket", message, remedy));
    }
    let configures_cni =
        (paths.iter()).any(|source| Path::new(&source.path).ends_with("cni/net.d"));
    let node = (spec.node_name.as_ref()).filter(|_| configures_cni && kind == "DaemonSet");
    match node.and_then(|node| Some((node, modes.get(node)?.as_str()))) {
        Some((node, "builtin" | "chained"))
            if FULL_NETWORK_CNI_IMAGES.into_iter().any(has_image) =>
        {
            let message = format!("installs a pod network, but node {node} uses the built-in one");
            let remedy =
                "set `pod-network: cni` on the nodes, or uninstall it (docs/operate/add-ons.md)";
            found.push(notice("addon-cni-unused", message, remedy.to_owned()));
        }
        Some((node, "builtin")) => {
            let remedy = if CHAINABLE_CNI_IMAGES.into_iter().any(has_image) {
                "set `pod-network: chained` on the nodes (docs/operate/add-ons.md)"
            } else {
                "set `pod-network: cni` on the nodes if it is to be their network, or `chained` if it adds to the built-in one (docs/operate/add-ons.md)"
            };
            let message = format!("installs a CNI plugin, but node {node} calls none");
            found.push(notice("addon-cni-unused", message, remedy.to_owned()));
        }
        // The node is Ready as soon as the CNI configuration exists. An init container often writes
        // that file, so readiness does not show that the plugin works.
        Some((node, _)) if is_crashing(pod) => {
            let message = format!(
                "installs a CNI plugin and keeps crashing on node {node}, where new pods may get no network"
            );
            let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
            let remedy = format!(
                "see `kubectl logs -n {namespace} {pod_name}`. A common cause is an address range other than `cluster-cidr`"
            );
            found.push(Finding {
                severity: Severity::Problem,
                ..notice("addon-cni-crashing", message, remedy)
            });
        }
        _ => {}
    }
    if is_on_caravel && spec.containers.iter().any(searches_for_kubelet) {
        let message = "searches for a kubelet process, which Caravel does not have";
        let remedy = "install Longhorn with `csi.kubeletRootDir=/var/lib/kubelet`";
        found.push(notice(
            "addon-kubelet-process",
            message.to_owned(),
            remedy.to_owned(),
        ));
    }
    found
}

fn is_crashing(pod: &Pod) -> bool {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    statuses.flatten().flatten().any(|container| {
        let state = container.state.clone().unwrap_or_default();
        let reason = state.waiting.and_then(|waiting| waiting.reason);
        let has_failed = state.terminated.is_some_and(|end| end.exit_code != 0);
        reason.as_deref() == Some("CrashLoopBackOff") || has_failed && container.restart_count > 0
    })
}

/// Whether this is Longhorn's driver deployer without a configured kubelet directory. The deployer
/// then tries to read the directory from the arguments of a `kubelet` or `k3s` process.
fn searches_for_kubelet(container: &Container) -> bool {
    let words = Vec::from_iter(container.command.iter().chain(&container.args).flatten());
    let has_word = |start: &str| words.iter().any(|word| word.starts_with(start));
    let mut variables = container.env.iter().flatten();
    has_word("longhorn-manager")
        && has_word("deploy-driver")
        && !has_word("--kubelet-root-dir")
        && !variables.any(|variable| variable.name == "KUBELET_ROOT_DIR")
}

/// Returns the first of `paths` that is another runtime's socket, and that runtime. Returns `None`
/// if Caravel's socket is also mounted: monitoring agents mount every socket that they support, and
/// need only one.
fn absent_runtime<'a>(
    paths: &[&'a HostPathVolumeSource],
    is_running: bool,
) -> Option<(&'a str, &'static str)> {
    let is_below = |source: &HostPathVolumeSource, base: &str| {
        let path = Path::new(&source.path);
        path.starts_with(base) || path.starts_with(format!("/var{base}"))
    };
    if paths.iter().any(|source| is_below(source, "/run/caravel")) {
        return None;
    }
    paths.iter().find_map(|source| {
        let (_, runtime) = RUNTIMES.iter().find(|(base, _)| is_below(source, base))?;
        // A pod with a volume of type `Socket` runs only if that socket exists. So the machine does
        // run that other runtime, perhaps for image builds.
        let exists = is_running && source.type_.as_deref() == Some("Socket");
        (!exists).then_some((source.path.as_str(), *runtime))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn longhorn_needs_the_kubelets_directory() {
        for (command, variable, findings) in [
            ("longhorn-manager -d deploy-driver", "NODE_NAME", 1),
            ("longhorn-manager -d deploy-driver", "KUBELET_ROOT_DIR", 0),
            (
                "longhorn-manager deploy-driver --kubelet-root-dir=/a",
                "A",
                0,
            ),
            ("longhorn-manager -d daemon", "NODE_NAME", 0),
        ] {
            let command = Vec::from_iter(command.split(' '));
            let container = json!({"name": "a", "command": command, "env": [{"name": variable}]});
            let pod = serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap();
            assert_eq!(
                of_pod(&pod, &PodNetworkModes::new()).len(),
                findings,
                "{command:?}"
            );
        }
    }

    #[test]
    fn add_ons_are_recognized_by_their_host_paths() {
        let modes = PodNetworkModes::from(
            ["builtin", "chained", "cni"].map(|mode| (mode.to_owned(), mode.to_owned())),
        );
        // Columns: the pod's host paths (`PATH` or `PATH:TYPE`), its image, its node (whose name
        // is the node's `pod-network`), the pod's phase or waiting reason, and a part of the
        // expected remedy.
        for (paths, image, node, phase, remedy) in [
            (
                "/run/containerd/containerd.sock",
                "falco",
                "builtin",
                "Running",
                Some(CRI_SOCKET),
            ),
            (
                "/var/run/crio/",
                "agent",
                "cni",
                "Running",
                Some(CRI_SOCKET),
            ),
            (
                "/run/containerd /run/caravel/cri",
                "falco",
                "builtin",
                "Running",
                None,
            ),
            ("/run/containerd", "falco", "builtin", "Succeeded", None),
            (
                "/run/containerd/containerd.sock:Socket",
                "ghcr.io/spegel-org/spegel",
                "builtin",
                "Pending",
                Some("embedded-registry"),
            ),
            (
                "/var/run/docker.sock:Socket",
                "runner",
                "builtin",
                "Running",
                None,
            ),
            (
                "/run /var/lib/docker/containers /run/containerd-x",
                "fluent-bit",
                "builtin",
                "Running",
                None,
            ),
            (
                "/opt/cni/bin /etc/cni/net.d/",
                "calico/node",
                "builtin",
                "Running",
                Some("`pod-network: cni`"),
            ),
            (
                "/etc/cni/net.d",
                "istio/install-cni",
                "builtin",
                "Running",
                Some("`pod-network: chained`"),
            ),
            ("/etc/cni/net.d", "calico/node", "cni", "Running", None),
            ("/etc/cni/net.d", "multus", "chained", "Running", None),
            (
                "/etc/cni/net.d",
                "flannel",
                "chained",
                "Running",
                Some("uninstall"),
            ),
            (
                "/etc/cni/net.d",
                "flannel",
                "cni",
                "CrashLoopBackOff",
                Some("kubectl logs -n a b-x"),
            ),
        ] {
            let volumes = paths.split(' ').map(|path| {
                let (path, kind) = path.split_once(':').unwrap_or((path, ""));
                json!({"name": "a", "hostPath": {"path": path, "type": kind}})
            });
            let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "b", "uid": "1", "controller": true});
            let pod = json!({
                "metadata": {"namespace": "a", "name": "b-x", "ownerReferences": [owner]},
                "spec": {"nodeName": node, "volumes": Vec::from_iter(volumes), "containers": [{"name": "a", "image": image}]},
                "status": {"phase": phase, "containerStatuses": [{"name": "a", "state": {"waiting": {"reason": phase}}}]},
            });
            let found = of_pod(&serde_json::from_value(pod).unwrap(), &modes);
            assert_eq!(found.len(), usize::from(remedy.is_some()), "{paths}");
            for (finding, remedy) in found.iter().zip(remedy) {
                assert_eq!(finding.subject, "DaemonSet a/b");
                assert!(finding.remedy.contains(remedy), "{finding:?}");
            }
        }
    }
}
