//! Keeps a Local APIService for each group version whose objects the servers store. One that names a Service is left alone.
//! The built-in metrics APIs have none, so that an add-on can create its own under the same name (ADR 39).
//!
//! Follows kube-aggregator's autoregister controller.

use std::collections::BTreeMap;

use caravel_api::ObjectName;
use caravel_registry::aggregation::{MANAGED, group_version, is_managed};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};

use crate::action::{Action, Deletion, Plan, name_of};
use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, ReconcileContext, on};

pub const CONTROLLER: Controller = Controller {
    name: "autoregister",
    identity: "system:apiserver",
    workers: 1,
    // Namespaces, because a new cluster has neither of the others.
    wakes: &[
        on::<APIService>(all),
        on::<CustomResourceDefinition>(all),
        on::<Namespace>(all),
    ],
    reconcile,
};

fn all(_: &Changed<'_>) -> Vec<ObjectName> {
    vec![ObjectName::cluster("all")]
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let catalog = cluster.catalog();
    let mut plan = Plan::nothing();
    let existing: Vec<_> = cluster.small::<APIService>(None).collect();
    let stored = catalog.rows().map(|row| {
        (
            (row.group.as_str(), row.version.as_str()),
            if row.made.is_some() { 1000 } else { 17000 },
        )
    });
    let mut missing: BTreeMap<(&str, &str), i32> = stored.collect();
    for api in &existing {
        if missing.remove(&group_version(api)).is_none() && is_managed(api) {
            let revision = api
                .metadata
                .resource_version
                .as_ref()
                .and_then(|revision| revision.parse().ok());
            plan.push(Action::Delete {
                row: <APIService as caravel_api::Kind>::row().into(),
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
