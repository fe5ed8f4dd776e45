//! Has the garbage of extension servers collected. Their objects are not watched, so they are swept from time to time.

use caravel_api::{ObjectName, time};
use caravel_registry::aggregation::{group_version, service};
use caravel_store::{Snapshot, Undecodable};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

use crate::action::{Action, Errand, Plan};
use crate::row::{Row, Situation, on};

pub const CONTROLLER: Row = Row {
    name: "extension-garbage",
    identity: "generic-garbage-collector",
    workers: 1,
    wakes: &[on::<APIService>(|_| vec![ObjectName::cluster("all")])],
    reconcile,
};

const SWEEP_SECONDS: i64 = 15;

/// The errand, if the cluster has an extension server that may hold objects. Those of the metrics APIs hold none.
pub(crate) fn errand(
    cluster: &Snapshot,
    situation: &Situation<'_>,
    errand: Errand,
) -> Option<Action> {
    let is_metrics = |group: &str| {
        situation
            .settings
            .answered
            .iter()
            .any(|(own, _)| *own == group)
    };
    let mut all = cluster.all::<APIService>(None).flatten();
    all.any(|api| service(&api).is_some() && !is_metrics(group_version(&api).0))
        .then_some(Action::Extensions(errand))
}

fn reconcile(
    cluster: &Snapshot,
    _: &ObjectName,
    situation: &Situation<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    if let Some(sweep) = errand(cluster, situation, Errand::Collect) {
        plan.push(sweep);
        plan.again(time::after(situation.now, SWEEP_SECONDS));
    }
    Ok(plan)
}
