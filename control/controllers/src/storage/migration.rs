//! Carries out StorageVersionMigrations: rewrites the custom resources that are stored in an older
//! version, then removes that version from the CRD's `status.storedVersions`. Built-in kinds have
//! only one storage version, so their migration succeeds at once.
//!
//! Follows `pkg/controller/storageversionmigrator`.

use std::sync::Arc;

use caravel_api::{ObjectName, ResourceTypeRef, time};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::engine::writes::outcomes::Verb;

pub const CONTROLLER: Controller = Controller {
    name: "storage-version-migrator",
    identity: "storage-version-migrator-controller",
    workers: 1,
    wakes: &[on::<StorageVersionMigration>(itself)],
    reconcile,
};

/// The maximum number of objects that one reconcile rewrites.
const BATCH: usize = 1000;

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(migration) = cluster.get::<StorageVersionMigration>(key)? else {
        return Ok(Plan::nothing());
    };
    let conditions = migration
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let has_condition = |kind: &str| {
        conditions
            .clone()
            .any(|condition| condition.type_ == kind && condition.status == "True")
    };
    if has_condition("Succeeded") || has_condition("Failed") {
        return Ok(Plan::nothing());
    }
    let report =
        |kind, message| Plan::of(vec![status(&migration, kind, message, cluster, context)]);
    let target = migration.spec.clone().unwrap_or_default().resource;
    let catalog = cluster.catalog();
    let mut resource_types = catalog
        .resource_types()
        .filter(|resource_type| resource_type.is_stored());
    let Some(resource_type) = resource_types.find(|resource_type| {
        resource_type.group == *target.group && resource_type.plural == *target.resource
    }) else {
        return Ok(report(
            "Failed",
            "resource does not exist in discovery".to_owned(),
        ));
    };
    let Some(custom) = &resource_type.custom else {
        return Ok(report("Succeeded", String::new()));
    };
    if !has_condition("Running") {
        return Ok(report("Running", String::new()));
    }
    // If a rewrite of the previous reconcile got one of these permanent errors, the migration
    // fails. Other errors are retried.
    let refusal = context.last.refusal(Verb::Rewrite);
    if let Some(error) = refusal.filter(|error| matches!(error.code, 400 | 403 | 413 | 422)) {
        return Ok(report(
            "Failed",
            caravel_api::field::abbreviated(&error.message).into_owned(),
        ));
    }
    let version = custom.storage_version();
    let mut plan = Plan::of(rewrites(cluster, resource_type, version));
    if !plan.actions.is_empty() {
        plan.again(time::after(context.now, 1));
        return Ok(plan);
    }
    if let Some(definition) = cluster
        .get::<CustomResourceDefinition>(&ObjectName::cluster(resource_type.group_resource()))?
    {
        let mut definition = (*definition).clone();
        definition.status.get_or_insert_default().stored_versions = Some(vec![version.to_owned()]);
        plan.push(Action::update_status(&definition));
    }
    plan.actions
        .extend(report("Succeeded", String::new()).actions);
    Ok(plan)
}

/// Returns the writes that rewrite one batch of the objects that are not stored in `version`. The
/// objects are found through an index. `terms` computes an object's index keys: the empty string if
/// the object needs a rewrite, and otherwise no key.
fn rewrites(cluster: &Cluster, resource_type: &ResourceTypeRef, version: &str) -> Vec<Action> {
    let current = format!("{}/{version}", resource_type.group);
    let index = format!("not stored as {current}");
    let terms = move |entry: &Arc<Entry>| {
        let stored = caravel_registry::stored_api_version(&entry.json);
        Vec::from_iter(
            stored
                .filter(|stored| *stored != current)
                .map(|_| String::new()),
        )
    };
    let old = cluster
        .search(resource_type, &index, &terms, "")
        .take(BATCH);
    old.map(|entry| Action::Rewrite {
        resource_type: resource_type.clone(),
        name: entry.key.object(),
    })
    .collect()
}

/// Returns the status update that sets the condition `kind` to `True`. An earlier `Running`
/// condition becomes `False`.
fn status(
    migration: &StorageVersionMigration,
    kind: &str,
    message: String,
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
) -> Action {
    let mut migration = migration.clone();
    let status = migration.status.get_or_insert_default();
    status
        .resource_version
        .get_or_insert_with(|| cluster.revision().to_string());
    let (conditions, now) = (
        status.conditions.get_or_insert_default(),
        time::time(context.now),
    );
    conditions.retain(|condition| condition.type_ != kind);
    for running in conditions
        .iter_mut()
        .filter(|condition| condition.type_ == "Running")
    {
        (running.status, running.last_transition_time) = ("False".to_owned(), now.clone());
    }
    conditions.push(Condition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: format!(
            "StorageVersionMigration{}",
            if kind == "Running" {
                "InProgress"
            } else {
                kind
            }
        ),
        message,
        observed_generation: None,
        last_transition_time: now,
    });
    Action::update_status(&migration)
}
