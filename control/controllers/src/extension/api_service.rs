//! Maintains a Local APIService for each group version that the API server serves itself. An APIService that names a
//! Service is left alone.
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
    let metrics_apis = &context.settings.answered;
    let mut plan = Plan::nothing();
    // `small` lists all objects of a kind that has only a few.
    let existing: Vec<_> = cluster.small::<APIService>(None).collect();
    // Each group version with stored objects gets a priority, which is lower for a CRD's group.
    let stored = catalog.resource_types().map(|resource_type| {
        (
            (resource_type.group.as_str(), resource_type.version.as_str()),
            if resource_type.custom.is_some() {
                1000
            } else {
                17000
            },
        )
    });
    // Maps each served group version to its `groupPriorityMinimum`. The loop over `existing`
    // removes those that already have an APIService.
    let mut missing: BTreeMap<(&str, &str), i32> = stored.collect();
    for served in metrics_apis {
        missing.insert(*served, 100);
    }
    for api in &existing {
        // Releases up to 0.4.0 left the "automanaged" label on an APIService after an add-on had
        // pointed the APIService to the add-on's Service. Remove that label. `is_managed` is true
        // only for an APIService that has the label and names no Service.
        if metrics_apis.contains(&group_version(api)) && has_managed_label(api) && !is_managed(api)
        {
            let mut repaired = (**api).clone();
            remove_managed_label(&mut repaired);
            // `isolate` lets the rest of the plan continue if this update fails.
            plan.isolate([Action::update(&repaired)]);
        }
        // Delete a managed APIService whose group version is no longer served.
        if missing.remove(&group_version(api)).is_none() && is_managed(api) {
            let revision = api
                .metadata
                .resource_version
                .as_ref()
                .and_then(|revision| revision.parse().ok());
            plan.push(Action::Delete {
                resource_type: APIService::resource_type().into(),
                name: name_of(&**api),
                how: Deletion {
                    revision,
                    ..Deletion::default()
                },
                note: None,
            });
        }
    }
    for ((group, version), priority) in missing {
        let name = format!("{version}.{group}");
        // An APIService that is stored but cannot be decoded is not in `existing`. Creating it
        // again would fail.
        if cluster
            .entry(&APIService::resource_type().key("", &name))
            .is_some()
        {
            continue;
        }
        // Delay the APIService of a metrics API, except in a new cluster, which has none at all.
        if !existing.is_empty()
            && metrics_apis.contains(&(group, version))
            && context
                .last
                .timer_elapsed
                .get(&name)
                .is_none_or(|waited| *waited < RECREATE_DELAY)
        {
            // Start or continue a timer for this APIService, and check the timer again in five
            // seconds.
            plan.running_timers.insert(name);
            plan.again(time::after(context.now, 5));
            continue;
        }
        plan.push(Action::create(&APIService {
            metadata: ObjectMeta {
                name: Some(name),
                labels: Some([(MANAGED.into(), "true".into())].into()),
                ..ObjectMeta::default()
            },
            spec: Some(APIServiceSpec {
                group: Some(group.into()),
                version: Some(version.into()),
                group_priority_minimum: priority,
                version_priority: 100,
                ..APIServiceSpec::default()
            }),
            status: None,
        }));
    }
    Ok(plan)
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
            answered: vec![("m", "v1")],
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
