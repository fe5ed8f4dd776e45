//! Keeps a ServiceAccount `default` in each namespace. Follows `pkg/controller/serviceaccount/serviceaccounts_controller.go`.

use caravel_api::{Kind, ObjectName};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::query::namespaces::is_active;

pub const CONTROLLER: Controller = Controller {
    name: "serviceaccount",
    identity: "service-account-controller",
    workers: 2,
    // For each watched kind, the function that maps a change to the namespaces to reconcile.
    wakes: &[
        on::<Namespace>(itself),
        on::<ServiceAccount>(if_default_deleted),
    ],
    reconcile,
};

const NAME: &str = "default";

/// Enqueues the namespace whose default ServiceAccount was deleted.
fn if_default_deleted(changed: &Changed<'_>) -> Vec<ObjectName> {
    let is_deleted = changed.deleted && changed.meta().name == NAME;
    if is_deleted {
        vec![ObjectName::cluster(changed.meta().namespace.clone())]
    } else {
        Vec::new()
    }
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    if !is_active(cluster, &key.name)
        || cluster
            .entry(&ServiceAccount::resource_type().key(&key.name, NAME))
            .is_some()
    {
        return Ok(Plan::nothing());
    }
    let account = ServiceAccount {
        metadata: ObjectMeta {
            name: Some(NAME.to_owned()),
            namespace: Some(key.name.clone()),
            ..ObjectMeta::default()
        },
        ..ServiceAccount::default()
    };
    Ok(Plan::of(vec![Action::create(&account)]))
}
