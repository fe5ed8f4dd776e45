//! Finds objects, labels and annotations that configure a component bundled with k3s, such as
//! Traefik or CoreDNS, and have no effect in Caravel.
//!
//! Such a setting is not reported if Caravel's replacement for the component is disabled, or if the
//! original component runs as an add-on. The latter can only be checked if the requesting user may
//! list the workloads of all namespaces.
//!
//! A `Scan` is one run of the health checks.

use crate::object::{AnyObject, Object, StringMap};
use crate::report::Finding;
use crate::scan::Scan;
use caravel_api::storage::LOCAL_PATH;
use caravel_store::Entry;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::sync::Arc;

const WORKLOADS: [&str; 2] = ["deployments.apps", "daemonsets.apps"];
const HELM_CONTROLLERS: [&str; 2] = ["rancher/helm-controller", "k3s-io/helm-controller"];
const HELM_KINDS: [&str; 2] = [
    "helmcharts.helm.cattle.io",
    "helmchartconfigs.helm.cattle.io",
];
const TRAEFIK_GROUPS: [&str; 2] = ["traefik.io", "traefik.containo.us"];
/// The Traefik resources that are reported. Middlewares are left out, because a Middleware takes
/// effect only through one of these resources or through an Ingress. If an Ingress uses a
/// Middleware, Caravel rejects the requests for that Ingress, and reports it separately.
const TRAEFIK_KINDS: [&str; 5] = [
    "ingressroutes",
    "ingressroutetcps",
    "ingressrouteudps",
    "tlsoptions",
    "tlsstores",
];
const SERVICE_LB_LABELS: [&str; 2] = [
    "svccontroller.k3s.cattle.io/enablelb",
    "svccontroller.k3s.cattle.io/lbpool",
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigMap {
    data: StringMap,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WorkloadSpec {
    template: Template,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Template {
    spec: PodSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodSpec {
    containers: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    image: String,
    env: Vec<Variable>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Variable {
    name: String,
    value: Option<String>,
}

/// An object, and the sentence that says what to do about it.
type IgnoredSetting<'a> = (&'a Arc<Entry>, String);

pub(crate) fn check(scan: &Scan<'_>) {
    // Which of Caravel's replacements are enabled.
    let built_ins = scan.request.built_ins;
    let mut ignored = [of_helm_controller(scan), of_flannel(scan)].concat();
    if built_ins.dns {
        let cause = "Cluster DNS has no Corefile. Put stub zones and fixed hosts in the ConfigMap kube-dns, or set `disable: [dns]` and install CoreDNS.";
        ignored.extend(config_map(scan, "coredns-custom", cause));
        ignored.extend(config_map(scan, "coredns", cause));
    }
    if built_ins.ingress {
        ignored.extend(of_traefik(scan));
    }
    if built_ins.load_balancer {
        ignored.extend(of_service_lb(scan));
    }
    if built_ins.local_storage {
        ignored.extend(of_local_path(scan));
        check_second_provisioner(scan);
    }
    for (entry, cause) in ignored {
        scan.add(Finding::warning(&scan.reference(entry), "NoEffect", cause));
    }
}

fn of_helm_controller<'a>(scan: &Scan<'a>) -> Vec<IgnoredSetting<'a>> {
    let cause = "Caravel has no Helm controller. Manage the release with Helm.";
    let charts = HELM_KINDS.iter().flat_map(|resource| scan.list(resource));
    let ignored = charts.map(|entry| (entry, cause.to_owned()));
    unless_installed(scan, &HELM_CONTROLLERS, ignored.collect())
}

fn of_flannel<'a>(scan: &Scan<'a>) -> Vec<IgnoredSetting<'a>> {
    let key = "flannel.alpha.coreos.com/public-ip-overwrite";
    let ignored = annotated(
        scan,
        "nodes",
        key,
        "Set the node's node-external-ip instead.",
    );
    unless_installed(scan, &["flannel"], ignored)
}

fn of_traefik<'a>(scan: &Scan<'a>) -> Vec<IgnoredSetting<'a>> {
    let prefix = "traefik.ingress.kubernetes.io/service.";
    let mut ignored = annotated(
        scan,
        "services",
        prefix,
        "Use the equivalent of ingress-nginx on the Ingress.",
    );
    let cause = "Traefik is not installed. Use an Ingress or an HTTPRoute, or install Traefik.";
    for group in TRAEFIK_GROUPS {
        for plural in TRAEFIK_KINDS {
            let resource = format!("{plural}.{group}");
            ignored.extend(scan.list(&resource).map(|entry| (entry, cause.to_owned())));
        }
    }
    unless_installed(scan, &["traefik"], ignored)
}

fn of_service_lb<'a>(scan: &Scan<'a>) -> Vec<IgnoredSetting<'a>> {
    let labelled = |entry: &'a Arc<Entry>| {
        let labels = &entry.meta.labels;
        let key = SERVICE_LB_LABELS
            .into_iter()
            .find(|key| labels.contains_key(*key))?;
        let cause = format!(
            "The label {key} is not read: Services are published on every node without the label node.kubernetes.io/exclude-from-external-load-balancers."
        );
        Some((entry, cause))
    };
    let objects = scan.list("nodes").chain(scan.list("services"));
    objects.filter_map(labelled).collect()
}

fn of_local_path<'a>(scan: &Scan<'a>) -> Vec<IgnoredSetting<'a>> {
    let cause =
        "The built-in provisioner does not read it. Set nodePath in the StorageClass's parameters.";
    let mut ignored = Vec::from_iter(config_map(scan, "local-path-config", cause));
    for (resource, key) in [
        ("storageclasses.storage.k8s.io", "defaultVolumeType"),
        ("persistentvolumeclaims", "volumeType"),
    ] {
        for (entry, object) in scan.objects_containing::<AnyObject>(resource, key) {
            let value = object.metadata.annotations.get(key);
            if value.is_some_and(|value| value.eq_ignore_ascii_case("hostPath")) {
                let cause = format!(
                    "The annotation {key} is not read: the built-in provisioner makes only local volumes."
                );
                ignored.push((entry, cause));
            }
        }
    }
    ignored
}

/// Reports an installed local-path provisioner that has the name of the built-in one. Without
/// `PROVISIONER_NAME`, it has that name by default.
fn check_second_provisioner(scan: &Scan<'_>) {
    for (entry, provisioner_name) in workloads_with_image(scan, "local-path-provisioner") {
        if provisioner_name.is_none_or(|name| name == LOCAL_PATH) {
            let cause = "The built-in provisioner has the same name, and takes its claims. Set `disable: [local-storage]` on the servers.";
            scan.add(Finding::warning(
                &scan.reference(entry),
                "ProvisionerConflict",
                cause,
            ));
        }
    }
}

fn config_map<'a>(scan: &Scan<'a>, name: &str, cause: &str) -> Option<IgnoredSetting<'a>> {
    let entry = scan.get("configmaps", "kube-system", name)?;
    let ConfigMap { data } = scan.parse(entry)?;
    (!data.is_empty()).then(|| (entry, cause.to_owned()))
}

/// The objects with an annotation whose key starts with `prefix`.
fn annotated<'a>(
    scan: &Scan<'a>,
    resource: &str,
    prefix: &str,
    remedy: &str,
) -> Vec<IgnoredSetting<'a>> {
    let objects = scan
        .objects_containing::<AnyObject>(resource, prefix)
        .into_iter();
    let ignored = objects.filter_map(|(entry, object)| {
        let mut keys = object.metadata.annotations.keys();
        let key = keys.find(|key| key.starts_with(prefix))?;
        Some((entry, format!("The annotation {key} is not read. {remedy}")))
    });
    ignored.collect()
}

/// Returns `ignored`, or nothing if a workload runs one of the images, or if the user cannot see
/// all workloads.
fn unless_installed<'a>(
    scan: &Scan<'a>,
    images: &[&str],
    ignored: Vec<IgnoredSetting<'a>>,
) -> Vec<IgnoredSetting<'a>> {
    let has_no_effect = !ignored.is_empty()
        && scan.request.namespace.is_none()
        && WORKLOADS
            .iter()
            .all(|resource| scan.listable_kind(resource).is_some())
        && images
            .iter()
            .all(|image| workloads_with_image(scan, image).is_empty());
    if has_no_effect { ignored } else { Vec::new() }
}

/// The workloads with an image whose repository ends with `suffix`, each with that container's
/// `PROVISIONER_NAME`.
fn workloads_with_image<'a>(
    scan: &Scan<'a>,
    suffix: &str,
) -> Vec<(&'a Arc<Entry>, Option<String>)> {
    let mut found = Vec::new();
    for resource in WORKLOADS {
        for (entry, workload) in
            scan.objects_containing::<Object<WorkloadSpec, IgnoredAny>>(resource, suffix)
        {
            for container in workload.spec.template.spec.containers {
                if repository(&container.image).ends_with(suffix) {
                    let mut variables = container.env.into_iter();
                    let name = variables.find(|variable| variable.name == "PROVISIONER_NAME");
                    found.push((entry, name.and_then(|variable| variable.value)));
                }
            }
        }
    }
    found
}

/// The image without its tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}
