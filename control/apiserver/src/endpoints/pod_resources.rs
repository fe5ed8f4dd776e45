//! `/metrics/resources`: the requests and limits of whole pods, as the scheduler sums them.
//!
//! Upstream: `pkg/scheduler/metrics/resources`.

use crate::connection::body::Body;
use crate::encoding::respond;
use caravel_api::{ApiError, Kind};
use caravel_exporter::text::{family, labels};
use caravel_pod::resources;
use caravel_store::Snapshot;
use caravel_store::Store;
use http::{Response, StatusCode};
use k8s_openapi::api::core::v1::Pod;
use std::fmt::Write as _;

const REQUEST: &str = "kube_pod_resource_request";
const LIMIT: &str = "kube_pod_resource_limit";

pub(crate) async fn serve(store: &Store) -> Result<Response<Body>, ApiError> {
    let text = caravel_state::with_snapshot(store, render).await?;
    Ok(respond::plain(
        StatusCode::OK,
        caravel_exporter::TEXT,
        text.into(),
    ))
}

fn render(snapshot: &Snapshot) -> String {
    let mut request_lines = String::new();
    let mut limit_lines = String::new();
    // Each metric starts with its HELP and TYPE lines.
    family(
        &mut request_lines,
        REQUEST,
        "gauge",
        "Resources that a pod requests.",
    );
    family(
        &mut limit_lines,
        LIMIT,
        "gauge",
        "Resource limits of a pod.",
    );
    for entry in snapshot.list(&Pod::resource_type().prefix(None)) {
        // This avoids `Entry::decode`, which caches its result: a scrape of all pods would evict
        // the objects that controllers use from that cache.
        let pod = caravel_codec::from_slice::<Pod>(&entry.json).ok();
        let pod = pod.filter(|pod| !caravel_pod::status::is_terminal(pod));
        let Some(spec) = pod.and_then(|pod| pod.spec) else {
            continue;
        };
        let priority = spec.priority.map(|priority| priority.to_string());
        let pod_labels = labels(&[
            ("namespace", &entry.meta.namespace),
            ("pod", &entry.meta.name),
            ("node", spec.node_name.as_deref().unwrap_or_default()),
            (
                "scheduler",
                spec.scheduler_name.as_deref().unwrap_or_default(),
            ),
            ("priority", priority.as_deref().unwrap_or_default()),
        ]);
        // `labels` puts a comma before every label, including the first.
        let pod_labels = pod_labels.trim_start_matches(',');
        for (output, name, amounts) in [
            (&mut request_lines, REQUEST, resources::requests(&spec)),
            (&mut limit_lines, LIMIT, resources::limits(&spec)),
        ] {
            for (resource, amount) in amounts.iter().filter(|(_, amount)| amount.milli() != 0) {
                let resource_labels = labels(&[("resource", resource), ("unit", unit(resource))]);
                let value = amount.milli() as f64 / 1e3;
                let _ = writeln!(output, "{name}{{{pod_labels}{resource_labels}}} {value}");
            }
        }
    }
    request_lines + &limit_lines
}

fn unit(resource: &str) -> &'static str {
    match resource {
        "cpu" => "cores",
        "memory" | "ephemeral-storage" => "bytes",
        _ if resource.starts_with("hugepages-") => "bytes",
        _ => "",
    }
}
