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
/// The HTTP status codes of a rewrite that fail the migration. Other errors are retried.
const PERMANENT_ERRORS: [u16; 4] = [400, 403, 413, 422];
/// `rewrites` finds the objects in older versions through an index, which lists them all under
/// this one key.
const NEEDS_REWRITE: &str = "";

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
    let report = |kind, message| {
        Plan::of(vec![set_condition(
            &migration, kind, message, cluster, context,
        )])
    };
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
    // A built-in kind has nothing to migrate.
    let Some(custom) = &resource_type.custom else {
        return Ok(report("Succeeded", String::new()));
    };
    if !has_condition("Running") {
        return Ok(report("Running", String::new()));
    }
    // `context.last` has the results of the previous reconcile's writes.
    let refusal = context.last.refusal(Verb::Rewrite);
    if let Some(error) = refusal.filter(|error| PERMANENT_ERRORS.contains(&error.code)) {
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
    // Every object is now stored in `version`.
    if let Some(definition) = cluster
        .get::<CustomResourceDefinition>(&ObjectName::cluster(resource_type.group_resource()))?
    {
        let mut definition = (*definition).clone();
        definition.status.get_or_insert_default().stored_versions = Some(vec![version.to_owned()]);
        plan.push(Action::update_status(&definition));
    }
    plan.actions.push(set_condition(
        &migration,
        "Succeeded",
        String::new(),
        cluster,
        context,
    ));
    Ok(plan)
}

/// Returns the writes that rewrite one batch of the objects that are not stored in `version`.
fn rewrites(cluster: &Cluster, resource_type: &ResourceTypeRef, version: &str) -> Vec<Action> {
    let current = format!("{}/{version}", resource_type.group);
    let index_name = format!("not stored as {current}");
    let index_keys = move |entry: &Arc<Entry>| {
        let stored = caravel_registry::stored_api_version(&entry.json);
        if stored.is_some_and(|stored| stored != current) {
            vec![NEEDS_REWRITE.to_owned()]
        } else {
            Vec::new()
        }
    };
    let old = cluster
        .search(resource_type, &index_name, &index_keys, NEEDS_REWRITE)
        .take(BATCH);
    old.map(|entry| Action::Rewrite {
        resource_type: resource_type.clone(),
        name: entry.key.object(),
    })
    .collect()
}

/// Returns the status update that sets the condition `kind` to `True`. An earlier `Running`
/// condition becomes `False`.
fn set_condition(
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
    let conditions = status.conditions.get_or_insert_default();
    let now = time::time(context.now);
    conditions.retain(|condition| condition.type_ != kind);
    for running in conditions
        .iter_mut()
        .filter(|condition| condition.type_ == "Running")
    {
        running.status = "False".to_owned();
        running.last_transition_time = now.clone();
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
