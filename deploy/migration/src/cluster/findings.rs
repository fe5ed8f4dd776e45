//! Checks a k3s or kubeadm cluster before its migration to Caravel. It reports which objects are
//! carried over, which components Caravel replaces, which workloads or data are lost, and what
//! blocks the migration. It does no I/O.

use super::export::{CONTROL_PLANE, CRDS, Export};
use super::helm;
use super::object::{Object, text};
use super::selection::{Component, HELM_CHARTS, Selection, source_manifest};
use crate::installation::Installation;
use crate::report::{Report, Section};
use caravel_pod::status::is_terminal_phase;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

/// The first minor version of Kubernetes with ValidatingAdmissionPolicy, which the migration uses
/// to block writes during the export.
const OLDEST_MINOR: u32 = 30;
const VOLUME_SOURCES: [&str; 4] = ["csi", "hostPath", "local", "nfs"];

/// Checks the cluster's version, servers and nodes, and reports the kinds that Caravel lacks.
/// `export` has the objects that were read from the old cluster.
pub fn of_machines(export: &Export, report: &mut Report) {
    let newest: u32 = caravel_api::release::MINOR.parse().unwrap_or(u32::MAX);
    if !(OLDEST_MINOR..=newest).contains(&export.minor) {
        let message = format!(
            "The cluster must run Kubernetes 1.{OLDEST_MINOR} to 1.{newest}. Upgrade it, or use a newer Caravel."
        );
        report.add(
            Section::Blocker,
            format!("Kubernetes 1.{}", export.minor),
            message,
        );
    }
    let (servers, running) = (export.servers().len(), export.api_urls().len());
    if servers != running {
        let message = "Every server must be running, and must be a Node with the control-plane label. Start or remove the others.";
        report.add(
            Section::Blocker,
            format!("{servers} such Nodes, {running} API servers"),
            message,
        );
    }
    for node in export.all("nodes") {
        let runtime = node.text("/status/nodeInfo/containerRuntimeVersion");
        if !runtime.starts_with("containerd:")
            || node.text("/status/nodeInfo/operatingSystem") != "linux"
        {
            report.add(
                Section::Blocker,
                node,
                "Only Linux nodes with containerd can move. Drain and delete these.",
            );
        }
        if node.label("node-role.kubernetes.io/etcd").is_some()
            && node.label(CONTROL_PLANE).is_none()
        {
            report.add(
                Section::Blocker,
                node,
                "A server that runs only etcd cannot move. Enable its control plane first.",
            );
        }
        let mut conditions = node.items("/status/conditions").iter();
        if !conditions
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        {
            let message = "These nodes are not ready. Their pods run nowhere else until you migrate or delete them.";
            report.add(Section::Warning, node, message);
        }
    }
    for object in &export.unserved {
        report.add(
            Section::Warning,
            object,
            "Caravel does not have these kinds, so their objects do not move.",
        );
    }
}

/// Checks the exported objects. `selection` divides them into those that are `kept`, and those that
/// belong to a component that Caravel has `replaced`. `dns` is the cluster IP of Caravel's DNS.
pub fn of_objects(
    selection: &Selection,
    installation: &Installation,
    dns: Option<IpAddr>,
    report: &mut Report,
) {
    let mut counts = BTreeMap::<&str, usize>::new();
    for object in &selection.kept {
        *counts.entry(&object.resource).or_default() += 1;
        match object.resource.as_str() {
            "pods" => of_pod(object, installation, report),
            "persistentvolumes" => of_volume(object, installation, report),
            "jobs.batch" if has_active_pods(object) => {
                report.add(Section::StoppedOrLost, object, "These Jobs are running. Their pods are stopped, which counts as a failure. Let them finish first.");
            }
            CRDS if !serves_a_version(object) => {
                report.add(Section::Blocker, object, "These CRDs serve no version, so their objects cannot be exported. Set `served: true` on a version, or delete them.");
            }
            "plans.upgrade.cattle.io" => {
                report.add(
                    Section::Blocker,
                    object,
                    "These Plans would install k3s again. Delete them.",
                );
            }
            "services" if occupies_dns_ip(object, dns) => {
                report.add(Section::Blocker, object, "Cluster DNS needs this Service's cluster IP. Create the Service again with another.");
            }
            _ => {}
        }
    }
    for (resource, count) in counts {
        report.add(
            Section::CarriedOver,
            format!("{count:>6} {resource}"),
            "These objects keep their UIDs, status and field ownership.",
        );
    }
    let mut replaced = BTreeMap::<Component, usize>::new();
    for (component, object) in &selection.replaced {
        *replaced.entry(*component).or_default() += 1;
        // The charts that k3s bundles need no warning, unless Traefik keeps running.
        let needs_no_warning = source_manifest(object) == Some("gateway-api-crd")
            || (source_manifest(object) == Some("traefik") && selection.traefik_users.is_empty());
        if object.resource == HELM_CHARTS && !needs_no_warning {
            let message = "The releases of HelmCharts keep running, but Caravel has no Helm controller. Upgrade them with these commands.";
            report.add(Section::Warning, helm::command(object), message);
        }
    }
    for (component, count) in replaced {
        report.add(
            Section::Replaced,
            format!("{count} objects"),
            replacement(component),
        );
    }
    for user in &selection.traefik_users {
        let message = "Only Traefik understands these objects, so it keeps running, and the built-in Ingress proxy is turned off.";
        report.add(Section::Warning, user, message);
    }
}

fn has_active_pods(job: &Object) -> bool {
    let active = job.json["status"]["active"].as_u64();
    active.is_some_and(|count| count > 0)
}

fn occupies_dns_ip(service: &Object, dns: Option<IpAddr>) -> bool {
    service.name() != "kube-dns"
        && dns.is_some_and(|ip| ip.to_string() == service.text("/spec/clusterIP"))
}

fn serves_a_version(crd: &Object) -> bool {
    let mut versions = crd.items("/spec/versions").iter();
    versions.any(|version| version["served"] == true)
}

/// Describes an old component and what replaces it, for the report's list of replaced components.
fn replacement(component: Component) -> &'static str {
    match component {
        Component::ControlPlane => "The control plane, by Caravel's servers.",
        Component::CoreDns => {
            "CoreDNS, by DNS on each node. Put your changes to the Corefile into the ConfigMap kube-dns."
        }
        Component::HelmController => "The Helm controller, by the helm command.",
        Component::KubeProxy => "kube-proxy, by each node's nftables rules.",
        Component::LocalPath => "local-path-provisioner, by the built-in provisioner.",
        Component::MetricsServer => "metrics-server, by the built-in Metrics API.",
        Component::ServiceLb => "ServiceLB, by the built-in load balancer.",
        Component::Traefik => {
            "Traefik, by the built-in Ingress proxy, which serves the class traefik."
        }
    }
}

/// Whether `path` is in the old installation's state or storage directories, which `caravel migrate
/// finish` deletes.
fn is_deleted_by_finish(path: &str, installation: &Installation) -> bool {
    let mut trees = installation
        .state()
        .into_iter()
        .chain(installation.storage.clone());
    trees.any(|tree| Path::new(path).starts_with(tree))
}

/// Whether `path` is in one of k3s's local volumes, which the migration moves to another directory.
fn is_in_moved_volume(path: &str, installation: &Installation) -> bool {
    let Some(storage) = installation.storage.as_deref() else {
        return false;
    };
    // The parent is tested, because the storage directory itself is not a volume.
    let parent = Path::new(path).parent();
    parent.is_some_and(|parent| parent.starts_with(storage))
}

fn of_pod(pod: &Object, installation: &Installation, report: &mut Report) {
    if is_terminal_phase(pod.text("/status/phase")) {
        return;
    }
    if pod.owners().is_empty() {
        let message = match pod.text("/spec/restartPolicy") {
            "Never" => "These pods have no controller and never restart, so they fail.",
            _ => "These pods have no controller. They are stopped, and start again on their nodes.",
        };
        report.add(Section::StoppedOrLost, pod, message);
    }
    for volume in pod.items("/spec/volumes") {
        let path = text(volume, "/hostPath/path");
        if volume.get("emptyDir").is_some() {
            let subject = format!("{pod}: {}", text(volume, "/name"));
            report.add(
                Section::StoppedOrLost,
                subject,
                "These emptyDir volumes start empty.",
            );
        } else if is_in_moved_volume(path, installation) {
            let message = "These directories are renamed, so the pods would not find their data. Mount them through a PersistentVolume.";
            report.add(Section::Blocker, format!("{pod}: {path}"), message);
        } else if is_deleted_by_finish(path, installation) || path.ends_with("containerd.sock") {
            let message = "These pods mount files of the old installation, which stop changing, and which `finish` deletes.";
            report.add(Section::Warning, format!("{pod}: {path}"), message);
        }
    }
}

fn of_volume(volume: &Object, installation: &Installation, report: &mut Report) {
    if !VOLUME_SOURCES
        .iter()
        .any(|source| volume.json["spec"].get(source).is_some())
    {
        report.add(Section::Blocker, volume, "Caravel mounts only CSI, hostPath, local and NFS volumes. Move this data to one of those.");
    }
    if volume.json["spec"].get("csi").is_some() {
        let message = "If these drivers keep their data in this cluster, as Longhorn and Rook do, first stop the workloads that use them. Their servers stop with each machine.";
        let driver = volume.text("/spec/csi/driver");
        if report
            .subjects(Section::Warning)
            .all(|known| known != driver)
        {
            report.add(Section::Warning, driver, message);
        }
    }
    let paths = ["/spec/local/path", "/spec/hostPath/path"].map(|pointer| volume.text(pointer));
    if paths
        .iter()
        .any(|path| is_deleted_by_finish(path, installation))
    {
        report.add(
            Section::Blocker,
            volume,
            "These volumes are in directories that `finish` deletes. Move them elsewhere.",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::selection::select;
    use crate::cluster::selection::tests::{installation, object};
    use crate::installation::Distribution;

    fn sections(report: &Report) -> Vec<Section> {
        let all = [Section::StoppedOrLost, Section::Warning, Section::Blocker].into_iter();
        all.filter(|section| report.subjects(*section).next().is_some())
            .collect()
    }

    #[test]
    fn an_object_is_reported_if_the_migration_harms_it() {
        // Each line is `RESOURCE [NAMESPACE/]NAME YAML`. `ADDON=NAME` stands for the annotations of
        // an object that k3s applied from its manifest NAME.
        for (line, expected) in [
            ("pods a/bare", Some(Section::StoppedOrLost)),
            ("pods a/done {status: {phase: Succeeded}}", None),
            ("pods a/b {metadata: {ownerReferences: [{uid: c}]}}", None),
            (
                "pods a/b {metadata: {ownerReferences: [{uid: c}]}, spec: {volumes: [{emptyDir: {}}]}}",
                Some(Section::StoppedOrLost),
            ),
            (
                "pods a/b {metadata: {ownerReferences: [{uid: c}]}, spec: {volumes: [{hostPath: {path: /var/lib/rancher/k3s/agent/etc}}]}}",
                Some(Section::Warning),
            ),
            (
                "pods a/b {metadata: {ownerReferences: [{uid: c}]}, spec: {volumes: [{hostPath: {path: /var/lib/rancher/k3s/storage/a}}]}}",
                Some(Section::Blocker),
            ),
            (
                "persistentvolumes a {spec: {csi: {driver: b}}}",
                Some(Section::Warning),
            ),
            (
                "jobs.batch a/b {status: {active: 1}}",
                Some(Section::StoppedOrLost),
            ),
            ("jobs.batch a/b {status: {succeeded: 1}}", None),
            // The migration moves this local volume, so it is not deleted.
            (
                "persistentvolumes a {spec: {local: {path: /var/lib/rancher/k3s/storage/pvc-1}}}",
                None,
            ),
            (
                "persistentvolumes a {spec: {local: {path: /var/lib/rancher/k3s/server/a}}}",
                Some(Section::Blocker),
            ),
            (
                "persistentvolumes a {spec: {hostPath: {path: /var/lib/rancher/k3s/storage}}}",
                Some(Section::Blocker),
            ),
            (
                "persistentvolumes a {spec: {iscsi: {}}}",
                Some(Section::Blocker),
            ),
            (
                "customresourcedefinitions.apiextensions.k8s.io a {spec: {versions: [{served: false}]}}",
                Some(Section::Blocker),
            ),
            (
                "customresourcedefinitions.apiextensions.k8s.io a {spec: {versions: [{served: false}, {served: true}]}}",
                None,
            ),
            ("plans.upgrade.cattle.io a/b", Some(Section::Blocker)),
            // This is the IP of Caravel's DNS.
            (
                "services a/b {spec: {clusterIP: 10.43.0.10}}",
                Some(Section::Blocker),
            ),
            (
                "helmcharts.helm.cattle.io kube-system/a",
                Some(Section::Warning),
            ),
            (
                "helmcharts.helm.cattle.io kube-system/traefik {metadata: {annotations: {ADDON=traefik}}}",
                None,
            ),
        ] {
            let installation = installation(Distribution::K3s);
            let selection = select(vec![object(line)], &installation);
            let mut report = Report::default();
            of_objects(
                &selection,
                &installation,
                Some([10, 43, 0, 10].into()),
                &mut report,
            );
            assert_eq!(sections(&report), Vec::from_iter(expected), "{line}");
        }
    }

    #[test]
    fn every_server_must_be_running_a_supported_release() {
        let node = "nodes a {metadata: {labels: {node-role.kubernetes.io/control-plane: ''}}, status: {conditions: [{type: Ready, status: 'True'}], \
            nodeInfo: {containerRuntimeVersion: 'containerd://2', operatingSystem: linux}}}";
        let slice = "endpointslices.discovery.k8s.io default/kubernetes {endpoints: [{addresses: [192.0.2.1]}], ports: [{port: 6443}]}";
        let docker = node.replace("containerd", "docker");
        for (minor, lines, is_blocked) in [
            (30, &[node, slice][..], false),
            // The release is too old.
            (29, &[node, slice], true),
            // There are two server Nodes, but only one API server is running.
            (30, &[node, node, slice], true),
            (30, &[docker.as_str(), slice], true),
        ] {
            let export = Export {
                minor,
                objects: lines.iter().copied().map(object).collect(),
                unserved: Vec::new(),
            };
            let mut report = Report::default();
            of_machines(&export, &mut report);
            assert_eq!(report.is_blocked(), is_blocked, "{minor} {lines:?}");
        }
    }
}
