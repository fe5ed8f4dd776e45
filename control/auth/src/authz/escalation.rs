//! Prevents privilege escalation: a user may write a role or a binding only if they hold every permission it grants.
//!
//! The verbs `escalate` (on the role) and `bind` (on the role that a binding names) lift this restriction. Follows
//! upstream's `pkg/registry/rbac/{role,rolebinding}/policybased` and `pkg/registry/rbac/validation`.

use crate::authz::Authorizer;
use crate::authz::attributes::Attributes;
use crate::authz::node_authorizer::NodeView;
use crate::authz::rbac::{self, GROUP, RbacView, url_covers};
use crate::user::UserInfo;
use k8s_openapi::api::rbac::v1::{PolicyRule, RoleRef};
use std::collections::BTreeMap;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Escalation {
    /// 403: the write would escalate privileges. The text ends the response's message.
    #[error("{0}")]
    Forbidden(String),
    /// 404: the role that the binding names does not exist, and the user lacks the `bind` verb for it.
    #[error("{resource}.{GROUP} {name:?} not found")]
    NoSuchRole {
        resource: &'static str,
        name: String,
    },
}

/// Whether `user` may write the role `name` with these rules. `resource` is `roles` or `clusterroles`.
pub fn check_role<V: RbacView + NodeView + ?Sized>(
    user: &UserInfo,
    resource: &str,
    namespace: &str,
    name: &str,
    rules: &[PolicyRule],
    view: &V,
) -> Result<(), Escalation> {
    let escalate = Attributes::resource(user, "escalate", GROUP, resource, namespace).named(name);
    if user.is_master() || Authorizer.authorize(&escalate, view).is_allowed() {
        return Ok(());
    }
    confirm_no_escalation(user, namespace, rules, view)
}

/// Whether `user` may write a ClusterRole with an aggregation rule, which requires holding every permission.
pub fn check_aggregation<V: RbacView + NodeView + ?Sized>(
    user: &UserInfo,
    name: &str,
    view: &V,
) -> Result<(), Escalation> {
    let everything = PolicyRule {
        api_groups: Some(vec!["*".into()]),
        resources: Some(vec!["*".into()]),
        verbs: vec!["*".into()],
        ..PolicyRule::default()
    };
    let urls = PolicyRule {
        non_resource_urls: Some(vec!["*".into()]),
        verbs: vec!["*".into()],
        ..PolicyRule::default()
    };
    check_role(user, "clusterroles", "", name, &[everything, urls], view).map_err(|refused| {
        match refused {
            Escalation::Forbidden(why) => Escalation::Forbidden(format!(
                "must have cluster-admin privileges to use the aggregationRule: {why}"
            )),
            other => other,
        }
    })
}

/// Whether `user` may write a binding to `role` in `namespace` ("" for a ClusterRoleBinding).
pub fn check_binding<V: RbacView + NodeView + ?Sized>(
    user: &UserInfo,
    namespace: &str,
    role: &RoleRef,
    view: &V,
) -> Result<(), Escalation> {
    let resource = if role.kind == "Role" {
        "roles"
    } else {
        "clusterroles"
    };
    let bind = Attributes::resource(user, "bind", GROUP, resource, namespace).named(&role.name);
    if user.is_master() || Authorizer.authorize(&bind, view).is_allowed() {
        return Ok(());
    }
    let rules = rbac::role_rules(role, namespace, view).map_err(|_| Escalation::NoSuchRole {
        resource,
        name: role.name.clone(),
    })?;
    confirm_no_escalation(user, namespace, &rules, view)
}

fn confirm_no_escalation<V: RbacView + ?Sized>(
    user: &UserInfo,
    namespace: &str,
    wanted: &[PolicyRule],
    view: &V,
) -> Result<(), Escalation> {
    let (held, errors) = rbac::rules_for(user, namespace, view);
    let lacking = uncovered_atoms(&held, wanted);
    if lacking.is_empty() {
        return Ok(());
    }
    let mut descriptions: Vec<String> = compact(lacking).iter().map(describe).collect();
    descriptions.sort();
    descriptions.dedup();
    let mut message = format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        quoted(&user.groups),
        descriptions.join("\n")
    );
    if !errors.is_empty() {
        message.push_str(&format!("; resolution errors: [{}]", errors.join(", ")));
    }
    Err(Escalation::Forbidden(message))
}

/// Splits `wanted` into *atoms*, which are rules with one verb and one resource or URL. Returns the
/// atoms that `held` does not cover.
fn uncovered_atoms(held: &[PolicyRule], wanted: &[PolicyRule]) -> Vec<PolicyRule> {
    wanted
        .iter()
        .flat_map(atoms)
        .filter(|atom| !held.iter().any(|rule| covers(rule, atom)))
        .collect()
}

fn atoms(rule: &PolicyRule) -> Vec<PolicyRule> {
    let mut atoms = Vec::new();
    let names: Vec<Option<Vec<String>>> = match rule.resource_names.as_deref().unwrap_or_default() {
        [] => vec![None],
        names => names.iter().map(|n| Some(vec![n.clone()])).collect(),
    };
    for group in rule.api_groups.iter().flatten() {
        for resource in rule.resources.iter().flatten() {
            for verb in &rule.verbs {
                for name in &names {
                    atoms.push(PolicyRule {
                        api_groups: Some(vec![group.clone()]),
                        resources: Some(vec![resource.clone()]),
                        resource_names: name.clone(),
                        verbs: vec![verb.clone()],
                        non_resource_urls: None,
                    });
                }
            }
        }
    }
    for url in rule.non_resource_urls.iter().flatten() {
        for verb in &rule.verbs {
            atoms.push(PolicyRule {
                non_resource_urls: Some(vec![url.clone()]),
                verbs: vec![verb.clone()],
                ..PolicyRule::default()
            });
        }
    }
    atoms
}

fn covers(held: &PolicyRule, atom: &PolicyRule) -> bool {
    let only_item = |list: &Option<Vec<String>>| list.iter().flatten().next().cloned();
    let has = |list: &[String], value: &str| list.iter().any(|item| item == "*" || item == value);
    let verb = &atom.verbs[0];
    if !has(&held.verbs, verb) {
        return false;
    }
    if let Some(url) = only_item(&atom.non_resource_urls) {
        return held
            .non_resource_urls
            .iter()
            .flatten()
            .any(|rule| url_covers(rule, &url));
    }
    let (Some(group), Some(resource)) = (only_item(&atom.api_groups), only_item(&atom.resources))
    else {
        return false;
    };
    let resource_held = held
        .resources
        .iter()
        .flatten()
        .any(|pattern| resource_covers(pattern, &resource));
    let names = held.resource_names.as_deref().unwrap_or_default();
    let name_held = names.is_empty()
        || only_item(&atom.resource_names).is_some_and(|name| names.contains(&name));
    has(held.api_groups.as_deref().unwrap_or_default(), &group) && resource_held && name_held
}

/// A pattern such as `*/scale` covers that subresource of every resource.
fn resource_covers(pattern: &str, resource: &str) -> bool {
    if pattern == "*" || pattern == resource {
        return true;
    }
    let Some((_, subresource)) = resource.split_once('/') else {
        return false;
    };
    pattern.strip_prefix("*/") == Some(subresource)
}

/// Merges atoms that differ only in their verb, to shorten the message.
fn compact(atoms: Vec<PolicyRule>) -> Vec<PolicyRule> {
    type RuleField = Option<Vec<String>>;
    let mut joined: BTreeMap<(RuleField, RuleField, RuleField), Vec<String>> = BTreeMap::new();
    let mut compacted = Vec::new();
    for atom in atoms {
        if atom.non_resource_urls.is_some() {
            compacted.push(atom);
            continue;
        }
        let verbs = joined
            .entry((atom.api_groups, atom.resources, atom.resource_names))
            .or_default();
        verbs.extend(
            atom.verbs
                .into_iter()
                .filter(|v| !verbs.contains(v))
                .collect::<Vec<_>>(),
        );
    }
    compacted.extend(
        joined.into_iter().map(
            |((api_groups, resources, resource_names), verbs)| PolicyRule {
                api_groups,
                resources,
                resource_names,
                verbs,
                non_resource_urls: None,
            },
        ),
    );
    compacted
}

fn quoted(list: &[String]) -> String {
    format!(
        "[{}]",
        list.iter()
            .map(|item| format!("{item:?}"))
            .collect::<Vec<_>>()
            .join(" ")
    )
}

fn describe(rule: &PolicyRule) -> String {
    let parts = [
        ("APIGroups", rule.api_groups.as_deref()),
        ("Resources", rule.resources.as_deref()),
        ("NonResourceURLs", rule.non_resource_urls.as_deref()),
        ("ResourceNames", rule.resource_names.as_deref()),
        ("Verbs", Some(rule.verbs.as_slice())),
    ];
    let parts: Vec<String> = parts
        .iter()
        .filter_map(|(name, list)| {
            list.filter(|l| !l.is_empty())
                .map(|l| format!("{name}:{}", quoted(l)))
        })
        .collect();
    format!("{{{}}}", parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authz::rbac::tests::rule;

    #[test]
    fn the_error_lists_the_missing_permissions() {
        // The arguments of `rule` are the API groups, resources, resource names and verbs.
        let held = [
            rule(&[""], &["pods"], &[], &["*"]),
            rule(&["apps"], &["*/scale"], &[], &["get"]),
            rule(&[""], &["secrets"], &["a"], &["get"]),
        ];
        let cases = [
            (rule(&[""], &["pods"], &["x"], &["get", "list"]), vec![]),
            (
                rule(&[""], &["pods/log"], &[], &["get"]),
                vec![r#"{APIGroups:[""], Resources:["pods/log"], Verbs:["get"]}"#],
            ),
            (
                rule(&["apps"], &["deployments/scale"], &[], &["get", "update"]),
                vec![r#"{APIGroups:["apps"], Resources:["deployments/scale"], Verbs:["update"]}"#],
            ),
            (rule(&[""], &["secrets"], &["a"], &["get"]), vec![]),
            (
                rule(&[""], &["secrets"], &[], &["get", "delete"]),
                vec![r#"{APIGroups:[""], Resources:["secrets"], Verbs:["get" "delete"]}"#],
            ),
            (
                rule(&[""], &["secrets"], &["a", "b"], &["get"]),
                vec![
                    r#"{APIGroups:[""], Resources:["secrets"], ResourceNames:["b"], Verbs:["get"]}"#,
                ],
            ),
        ];
        for (wanted, expected) in cases {
            let found: Vec<String> = compact(uncovered_atoms(&held, &[wanted]))
                .iter()
                .map(describe)
                .collect();
            assert_eq!(found, expected);
        }
    }
}
