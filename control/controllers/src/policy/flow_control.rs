//! Maintains the default FlowSchemas and PriorityLevelConfigurations, and reports FlowSchemas whose priority level does
//! not exist.
//!
//! Follows `pkg/registry/flowcontrol/ensurer` and the status updates of `apiserver/pkg/util/flowcontrol`.

use caravel_api::{Kind, ObjectMetaExt, ObjectName, time};
use caravel_registry::flowcontrol::defaults::{AUTO_UPDATE, LEVELS, SCHEMAS};
use caravel_store::Undecodable;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, FlowSchemaCondition, PriorityLevelConfiguration,
};

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "priority-and-fairness-config",
    identity: "system:apiserver",
    workers: 1,
    // Namespaces are watched only to trigger the first reconcile, because a new cluster has no
    // FlowSchemas or PriorityLevelConfigurations yet.
    wakes: &[
        on::<FlowSchema>(single_key),
        on::<PriorityLevelConfiguration>(single_key),
        on::<Namespace>(single_key),
    ],
    reconcile,
};

/// Returns this controller's only work queue key. One reconcile handles all objects.
fn single_key(_: &Changed<'_>) -> Vec<ObjectName> {
    vec![ObjectName::cluster("all")]
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut actions = Vec::new();
    for default in LEVELS.iter() {
        actions.extend(restore(cluster, default, |level| {
            level.spec.clone_from(&default.spec)
        }));
    }
    for default in SCHEMAS.iter() {
        actions.extend(restore(cluster, default, |schema| {
            schema.spec.clone_from(&default.spec)
        }));
    }
    let mut plan = Plan::of(actions);
    // Update the conditions only once the defaults are in place. `isolate` keeps one refused update
    // from stopping the others.
    if plan.actions.is_empty() {
        for schema in cluster.list_small_kind::<FlowSchema>(None) {
            plan.isolate(update_dangling_condition(cluster, &schema, context.now));
        }
    }
    Ok(plan)
}

/// Creates a missing default object, or resets the spec of a default object that was changed, if
/// its auto-update annotation is `true`.
fn restore<K: Kind>(cluster: &Cluster, default: &K, reset: impl Fn(&mut K)) -> Option<Action> {
    let key = K::resource_type().key("", default.metadata().name());
    let Some(entry) = cluster.entry(&key) else {
        return Some(Action::create(default));
    };
    let found = decoded::<K, _>([&entry]).next()?;
    let annotations = found.metadata().annotations.as_ref();
    if annotations
        .and_then(|all| all.get(AUTO_UPDATE))
        .is_none_or(|value| value != "true")
    {
        return None;
    }
    let mut wanted = (*found).clone();
    reset(&mut wanted);
    (wanted != *found).then(|| Action::update(&wanted))
}

/// Returns the status update that sets the FlowSchema's `Dangling` condition, or `None` if the
/// condition is already correct.
fn update_dangling_condition(
    cluster: &Cluster,
    schema: &FlowSchema,
    now: Timestamp,
) -> Option<Action> {
    let level = &schema.spec.priority_level_configuration.name;
    let (status, reason, message_suffix) =
        match cluster.entry(&PriorityLevelConfiguration::resource_type().key("", level)) {
            Some(_) => ("False", "Found", "and it exists"),
            None => ("True", "NotFound", "but there is no such object"),
        };
    let message = Some(format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {level:?} {message_suffix}"
    ));
    let mut schema = schema.clone();
    let conditions = schema
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    if conditions
        .iter()
        .any(|condition| condition.type_ == "Dangling" && condition.message == message)
    {
        return None;
    }
    conditions.retain(|condition| condition.type_ != "Dangling");
    conditions.push(FlowSchemaCondition {
        type_: "Dangling".to_owned(),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message,
        last_transition_time: Some(time::time(now)),
    });
    Some(Action::update_status(&schema))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::plan;

    #[tokio::test]
    async fn a_changed_default_is_restored_unless_it_opts_out() {
        for (auto, restored) in [("true", true), ("false", false)] {
            let level = format!(
                "{{apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: PriorityLevelConfiguration, metadata: {{name: system, annotations: {{{AUTO_UPDATE}: '{auto}'}}}}}}"
            );
            let plan = plan(&CONTROLLER, "all", &[level]).await;
            assert_eq!(
                plan.contains("update prioritylevelconfiguration system"),
                restored
            );
            assert!(plan.contains("create flowschema catch-all\n"), "{plan}");
        }
    }

    #[tokio::test]
    async fn an_undecodable_default_does_not_stop_the_others() {
        let level = "{apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: PriorityLevelConfiguration, metadata: {name: system}, status: undecodable}";
        let plan = plan(&CONTROLLER, "all", &[level]).await;
        assert!(
            !plan.contains("prioritylevelconfiguration system\n"),
            "{plan}"
        );
        assert!(plan.contains("create flowschema catch-all\n"), "{plan}");
    }
}
