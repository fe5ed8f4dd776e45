//! Writes `status.typeChecking` of each ValidatingAdmissionPolicy, once per generation.
//!
//! Follows `pkg/controller/validatingadmissionpolicystatus`.

use caravel_api::ObjectName;
use caravel_registry::admissionregistration::type_check;
use caravel_store::Undecodable;
use k8s_openapi::api::admissionregistration::v1::{TypeChecking, ValidatingAdmissionPolicy};

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "validatingadmissionpolicy-status",
    identity: "validatingadmissionpolicy-status-controller",
    workers: 1,
    // Reconcile a policy whenever that policy changes.
    wakes: &[on::<ValidatingAdmissionPolicy>(itself)],
    reconcile,
};

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(policy) = cluster.get::<ValidatingAdmissionPolicy>(key)? else {
        return Ok(Plan::nothing());
    };
    let mut policy = (*policy).clone();
    let status = policy.status.get_or_insert_default();
    if status.observed_generation >= policy.metadata.generation {
        return Ok(Plan::nothing());
    }
    let warnings = policy
        .spec
        .as_ref()
        .map(|spec| type_check::warnings(spec, &cluster.catalog()));
    status.observed_generation = policy.metadata.generation;
    status.type_checking = Some(TypeChecking {
        expression_warnings: warnings.filter(|warnings| !warnings.is_empty()),
    });
    Ok(Plan::of(vec![Action::update_status(&policy)]))
}
