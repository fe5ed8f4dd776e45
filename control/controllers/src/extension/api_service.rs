//! Maintains a Local APIService for each group version that the API server serves itself. An
//! APIService that names a Service is left alone.
//!
//! Follows kube-aggregator's autoregister controller.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::{Kind, ObjectName, time};
use caravel_registry::aggregation::{
    MANAGED, group_version, has_managed_label, is_managed, remove_managed_label,
};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Deletion, Plan, name_of};

pub const CONTROLLER: Controller = Controller {
    name: "autoregister",
    identity: "system:apiserver",
    workers: 1,
    // `wakes` lists the kinds whose changes trigger a reconcile. Namespaces are included for the
    // first reconcile, because a new cluster has no APIService and no CRD.
    wakes: &[
        on::<APIService>(single_key),
        on::<CustomResourceDefinition>(single_key),
        on::<Namespace>(single_key),
    ],
    reconcile,
};

/// How long the controller waits before it recreates the deleted APIService of a metrics API. The
/// delay lets an add-on, such as metrics-server, create its own APIService.
const RECREATE_DELAY: Duration = Duration::from_secs(30);
/// How often the controller checks whether that delay has passed.
const TIMER_CHECK_SECONDS: i64 = 5;

// The `groupPriorityMinimum` of each type of API, and the `versionPriority` of all of them.
const BUILT_IN_PRIORITY: i32 = 17000;
const CRD_PRIORITY: i32 = 1000;
const METRICS_PRIORITY: i32 = 100;
const VERSION_PRIORITY: i32 = 100;

/// Returns this controller's only work queue key. One reconcile handles all APIServices.
fn single_key(_: &Changed<'_>) -> Vec<ObjectName> {
    vec![ObjectName::cluster("all")]
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let catalog = cluster.catalog();
    // The group versions of the built-in metrics APIs, which have no stored objects.
    let metrics_apis = &context.settings.metrics_apis;
    // The priority of each served group version.
    let mut served: BTreeMap<(&str, &str), i32> = BTreeMap::new();
    for resource_type in catalog.resource_types() {
        let priority = if resource_type.custom.is_some() {
            CRD_PRIORITY
        } else {
            BUILT_IN_PRIORITY
        };
        served.insert(
            (resource_type.group.as_str(), resource_type.version.as_str()),
            priority,
        );
    }
    for metrics_api in metrics_apis {
        served.insert(*metrics_api, METRICS_PRIORITY);
    }

    let mut plan = Plan::nothing();
    let existing: Vec<_> = cluster.list_small_kind::<APIService>(None).collect();
    // Each existing APIService removes its group version from `missing`.
    let mut missing = served;
    for api in &existing {
        if metrics_apis.contains(&group_version(api)) {
            remove_leftover_label(api, &mut plan);
        }
        let is_served = missing.remove(&group_version(api)).is_some();
        if !is_served && is_managed(api) {
            plan.push(delete_if_unchanged(api));
        }
    }

    let is_new_cluster = existing.is_empty();
    for ((group, version), priority) in missing {
        let name = format!("{version}.{group}");
        // An APIService that is stored but cannot be decoded is not in `existing`. Creating it
        // again would fail.
        let is_stored = cluster
            .entry(&APIService::resource_type().key("", &name))
            .is_some();
        if is_stored {
            continue;
        }
        let needs_delay = !is_new_cluster && metrics_apis.contains(&(group, version));
        if needs_delay && !has_delay_passed(&name, context) {
            // Listing a timer starts it, or keeps it running.
            plan.running_timers.insert(name);
            plan.again(time::after(context.now, TIMER_CHECK_SECONDS));
        } else {
            plan.push(Action::create(&local_api_service(
                name, group, version, priority,
            )));
        }
    }
    Ok(plan)
}

/// Releases up to 0.4.0 left the managed label on an APIService after an add-on had pointed the
/// APIService to the add-on's Service. This removes that label.
fn remove_leftover_label(api: &APIService, plan: &mut Plan) {
    // `is_managed` is true only for an APIService that has the label and names no Service.
    if has_managed_label(api) && !is_managed(api) {
        let mut repaired = api.clone();
        remove_managed_label(&mut repaired);
        // `isolate` lets the rest of the plan continue if this update fails.
        plan.isolate([Action::update(&repaired)]);
    }
}

fn delete_if_unchanged(api: &APIService) -> Action {
    let resource_version = api.metadata.resource_version.as_ref();
    Action::Delete {
        resource_type: APIService::resource_type().into(),
        name: name_of(api),
        how: Deletion {
            revision: resource_version.and_then(|text| text.parse().ok()),
            ..Deletion::default()
        },
        events: None,
    }
}

/// Whether the timer of the APIService `name` has run for `RECREATE_DELAY`.
fn has_delay_passed(name: &str, context: &ReconcileContext<'_>) -> bool {
    let waited = context.last.timer_elapsed.get(name);
    waited.is_some_and(|waited| *waited >= RECREATE_DELAY)
}

fn local_api_service(name: String, group: &str, version: &str, priority: i32) -> APIService {
    APIService {
        metadata: ObjectMeta {
            name: Some(name),
            labels: Some([(MANAGED.into(), "true".into())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(APIServiceSpec {
            group: Some(group.into()),
            version: Some(version.into()),
            group_priority_minimum: priority,
            version_priority: VERSION_PRIORITY,
            ..APIServiceSpec::default()
        }),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn an_undecodable_api_service_is_not_created_again() {
        let broken = "{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.apps}, status: undecodable}";
        let plan = crate::testing::plan(&super::CONTROLLER, "all", &[broken]).await;
        assert!(
            plan.contains("v1.batch\n") && !plan.contains("v1.apps\n"),
            "{plan}"
        );
    }

    #[tokio::test]
    async fn the_managed_label_is_removed_from_an_add_ons_api_service() {
        let settings = crate::Settings {
            metrics_apis: vec![("m", "v1")],
            ..Default::default()
        };
        // Each case has the APIService's `spec.service`, and the labels of each expected update.
        for (service, expected) in [
            ("{name: adapter}", vec![serde_json::json!({"app": "a"})]),
            ("null", vec![]),
        ] {
            let stored = format!("{{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {{name: v1.m, labels: {{app: a, {}: 'true'}}}},
                spec: {{group: m, version: v1, service: {service}}}}}", super::MANAGED);
            let snapshot = crate::testing::cluster(&[stored]).await.0.snapshot();
            let plan = crate::testing::decide(&super::CONTROLLER, &snapshot, "all", &settings);
            let labels = plan.actions.iter().filter_map(|action| match action {
                crate::Action::Update { object, .. } => {
                    Some(object.to_value()["metadata"]["labels"].clone())
                }
                _ => None,
            });
            assert_eq!(Vec::from_iter(labels), expected);
        }
    }
}
