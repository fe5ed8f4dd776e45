//! Finds add-ons that depend on something their nodes do not provide: another runtime's socket,
//! calls to a CNI plugin, or a kubelet process.
//!
//! Such an add-on installs without an error. It is recognized by the `hostPath` volumes or the
//! command of its pods.

use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Api, Kubeconfig, connect};
use caravel_net::node::POD_NETWORK;
use caravel_pod::status::{is_terminal, phase};
use k8s_openapi::api::core::v1::{Container, HostPathVolumeSource, Node, Pod, PodSpec};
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

/// Returns what was found before any error or timeout. If the user may not list nodes and pods,
/// another of doctor's checks reports that.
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
    let modes = PodNetworkModes::from_iter(nodes.items.into_iter().filter_map(name_and_mode));
    let pods = Api::<Pod>::all(client);
    let mut params = ListParams::default().limit(PAGE_SIZE);
    loop {
        let list = pods.list(&params).await?;
        for finding in list.items.iter().flat_map(|pod| of_pod(pod, &modes)) {
            let key = (finding.code, finding.subject.clone());
            found.entry(key).or_insert(finding);
        }
        match list.metadata.continue_ {
            Some(token) if !token.is_empty() => params = params.continue_token(&token),
            _ => return Ok(()),
        }
    }
}

fn name_and_mode(node: Node) -> Option<(String, String)> {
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

/// Runs three independent checks on a pod that has not terminated.
fn of_pod(pod: &Pod, modes: &PodNetworkModes) -> Vec<Finding> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    if is_terminal(pod) {
        return Vec::new();
    }
    let add_on = AddOn::new(pod, spec);
    let mode = spec.node_name.as_ref().and_then(|node| modes.get(node));
    let is_on_caravel = mode.is_none_or(|mode| mode != UPSTREAM_KUBELET);
    let mut found = Vec::new();
    if is_on_caravel {
        found.extend(add_on.check_runtime_socket());
    }
    if let (Some(node), Some(mode)) = (&spec.node_name, mode) {
        found.extend(add_on.check_cni_plugin(node, mode));
    }
    if is_on_caravel {
        found.extend(add_on.check_kubelet_process());
    }
    found
}

/// A pod that may belong to an add-on.
struct AddOn<'a> {
    pod: &'a Pod,
    spec: &'a PodSpec,
    host_paths: Vec<&'a HostPathVolumeSource>,
}

impl<'a> AddOn<'a> {
    fn new(pod: &'a Pod, spec: &'a PodSpec) -> Self {
        let volumes = spec.volumes.iter().flatten();
        let host_paths = Vec::from_iter(volumes.filter_map(|volume| volume.host_path.as_ref()));
        Self {
            pod,
            spec,
            host_paths,
        }
    }

    /// Reports a pod that mounts the socket of another container runtime.
    fn check_runtime_socket(&self) -> Option<Finding> {
        let is_running = phase(self.pod) == "Running";
        let (path, runtime) = missing_runtime_socket(&self.host_paths, is_running)?;
        let known_add_on = NEED_MORE_THAN_CRI
            .iter()
            .find(|(fragment, _)| self.has_image(fragment));
        let remedy = match known_add_on {
            Some((_, instead)) => format!("it needs more than the CRI: {instead}"),
            None => format!(
                "if it can use a CRI socket, as Falco, Datadog and crictl can, give it {CRI_SOCKET} by mounting the directory /run/caravel/cri (docs/operate/add-ons.md)"
            ),
        };
        let message = format!("mounts {path:.200}, but Caravel runs no containers with {runtime}");
        Some(self.notice("addon-runtime-socket", &message, &remedy))
    }

    /// Reports a pod that installs a CNI plugin that its node does not call, or that crashes.
    fn check_cni_plugin(&self, node: &str, mode: &str) -> Option<Finding> {
        let (kind, _) = self.workload();
        let mounts_cni_config = self
            .host_paths
            .iter()
            .any(|source| Path::new(&source.path).ends_with("cni/net.d"));
        if !mounts_cni_config || kind != "DaemonSet" {
            return None;
        }
        let has_image = |fragment: &str| self.has_image(fragment);
        let provides_whole_network = FULL_NETWORK_CNI_IMAGES.into_iter().any(has_image);
        if provides_whole_network && matches!(mode, "builtin" | "chained") {
            let message = format!("installs a pod network, but node {node} uses the built-in one");
            let remedy =
                "set `pod-network: cni` on the nodes, or uninstall it (docs/operate/add-ons.md)";
            return Some(self.notice("addon-cni-unused", &message, remedy));
        }
        if mode == "builtin" {
            let remedy = if CHAINABLE_CNI_IMAGES.into_iter().any(has_image) {
                "set `pod-network: chained` on the nodes (docs/operate/add-ons.md)"
            } else {
                "set `pod-network: cni` on the nodes if it is to be their network, or `chained` if it adds to the built-in one (docs/operate/add-ons.md)"
            };
            let message = format!("installs a CNI plugin, but node {node} calls none");
            return Some(self.notice("addon-cni-unused", &message, remedy));
        }
        // The node is Ready as soon as the CNI configuration exists. An init container often writes
        // that file, so readiness does not show that the plugin works.
        if !is_crashing(self.pod) {
            return None;
        }
        let message = format!(
            "installs a CNI plugin and keeps crashing on node {node}, where new pods may get no network"
        );
        let namespace = self.pod.metadata.namespace.as_deref().unwrap_or_default();
        let pod_name = self.pod.metadata.name.as_deref().unwrap_or_default();
        let remedy = format!(
            "see `kubectl logs -n {namespace} {pod_name}`. A common cause is an address range other than `cluster-cidr`"
        );
        Some(Finding {
            severity: Severity::Problem,
            ..self.notice("addon-cni-crashing", &message, &remedy)
        })
    }

    /// Reports a pod that needs a kubelet process.
    fn check_kubelet_process(&self) -> Option<Finding> {
        if !self.spec.containers.iter().any(searches_for_kubelet) {
            return None;
        }
        let message = "searches for a kubelet process, which Caravel does not have";
        let remedy = "install Longhorn with `csi.kubeletRootDir=/var/lib/kubelet`";
        Some(self.notice("addon-kubelet-process", message, remedy))
    }

    fn has_image(&self, fragment: &str) -> bool {
        let init_containers = self.spec.init_containers.iter().flatten();
        init_containers
            .chain(&self.spec.containers)
            .filter_map(|container| container.image.as_deref())
            .any(|image| image.contains(fragment))
    }

    /// Returns the kind and name of the pod's controller, or else of the pod itself. The Node that
    /// owns a mirror pod does not count as a controller.
    fn workload(&self) -> (&str, &str) {
        let metadata = &self.pod.metadata;
        let mut owners = metadata.owner_references.iter().flatten();
        match owners.find(|owner| owner.controller == Some(true) && owner.kind != "Node") {
            Some(owner) => (owner.kind.as_str(), owner.name.as_str()),
            None => ("Pod", metadata.name.as_deref().unwrap_or_default()),
        }
    }

    fn notice(&self, code: &'static str, message: &str, remedy: &str) -> Finding {
        let (kind, name) = self.workload();
        let namespace = self.pod.metadata.namespace.as_deref().unwrap_or_default();
        let subject = format!("{kind} {namespace}/{name}");
        Finding {
            severity: Severity::Notice,
            code,
            message: format!("{subject} {message}"),
            subject,
            remedy: remedy.to_owned(),
        }
    }
}

fn is_crashing(pod: &Pod) -> bool {
    let Some(status) = &pod.status else {
        return false;
    };
    let init_containers = status.init_container_statuses.iter().flatten();
    let main_containers = status.container_statuses.iter().flatten();
    init_containers.chain(main_containers).any(|container| {
        let state = container.state.clone().unwrap_or_default();
        let reason = state.waiting.and_then(|waiting| waiting.reason);
        let has_failed = state.terminated.is_some_and(|end| end.exit_code != 0);
        let has_failed_again = has_failed && container.restart_count > 0;
        reason.as_deref() == Some("CrashLoopBackOff") || has_failed_again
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
fn missing_runtime_socket<'a>(
    paths: &[&'a HostPathVolumeSource],
    is_running: bool,
) -> Option<(&'a str, &'static str)> {
    // `/var/run` is another name for `/run`.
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
        for (command, env_name, expected_count) in [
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
            let container = json!({"name": "a", "command": command, "env": [{"name": env_name}]});
            let pod = serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap();
            assert_eq!(
                of_pod(&pod, &PodNetworkModes::new()).len(),
                expected_count,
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
            // Caravel's socket is mounted too.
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
            // The pod runs, so the socket exists.
            (
                "/var/run/docker.sock:Socket",
                "runner",
                "builtin",
                "Running",
                None,
            ),
            // These paths only resemble those of a runtime's socket.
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
            if let Some(remedy) = remedy {
                let finding = &found[0];
                assert_eq!(finding.subject, "DaemonSet a/b");
                assert!(finding.remedy.contains(remedy), "{finding:?}");
            }
        }
    }
}
