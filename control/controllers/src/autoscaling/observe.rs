//! Gathers what a decision needs: the target's scale, its pods, and each metric, a few at a time.

use crate::cluster::Cluster;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectName;
use futures::{StreamExt, stream};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use parking_lot::Mutex;

use super::api::{self, Api};
use super::decide::{First, Observed, first};
use super::selection::{self, Selectors};
use super::{Signals, sleep};
use crate::node::unreachable::has_lost_node;
use crate::workload::pods::is_active;

/// The number of one autoscaler's metrics that are read concurrently. All autoscalers share one identity, and so one
/// queue in the API server.
const AT_ONCE: usize = 4;
/// The timeout for all metrics together. It leaves the evaluation enough time to scale out by those that were read.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// Returns the path of the target's scale, and the observations. Metrics are read only if the size does not already
/// follow from the bounds.
pub async fn observe(
    api: &dyn Api,
    cluster: &Cluster,
    own: &ObjectName,
    hpa: Arc<HorizontalPodAutoscaler>,
    selectors: &Mutex<Selectors>,
    signals: &Signals,
) -> (Option<String>, Observed) {
    let mut seen = Observed {
        scale: Err(String::new()),
        pods: Ok(Vec::new()),
        readings: Vec::new(),
        services: Vec::new(),
        is_in_use: false,
        stranded: 0,
        hpa,
    };
    let path = match api::scale_path(api, &own.namespace, &seen.hpa.spec.scale_target_ref).await {
        Ok(path) => path,
        Err(error) => {
            seen.scale = Err(error);
            seen.services = sleep::services(cluster, &seen.hpa, None);
            return (None, seen);
        }
    };
    seen.scale = api::scale(api, &path)
        .await
        .map_err(|error| error.to_string());
    let Ok(scale) = &seen.scale else {
        seen.services = sleep::services(cluster, &seen.hpa, None);
        return (Some(path), seen);
    };
    let selector = selection::parse(&scale.selector);
    seen.pods = selector
        .as_ref()
        .map_err(Clone::clone)
        .and_then(|selector| {
            selectors.lock().insert(own, selector);
            let selectors = selectors.lock().trie();
            selection::pods(
                cluster,
                own,
                &seen.hpa,
                &scale.selector,
                selector,
                &selectors,
            )
        });
    if seen.hpa.spec.min_replicas == Some(0) {
        let active = seen.pods.iter().flatten().filter(|pod| is_active(pod));
        seen.stranded =
            caravel_host::blocking(|| active.filter(|pod| has_lost_node(cluster, pod)).count())
                as i32;
    }
    let usable = selector.as_ref().ok().filter(|_| seen.pods.is_ok());
    signals.watch(own, &seen.hpa, usable);
    if usable.is_some() {
        seen.services = caravel_host::blocking(|| sleep::services(cluster, &seen.hpa, usable));
    }
    seen.is_in_use = !seen.services.is_empty() && signals.is_in_use(own);
    let (Some(selector), First::Measure) = (usable, first(&seen, scale)) else {
        return (Some(path), seen);
    };
    let metrics = seen.hpa.spec.metrics.iter().flatten();
    let unread = Err("the metrics API did not respond in time".to_owned());
    seen.readings = vec![unread; metrics.clone().count()];
    let reads = Vec::from_iter(metrics.zip(&mut seen.readings).map(
        |(metric, reading)| async move {
            *reading = api::read(api, &own.namespace, selector, metric).await;
        },
    ));
    let reads = stream::iter(reads).buffer_unordered(AT_ONCE).count();
    let is_asleep = scale.asked == 0 || sleep::Sleep::of(&seen.hpa).is_asleep;
    let can_wake = is_asleep && !seen.services.is_empty();
    tokio::select! {
        _ = tokio::time::timeout(READ_TIMEOUT, reads) => {}
        // A slow metric must not delay the wake-up for a waiting request.
        () = signals.until_in_use(own), if can_wake => {}
    }
    seen.is_in_use |= !seen.services.is_empty() && signals.is_in_use(own);
    (Some(path), seen)
}
