//! Counts running pods and containers at each scrape of `/metrics`, under the kubelet's metric
//! names (`pkg/kubelet/metrics`). The module also has the gauges for the node's identity and
//! certificates, and the endpoint `/runningpods/`. A `PodView` is the node's current state of one
//! pod.

use caravel_exporter::prometheus::core::{Collector, Desc};
use caravel_exporter::prometheus::proto::MetricFamily;
use caravel_exporter::prometheus::{IntGauge, IntGaugeVec, Opts, PullingGauge};
use caravel_exporter::{MetricsError, Registry};
use caravel_node_state::metrics;
use caravel_node_state::pods::{PodView, Pods, is_static};
use serde_json::{Value, json};

/// Counts the pods, containers and volumes at each scrape.
pub(crate) struct PodCollector(pub Pods);

/// Registers `kubelet_node_name` and `kubernetes_build_info`, which common dashboards and alerts
/// join on.
pub(crate) fn register_identity(registry: &Registry, node: &str) -> Result<(), MetricsError> {
    let name =
        Opts::new("kubelet_node_name", "The node's name. Always 1.").const_label("node", node);
    let build = Opts::new("kubernetes_build_info", "The Kubernetes version. Always 1.");
    let labels = caravel_api::release::BUILD_LABELS.into_iter();
    let build = labels.fold(build, |build, (name, value)| build.const_label(name, value));
    for options in [name, build] {
        let gauge = IntGauge::with_opts(options).map_err(MetricsError::Register)?;
        gauge.set(1);
        registry.register(gauge)?;
    }
    Ok(())
}

/// Registers a gauge of the time until a certificate expires. `kind` is `client` or `server`, and
/// `expiry` is in Unix seconds.
pub(crate) fn register_certificate(
    registry: &Registry,
    kind: &str,
    expiry: Option<i64>,
) -> Result<(), MetricsError> {
    let Some(expiry) = expiry else {
        return Ok(());
    };
    let name = format!("kubelet_certificate_manager_{kind}_ttl_seconds");
    let ttl = move || (expiry - caravel_host::clock::machine_now().as_second()) as f64;
    let gauge = PullingGauge::new(name, "Time until the certificate expires.", Box::new(ttl));
    registry.register(gauge.map_err(MetricsError::Register)?)
}

/// Builds the response of `/runningpods/`. As in the kubelet's response, each pod has only its
/// identity and its running containers.
pub(crate) fn pod_list(pods: &Pods) -> Value {
    let mut items = Vec::new();
    for view in pods.list() {
        let running = view
            .containers
            .iter()
            .filter(|(_, container)| container.running);
        let containers = running
            .map(|(name, _)| json!({"name": name, "image": view.image(name), "resources": {}}));
        let containers = Vec::from_iter(containers);
        if !containers.is_empty() {
            let meta = &view.pod.metadata;
            let metadata = json!({"name": meta.name, "namespace": meta.namespace, "uid": view.uid});
            items.push(
                json!({"metadata": metadata, "spec": {"containers": containers}, "status": {}}),
            );
        }
    }
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

/// Builds the metrics of the pods that have not terminated, and of their volumes.
fn active_pod_metrics(pods: &Pods) -> caravel_exporter::prometheus::Result<Vec<MetricFamily>> {
    let gauge =
        |name: &str, help: &str, labels: &[&str]| IntGaugeVec::new(Opts::new(name, help), labels);
    let active = gauge(
        "kubelet_active_pods",
        "Admitted pods that have not terminated.",
        &["static"],
    )?;
    let volumes = gauge(
        "volume_manager_total_volumes",
        "Volumes that pods need, and that are set up.",
        &["plugin_name", "state"],
    )?;
    for view in pods.list() {
        // A pod is `cleaned` once its containers, IP address and volumes have been released.
        if view.cleaned || caravel_pod::status::is_terminal(&view.pod) {
            continue;
        }
        active
            .with_label_values(&[if is_static(&view.uid) { "true" } else { "" }])
            .inc();
        let no_ephemeral_containers = |_: &str| false;
        for volume in caravel_pod::volumes::used_with(&view.pod, &no_ephemeral_containers) {
            let gauge_for = |state| volumes.with_label_values(&[metrics::plugin(volume), state]);
            gauge_for("desired_state_of_world").inc();
            gauge_for("actual_state_of_world").add(view.volumes.contains_key(&volume.name).into());
        }
    }
    Ok([active.collect(), volumes.collect()].concat())
}

impl Collector for PodCollector {
    fn desc(&self) -> Vec<&Desc> {
        // The collected families carry their own descriptions.
        Vec::new()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let views = self.0.list();
        let running = |view: &&std::sync::Arc<PodView>| {
            view.containers
                .values()
                .filter(|container| container.running)
                .count()
        };
        let running_containers: usize = views.iter().map(|view| running(&view)).sum();
        let running_pods = views.iter().filter(|view| running(view) > 0).count();
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let mut families = active_pod_metrics(&self.0).unwrap_or_default();
        families.retain(|family| !family.get_metric().is_empty());
        let name = "kubelet_running_pods";
        if let Ok(gauge) = IntGauge::new(name, "Number of pods that have a running pod sandbox") {
            gauge.set(count(running_pods));
            families.extend(gauge.collect());
        }
        let containers = Opts::new(
            "kubelet_running_containers",
            "Number of containers currently running",
        );
        if let Ok(gauge) = IntGaugeVec::new(containers, &["container_state"]) {
            gauge
                .with_label_values(&["running"])
                .set(count(running_containers));
            families.extend(gauge.collect());
        }
        families
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_node_state::pods::ContainerView;

    #[test]
    fn running_pods_and_containers_are_counted() {
        let pods = Pods::default();
        // Each flag says whether one of the pod's containers is running.
        for (uid, containers) in [("a", vec![true, true, false]), ("b", vec![false])] {
            let view = |(index, running): (usize, bool)| {
                let container = ContainerView {
                    running,
                    ..ContainerView::default()
                };
                (index.to_string(), container)
            };
            pods.put(PodView {
                uid: uid.into(),
                containers: containers.into_iter().enumerate().map(view).collect(),
                ..PodView::default()
            });
        }
        let registry = Registry::new();
        register_identity(&registry, "n1").unwrap();
        registry.register(PodCollector(pods)).unwrap();
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        for line in [
            "kubelet_running_pods 1\n",
            "kubelet_node_name{node=\"n1\"} 1\n",
            "kubernetes_build_info{git_version=\"v1.37.0+caravel-",
            "kubelet_running_containers{container_state=\"running\"} 2\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
