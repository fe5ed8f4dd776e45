//! The node's counters and histograms, under the kubelet's names (`pkg/kubelet/metrics`).
//!
//! They are global to the process, so they keep counting when the agent restarts with new certificates.

pub mod runtime;

use std::sync::LazyLock;
use std::time::Instant;

use caravel_exporter::prometheus::core::Collector;
use caravel_exporter::prometheus::{
    DEFAULT_BUCKETS, HistogramOpts, HistogramVec, IntCounterVec, Opts,
};
use caravel_exporter::{MetricsError, Registry};
use k8s_openapi::api::core::v1::{Pod, Volume};

/// Histogram buckets in seconds, for operations that may include an image pull or a volume attachment.
const SLOW_BUCKETS: &[f64] = &[
    0.1, 0.25, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0,
];
const CANNOT_FAIL: &str = "the names, labels and buckets are constants";

pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub struct Metrics {
    pub started_pods: IntCounterVec,
    pub started_pods_errors: IntCounterVec,
    pub started_containers: IntCounterVec,
    pub started_containers_errors: IntCounterVec,
    pub terminated_containers: IntCounterVec,
    pub evictions: IntCounterVec,
    pub pod_start: HistogramVec,
    pub pod_start_total: HistogramVec,
    pub pod_worker: HistogramVec,
    pub relist: HistogramVec,
    pub relist_interval: HistogramVec,
    pub requests: IntCounterVec,
    pub request_duration: HistogramVec,
    operations: IntCounterVec,
    operation_errors: IntCounterVec,
    operation_duration: HistogramVec,
    cgroup_duration: HistogramVec,
    storage_duration: HistogramVec,
    storage_errors: IntCounterVec,
}

impl Metrics {
    #[expect(clippy::too_many_lines, reason = "a table of metrics")]
    fn new() -> Self {
        let counter = |name: &str, labels: &[&str], help: &str| {
            let counter = IntCounterVec::new(Opts::new(name, help), labels).expect(CANNOT_FAIL);
            // A series is exported only once it exists, so create it now, with the value 0.
            if labels.is_empty() {
                counter.with_label_values(NO_LABELS);
            }
            counter
        };
        let histogram = |name: &str, labels: &[&str], buckets: &[f64], help: &str| {
            let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
            let histogram = HistogramVec::new(options, labels).expect(CANNOT_FAIL);
            if labels.is_empty() {
                histogram.with_label_values(NO_LABELS);
            }
            histogram
        };
        let operation = &["operation_type"];
        Self {
            started_pods: counter(
                "kubelet_started_pods_total",
                &[],
                "Attempts to create a pod's sandbox.",
            ),
            started_pods_errors: counter(
                "kubelet_started_pods_errors_total",
                &[],
                "Failed attempts to create a pod's sandbox.",
            ),
            started_containers: counter(
                "kubelet_started_containers_total",
                &["container_type"],
                "Attempts to start a container.",
            ),
            started_containers_errors: counter(
                "kubelet_started_containers_errors_total",
                &["container_type", "code"],
                "Failed attempts to start a container.",
            ),
            terminated_containers: counter(
                "kubelet_terminated_containers_total",
                &["container_type", "exit_code", "reason"],
                "Containers that have terminated.",
            ),
            evictions: counter("kubelet_evictions", &["eviction_signal"], "Evicted pods."),
            pod_start: histogram(
                "kubelet_pod_start_duration_seconds",
                &[],
                SLOW_BUCKETS,
                "Time from when the node sees a pod until it is Running.",
            ),
            pod_start_total: histogram(
                "kubelet_pod_start_total_duration_seconds",
                &[],
                SLOW_BUCKETS,
                "Time from a pod's creation until it is Running.",
            ),
            pod_worker: histogram(
                "kubelet_pod_worker_duration_seconds",
                operation,
                DEFAULT_BUCKETS,
                "Time to reconcile a pod once.",
            ),
            relist: histogram(
                "kubelet_pleg_relist_duration_seconds",
                &[],
                DEFAULT_BUCKETS,
                "Time to read the states of a pod's containers.",
            ),
            relist_interval: histogram(
                "kubelet_pleg_relist_interval_seconds",
                &[],
                SLOW_BUCKETS,
                "Time between two such reads for one pod.",
            ),
            requests: counter(
                "rest_client_requests_total",
                &["code"],
                "API requests other than watches, by status code.",
            ),
            request_duration: histogram(
                "rest_client_request_duration_seconds",
                &[],
                DEFAULT_BUCKETS,
                "Latency of API requests other than watches.",
            ),
            operations: counter(
                "kubelet_runtime_operations_total",
                operation,
                "Calls of the container runtime.",
            ),
            operation_errors: counter(
                "kubelet_runtime_operations_errors_total",
                operation,
                "Failed calls of the container runtime.",
            ),
            operation_duration: histogram(
                "kubelet_runtime_operations_duration_seconds",
                operation,
                DEFAULT_BUCKETS,
                "Latency of the container runtime.",
            ),
            cgroup_duration: histogram(
                "kubelet_cgroup_manager_duration_seconds",
                operation,
                DEFAULT_BUCKETS,
                "Time to create, update or destroy a pod's cgroup and namespaces.",
            ),
            storage_duration: histogram(
                "storage_operation_duration_seconds",
                &["operation_name", "status", "volume_plugin"],
                SLOW_BUCKETS,
                "Time to set up the volumes of a pod, once for each volume.",
            ),
            storage_errors: counter(
                "storage_operation_errors_total",
                &["operation_name", "volume_plugin"],
                "Failed attempts to set up the volumes of a pod, once for each volume.",
            ),
        }
    }

    pub fn register(&self, registry: &Registry) -> Result<(), MetricsError> {
        fn all<C: Collector + Clone + 'static>(
            registry: &Registry,
            collectors: &[&C],
        ) -> Result<(), MetricsError> {
            collectors
                .iter()
                .try_for_each(|collector| registry.register((*collector).clone()))
        }
        let counters = [
            &self.started_pods,
            &self.started_pods_errors,
            &self.started_containers,
            &self.started_containers_errors,
            &self.terminated_containers,
            &self.evictions,
            &self.requests,
            &self.operations,
            &self.operation_errors,
            &self.storage_errors,
        ];
        let histograms = [
            &self.pod_start,
            &self.pod_start_total,
            &self.pod_worker,
            &self.relist,
            &self.relist_interval,
            &self.request_duration,
            &self.operation_duration,
            &self.cgroup_duration,
            &self.storage_duration,
        ];
        all(registry, &counters)?;
        all(registry, &histograms)
    }

    /// Records an attempt to set up a pod's volumes.
    pub fn mounted(&self, pod: &Pod, began: Instant, succeeded: bool) {
        let status = if succeeded { "success" } else { "fail-unknown" };
        for plugin_name in caravel_pod::volumes::used(pod).map(plugin) {
            observe(
                &self.storage_duration,
                &["volume_mount", status, plugin_name],
                began,
            );
            let errors = self
                .storage_errors
                .with_label_values(&["volume_mount", plugin_name]);
            errors.inc_by(u64::from(!succeeded));
        }
    }
}

pub const NO_LABELS: &[&str] = &[];

pub fn count(counter: &IntCounterVec, labels: &[&str]) {
    counter.with_label_values(labels).inc();
}

pub fn observe(histogram: &HistogramVec, labels: &[&str], began: Instant) {
    histogram
        .with_label_values(labels)
        .observe(began.elapsed().as_secs_f64());
}

/// The value of the label `container_type`.
pub fn container_type(pod: &Pod, name: &str) -> &'static str {
    let Some(spec) = &pod.spec else {
        return "container";
    };
    if spec
        .containers
        .iter()
        .any(|container| container.name == name)
    {
        "container"
    } else if spec
        .init_containers
        .iter()
        .flatten()
        .any(|container| container.name == name)
    {
        "init_container"
    } else {
        "ephemeral_container"
    }
}

/// The value of the label `volume_plugin`: the kubelet's name for the volume's type. All
/// PersistentVolumeClaims share one name, whatever their storage.
pub fn plugin(volume: &Volume) -> &'static str {
    let sources = [
        (volume.empty_dir.is_some(), "kubernetes.io/empty-dir"),
        (volume.projected.is_some(), "kubernetes.io/projected"),
        (volume.config_map.is_some(), "kubernetes.io/configmap"),
        (volume.secret.is_some(), "kubernetes.io/secret"),
        (volume.downward_api.is_some(), "kubernetes.io/downward-api"),
        (volume.host_path.is_some(), "kubernetes.io/host-path"),
        (volume.nfs.is_some(), "kubernetes.io/nfs"),
        (volume.csi.is_some(), "kubernetes.io/csi"),
        (volume.image.is_some(), "kubernetes.io/image"),
        (
            volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some(),
            "kubernetes.io/persistent-volume",
        ),
    ];
    sources
        .into_iter()
        .find(|(is_set, _)| *is_set)
        .map_or("unknown", |(_, name)| name)
}
