//! Triggers garbage collection in extension API servers. The controllers do not watch the objects
//! of those servers, so a periodic *sweep* deletes the objects whose owners no longer exist.

use caravel_api::{ObjectName, time};
use caravel_registry::aggregation::{group_version, service};
use caravel_store::Undecodable;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Operation, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "extension-garbage",
    identity: "generic-garbage-collector",
    workers: 1,
    // Any change of an APIService queues the controller's only key.
    wakes: &[on::<APIService>(|_| vec![ObjectName::cluster("all")])],
    reconcile,
};

const SWEEP_SECONDS: i64 = 15;

/// Returns the action that runs a cleanup in the extension API servers, or `None` if there is
/// nothing to clean up. Servers of the metrics APIs store no objects, and so do not count.
pub(crate) fn operation(
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
    operation: Operation,
) -> Option<Action> {
    let is_metrics = |group: &str| {
        context
            .settings
            .metrics_apis
            .iter()
            .any(|(metrics_group, _)| *metrics_group == group)
    };
    // An APIService belongs to an extension server if it names a Service.
    let mut api_services = cluster.list_small_kind::<APIService>(None);
    api_services
        .any(|api| service(&api).is_some() && !is_metrics(group_version(&api).0))
        .then_some(Action::Extensions(operation))
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    if let Some(sweep) = operation(cluster, context, Operation::Collect) {
        plan.push(sweep);
        plan.again(time::after(context.now, SWEEP_SECONDS));
    }
    Ok(plan)
}
