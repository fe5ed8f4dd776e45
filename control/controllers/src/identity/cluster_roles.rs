//! ClusterRole aggregation: fills an aggregated ClusterRole with the rules of the roles it selects.
//!
//! Follows `pkg/controller/clusterroleaggregation`. [`caravel_auth::policy::aggregate`] computes
//! the rules.

use std::collections::BTreeMap;

use caravel_api::{ObjectName, Selector};
use caravel_auth::policy::aggregate;
use caravel_store::{Index, Undecodable};
use k8s_openapi::api::rbac::v1::ClusterRole;

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan, name_of};
use crate::query::summary::entries_before_and_after;

pub const CONTROLLER: Controller = Controller {
    name: "clusterrole-aggregation",
    identity: "clusterrole-aggregation-controller",
    workers: 1,
    wakes: &[on::<ClusterRole>(roles_to_reconcile)],
    reconcile,
};

/// The ClusterRoles that have an aggregation rule. All are indexed under the empty string.
static AGGREGATING: Index<ClusterRole> =
    Index::new(|role| Vec::from_iter(role.aggregation_rule.as_ref().map(|_| String::new())));

fn selectors(role: &ClusterRole) -> impl Iterator<Item = Selector> {
    let rule = role.aggregation_rule.iter();
    let label_selectors = rule.flat_map(|rule| &rule.cluster_role_selectors).flatten();
    label_selectors.filter_map(|selector| Selector::from_label_selector(Some(selector)).ok())
}

/// Enqueues the changed role if it has an aggregation rule, and the aggregated roles whose
/// selectors match the changed role now or matched it before.
fn roles_to_reconcile(changed: &Changed<'_>) -> Vec<ObjectName> {
    let selects = |selector: Selector| {
        let mut versions = entries_before_and_after(changed).into_iter().flatten();
        versions.any(|role| selector.matches(&role.meta.labels))
    };
    decoded::<ClusterRole, _>(changed.cluster.lookup(&AGGREGATING, None, ""))
        .filter(|role| name_of(&**role) == changed.name() || selectors(role).any(selects))
        .map(|role| name_of(&*role))
        .collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(role) = cluster.get::<ClusterRole>(key)? else {
        return Ok(Plan::nothing());
    };
    let mut selected_roles = BTreeMap::new();
    for selector in selectors(&role) {
        let selected = decoded::<ClusterRole, _>(cluster.select::<ClusterRole>("", &selector));
        selected_roles.extend(selected.map(|part| (name_of(&*part), part)));
    }
    let Some(rules) = aggregate(&role, selected_roles.values().map(|part| &**part)) else {
        return Ok(Plan::nothing());
    };
    if role.rules.as_deref().unwrap_or_default() == rules {
        return Ok(Plan::nothing());
    }
    let mut role = (*role).clone();
    role.rules = Some(rules);
    Ok(Plan::of(vec![Action::update(&role)]))
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn an_aggregated_role_gets_the_rules_of_the_roles_that_it_selects() {
        let view = |rules: &str| {
            format!(
                "{{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {{name: view, uid: v}}, aggregationRule: {{clusterRoleSelectors: [{{matchLabels: {{view: 'yes'}}}}]}}, rules: [{rules}]}}"
            )
        };
        let part = "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: part, uid: p, labels: {view: 'yes'}}, rules: [{apiGroups: [x.io], resources: [things], verbs: [get]}]}".to_owned();
        let rule = "{apiGroups: [x.io], resources: [things], verbs: [get]}";
        for (objects, expected) in [
            (vec![view(""), part.clone()], "update clusterrole view\n"),
            (vec![view(rule), part.clone()], ""),
            // The selected role is gone, so its rule is removed.
            (vec![view(rule)], "update clusterrole view\n"),
        ] {
            assert_eq!(plan(&super::CONTROLLER, "view", &objects).await, expected);
        }
        assert_eq!(plan(&super::CONTROLLER, "part", &[part]).await, "");
    }
}
