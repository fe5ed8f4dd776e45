//! Finds the workloads whose new pods would be rejected after an upgrade to this binary. The check
//! builds a pod from each workload's template, and passes the pod to an in-process API server,
//! which applies defaults, built-in admission and validation.
//!
//! Quotas, webhooks and admission policies are left out: they do not depend on the release, and the
//! check must not call external services.

use super::discovery::{Pages, Served, items, text};
use super::objects::{is_from_template, subject};
use super::report::{Report, Severity};
use caravel_api::kinds::KINDS;
use caravel_api::{Kind as _, ResourceType};
use caravel_apiserver::OfflineServer;
use caravel_registry::support;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

/// The kinds that pod admission reads. Their objects are copied into the in-process API server.
const READ_BY_ADMISSION: [&str; 6] = [
    "LimitRange",
    "Namespace",
    "PodPreset",
    "PriorityClass",
    "RuntimeClass",
    "ServiceAccount",
];

pub async fn check(
    client: &kube::Client,
    served: &Served,
    report: &mut Report,
) -> anyhow::Result<()> {
    let server = OfflineServer::new().await?;
    let kinds = KINDS
        .iter()
        .copied()
        .filter(|kind| kind.is_storage_version() && served.has(kind));
    let admission_kinds = kinds
        .clone()
        .filter(|kind| READ_BY_ADMISSION.contains(&kind.kind.as_str()));
    for kind in admission_kinds {
        let mut pages = Pages::of(kind);
        while let Some(page) = pages.next(client).await? {
            for mut object in page {
                object["apiVersion"] = kind.api_version().into();
                object["kind"] = kind.kind.as_str().into();
                server.load(kind, &object).await?;
            }
        }
    }
    // `pod_in` returns the JSON pointer to a kind's pod template. For a Pod, the pointer is empty.
    let workload_kinds =
        kinds.filter(|kind| support::pod_in(kind).is_some_and(|pointer| !pointer.is_empty()));
    for kind in workload_kinds {
        let mut pages = Pages::of(kind);
        while let Some(page) = pages.next(client).await? {
            for workload in page {
                if let Some(pod) = next_pod(kind, &workload)
                    && let Err(refusal) =
                        Box::pin(server.try_create(Pod::resource_type(), pod)).await
                {
                    let why = format!("its new pods are refused: {}", refusal.message);
                    report.add(
                        Severity::Change,
                        "pod-refused",
                        subject(kind, &workload),
                        why,
                    );
                }
            }
        }
    }
    Ok(())
}

/// Builds the pod that `workload` would create next. Returns `None` if the workload creates no more
/// pods, or if it was itself created from its owner's template, which is checked instead.
fn next_pod(kind: &ResourceType, workload: &Value) -> Option<Value> {
    let is_finished = items(&workload["status"]["conditions"]).any(|condition| {
        matches!(text(condition, "/type"), "Complete" | "Failed") && condition["status"] == "True"
    });
    let metadata = &workload["metadata"];
    if is_finished || !metadata["deletionTimestamp"].is_null() || is_from_template(workload) {
        return None;
    }
    let template = workload.pointer(support::pod_in(kind)?)?;
    // A StatefulSet's pod gets a volume for each claim template, in place of any volume of that
    // name.
    let claims = Vec::from_iter(
        items(&workload["spec"]["volumeClaimTemplates"]).map(|claim| text(claim, "/metadata/name")),
    );
    let volumes = items(&template["spec"]["volumes"])
        .filter(|volume| !claims.contains(&text(volume, "/name")))
        .cloned()
        .chain(
            claims
                .iter()
                .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})),
        );
    let mut spec = template["spec"].as_object()?.clone();
    spec.insert("volumes".into(), volumes.collect());
    Some(json!({
        "metadata": {
            "name": metadata["name"],
            "namespace": metadata["namespace"],
            "labels": template["metadata"]["labels"],
            "annotations": template["metadata"]["annotations"],
            "finalizers": template["metadata"]["finalizers"],
        },
        "spec": spec,
    }))
}
