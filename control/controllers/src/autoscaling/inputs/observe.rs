//! Gathers the inputs for one evaluation of a HorizontalPodAutoscaler: its target's scale, the
//! target's pods, and its metrics.
//!
//! A target with `minReplicas: 0` is *asleep* while it has no pod, and the Ingress proxies then
//! hold its requests. A request marks the target as *in use*, which wakes it without waiting for
//! metrics.

use crate::cluster::Cluster;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectName;
use futures::{StreamExt, stream};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use parking_lot::Mutex;

use super::selection::{self, Selectors};
use crate::autoscaling::api::{self, Api};
use crate::autoscaling::decide::{Observed, Precheck, precheck};
use crate::autoscaling::{Signals, sleep};
use crate::node::unreachable::has_lost_node;
use crate::workload::pods::is_active;

/// The number of one autoscaler's metrics that are read concurrently. It is low because all
/// autoscalers use one service account, and so share one flow control queue in the API server.
const CONCURRENT_READS: usize = 4;
/// The timeout for all metrics together. After it, the evaluation still has time to scale out based
/// on the metrics that were read.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// Returns the URL path of the target's `scale` subresource, and the observations. Metrics are not
/// read if the new size is known without them, for example because the target is below
/// `minReplicas`.
pub async fn observe(
    api: &dyn Api,
    cluster: &Cluster,
    name: &ObjectName,
    hpa: Arc<HorizontalPodAutoscaler>,
    selectors: &Mutex<Selectors>,
    signals: &Signals,
) -> (Option<String>, Observed) {
    // The fields are filled in step by step. If a step fails, the later ones keep these values.
    let mut observed = Observed {
        // Step 1 always overwrites this placeholder.
        scale: Err(String::new()),
        pods: Ok(Vec::new()),
        readings: Vec::new(),
        waking_services: Vec::new(),
        is_in_use: false,
        pods_on_unreachable_nodes: 0,
        hpa,
    };
    // Step 1: read the target's scale. If that fails, only the Services are filled in, from the
    // list that an earlier evaluation stored in the autoscaler.
    let path =
        match api::scale_path(api, &name.namespace, &observed.hpa.spec.scale_target_ref).await {
            Ok(path) => path,
            Err(error) => {
                observed.scale = Err(error);
                observed.waking_services = sleep::services(cluster, &observed.hpa, None);
                return (None, observed);
            }
        };
    observed.scale = api::scale(api, &path)
        .await
        .map_err(|error| error.to_string());
    let Ok(scale) = &observed.scale else {
        observed.waking_services = sleep::services(cluster, &observed.hpa, None);
        return (Some(path), observed);
    };
    // Step 2: find the target's pods, and the Services that route only to them.
    let selector = selection::parse(&scale.selector);
    observed.pods = selector
        .as_ref()
        .map_err(Clone::clone)
        .and_then(|selector| {
            // `selection::pods` fails if another autoscaler selects any of the same pods. It finds
            // those autoscalers in `trie`, an index of the selectors of all autoscalers.
            selectors.lock().insert(name, selector);
            let trie = selectors.lock().trie();
            selection::pods(
                cluster,
                name,
                &observed.hpa,
                &scale.selector,
                selector,
                &trie,
            )
        });
    // Count the pods on unreachable nodes. If there are no others, a request must add a pod.
    if observed.hpa.spec.min_replicas == Some(0) {
        let active = observed.pods.iter().flatten().filter(|pod| is_active(pod));
        observed.pods_on_unreachable_nodes =
            caravel_host::blocking(|| active.filter(|pod| has_lost_node(cluster, pod)).count())
                as i32;
    }
    // The selector is usable if it is valid, and its pods could be listed without a conflict.
    let usable_selector = match &selector {
        Ok(selector) if observed.pods.is_ok() => Some(selector),
        _ => None,
    };
    // Let the nodes' reports about these pods' CPU load trigger an early evaluation.
    signals.subscribe_to_cpu_reports(name, &observed.hpa, usable_selector);
    if usable_selector.is_some() {
        observed.waking_services =
            caravel_host::blocking(|| sleep::services(cluster, &observed.hpa, usable_selector));
    }
    observed.is_in_use = !observed.waking_services.is_empty() && signals.is_in_use(name);
    // Step 3: read the metrics, unless `precheck` can decide the size without them.
    let needs_metrics = matches!(precheck(&observed, scale), Precheck::Measure);
    let Some(selector) = usable_selector else {
        return (Some(path), observed);
    };
    if !needs_metrics {
        return (Some(path), observed);
    }
    let metrics = observed.hpa.spec.metrics.iter().flatten();
    // Each read replaces its placeholder, so the finished reads are kept if the rest are cancelled.
    let unread = Err("the metrics API did not respond in time".to_owned());
    observed.readings = vec![unread; metrics.clone().count()];
    let reads = Vec::from_iter(metrics.zip(&mut observed.readings).map(
        |(metric, reading)| async move {
            *reading = api::read(api, &name.namespace, selector, metric).await;
        },
    ));
    // `count` only drives the stream to its end.
    let read_all = stream::iter(reads)
        .buffer_unordered(CONCURRENT_READS)
        .count();
    let is_asleep = scale.spec_replicas == 0 || sleep::Sleep::of(&observed.hpa).is_asleep;
    let can_wake = is_asleep && !observed.waking_services.is_empty();
    tokio::select! {
        _ = tokio::time::timeout(READ_TIMEOUT, read_all) => {}
        // A slow metric must not delay the wake-up for a waiting request.
        () = signals.until_in_use(name), if can_wake => {}
    }
    // A request may have arrived while the metrics were read.
    if !observed.waking_services.is_empty() && signals.is_in_use(name) {
        observed.is_in_use = true;
    }
    (Some(path), observed)
}
