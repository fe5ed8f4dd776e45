//! The RBAC authorizer: finds the rules that apply to a user, and checks whether one of them allows
//! the request.
//!
//! Reads roles and bindings through [`RbacView`] at every request, so a change applies at once.
//! Follows upstream's `plugin/pkg/auth/authorizer/rbac` and `pkg/registry/rbac/validation/rule.go`,
//! including the text of the reasons.

use crate::authz::Decision;
use crate::authz::attributes::Attributes;
use crate::user::{UserInfo, service_account_name};
use caravel_api::ObjectMetaExt;
use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, RoleRef, Subject,
};
use std::ops::ControlFlow;
use std::sync::Arc;

pub const GROUP: &str = "rbac.authorization.k8s.io";
/// The namespace of a ClusterRoleBinding.
const NO_NAMESPACE: &str = "";

/// The current roles and bindings. Aggregated ClusterRoles must have their rules filled in, by the
/// aggregation controller or by [`crate::authz::policy::aggregate`].
pub trait RbacView {
    fn cluster_role(&self, name: &str) -> Option<Arc<ClusterRole>>;
    fn role(&self, namespace: &str, name: &str) -> Option<Arc<Role>>;
    /// The bindings that may apply to `user`, ordered by name. The result must include every
    /// binding that is indexed under one of the [`user_terms`], and may include others.
    fn cluster_role_bindings(&self, user: &UserInfo) -> Vec<Arc<ClusterRoleBinding>>;
    fn role_bindings(&self, namespace: &str, user: &UserInfo) -> Vec<Arc<RoleBinding>>;
}

/// The keys under which a binding in `namespace` is indexed, one for each subject, such as
/// `group dev`. A binding can apply to a user only if one of these keys is among the
/// [`user_terms`].
pub fn subject_terms(subjects: &[Subject], namespace: &str) -> Vec<String> {
    let term = |subject: &Subject| match subject.kind.as_str() {
        "User" => Some(format!("user {}", subject.name)),
        "Group" => Some(format!("group {}", subject.name)),
        "ServiceAccount" => {
            let account_namespace = service_account_namespace(subject, namespace);
            let name = service_account_name(account_namespace, &subject.name);
            Some(format!("user {name}"))
        }
        _ => None,
    };
    subjects.iter().filter_map(term).collect()
}

/// The index keys to look up for a user: its name, and each of its groups.
pub fn user_terms(user: &UserInfo) -> impl Iterator<Item = String> {
    let groups = user.groups.iter().map(|group| format!("group {group}"));
    std::iter::once(format!("user {}", user.name)).chain(groups)
}

/// One step of [`visit_rules`]: either a rule, with a description of the binding that grants it, or
/// the error message for a missing role.
pub enum VisitedRule<'a> {
    Rule {
        rule: &'a PolicyRule,
        source: &'a dyn Fn() -> String,
    },
    Missing(String),
}

pub fn authorize<V: RbacView + ?Sized>(request: &Attributes<'_>, view: &V) -> Decision {
    let mut missing = Vec::new();
    let mut allowed = None;
    visit_rules(
        request.user,
        request.namespace,
        view,
        &mut |found| match found {
            VisitedRule::Rule { rule, source } if rule_allows(request, rule) => {
                allowed = Some(format!("RBAC: allowed by {}", source()));
                ControlFlow::Break(())
            }
            VisitedRule::Rule { .. } => ControlFlow::Continue(()),
            VisitedRule::Missing(error) => {
                if !missing.contains(&error) {
                    missing.push(error);
                }
                ControlFlow::Continue(())
            }
        },
    );
    match (allowed, missing.len()) {
        (Some(reason), _) => Decision::Allow(reason),
        (None, 0) => Decision::NoOpinion(String::new()),
        (None, 1) => Decision::NoOpinion(format!("RBAC: {}", missing[0])),
        (None, _) => Decision::NoOpinion(format!("RBAC: [{}]", missing.join(", "))),
    }
}

/// All rules that apply to `user` in `namespace`, and an error for each missing role. With an empty
/// `namespace`, only cluster-wide rules are returned.
pub fn rules_for<V: RbacView + ?Sized>(
    user: &UserInfo,
    namespace: &str,
    view: &V,
) -> (Vec<PolicyRule>, Vec<String>) {
    let (mut rules, mut missing) = (Vec::new(), Vec::new());
    visit_rules(user, namespace, view, &mut |found| {
        match found {
            VisitedRule::Rule { rule, .. } => rules.push(rule.clone()),
            VisitedRule::Missing(error) => missing.push(error),
        }
        ControlFlow::Continue(())
    });
    (rules, missing)
}

/// Calls `visit` with each rule that is bound to `user`, until `visit` breaks. It goes through the
/// ClusterRoleBindings first, and then through the RoleBindings of `namespace`.
pub fn visit_rules<V: RbacView + ?Sized>(
    user: &UserInfo,
    namespace: &str,
    view: &V,
    visit: &mut dyn FnMut(VisitedRule<'_>) -> ControlFlow<()>,
) {
    for binding in view.cluster_role_bindings(user) {
        let subjects = binding.subjects.as_deref().unwrap_or_default();
        let Some(subject) = find_subject(subjects, user, NO_NAMESPACE) else {
            continue;
        };
        let source = || {
            let name = binding.metadata.name();
            format!(
                "ClusterRoleBinding {name:?} of {} {:?} to {}",
                binding.role_ref.kind,
                binding.role_ref.name,
                describe(subject, NO_NAMESPACE)
            )
        };
        if visit_role(&binding.role_ref, NO_NAMESPACE, view, &source, visit).is_break() {
            return;
        }
    }
    if namespace.is_empty() {
        return;
    }
    for binding in view.role_bindings(namespace, user) {
        let subjects = binding.subjects.as_deref().unwrap_or_default();
        let Some(subject) = find_subject(subjects, user, namespace) else {
            continue;
        };
        let source = || {
            let name = format!("{}/{namespace}", binding.metadata.name());
            format!(
                "RoleBinding {name:?} of {} {:?} to {}",
                binding.role_ref.kind,
                binding.role_ref.name,
                describe(subject, namespace)
            )
        };
        if visit_role(&binding.role_ref, namespace, view, &source, visit).is_break() {
            return;
        }
    }
}

/// The rules of the role that a binding in `namespace` names, or an error message if the role is
/// missing.
pub(crate) fn role_rules<V: RbacView + ?Sized>(
    role: &RoleRef,
    namespace: &str,
    view: &V,
) -> Result<Vec<PolicyRule>, String> {
    let mut rules = Vec::new();
    let mut missing = None;
    // The visitor never breaks, and never asks for a description of the binding.
    let empty_source = String::new;
    let _ = visit_role(role, namespace, view, &empty_source, &mut |found| {
        match found {
            VisitedRule::Rule { rule, .. } => rules.push(rule.clone()),
            VisitedRule::Missing(error) => missing = Some(error),
        }
        ControlFlow::Continue(())
    });
    match missing {
        Some(error) => Err(error),
        None => Ok(rules),
    }
}

/// Calls `visit` with each rule of one binding's role. `source` describes the binding, and is a
/// closure because only the rule that allows a request needs the text.
fn visit_role<V: RbacView + ?Sized>(
    role: &RoleRef,
    namespace: &str,
    view: &V,
    source: &dyn Fn() -> String,
    visit: &mut dyn FnMut(VisitedRule<'_>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let mut visit_all = |rules: &[PolicyRule]| {
        rules
            .iter()
            .try_for_each(|rule| visit(VisitedRule::Rule { rule, source }))
    };
    match role.kind.as_str() {
        "ClusterRole" => match view.cluster_role(&role.name) {
            Some(found) => visit_all(found.rules.as_deref().unwrap_or_default()),
            None => visit(VisitedRule::Missing(format!(
                "clusterrole.{GROUP} {:?} not found",
                role.name
            ))),
        },
        "Role" if !namespace.is_empty() => match view.role(namespace, &role.name) {
            Some(found) => visit_all(found.rules.as_deref().unwrap_or_default()),
            None => visit(VisitedRule::Missing(format!(
                "role.{GROUP} {:?} not found",
                role.name
            ))),
        },
        other => visit(VisitedRule::Missing(format!(
            "unsupported role reference kind: {other:?}"
        ))),
    }
}

/// Finds `user` among the subjects of a binding in `binding_namespace`.
fn find_subject<'a>(
    subjects: &'a [Subject],
    user: &UserInfo,
    binding_namespace: &str,
) -> Option<&'a Subject> {
    subjects.iter().find(|subject| match subject.kind.as_str() {
        "User" => user.name == subject.name,
        "Group" => user.in_group(&subject.name),
        "ServiceAccount" => {
            let namespace = service_account_namespace(subject, binding_namespace);
            !namespace.is_empty()
                && user.as_service_account() == Some((namespace, subject.name.as_str()))
                && user.name == service_account_name(namespace, &subject.name)
        }
        _ => false,
    })
}

/// A ServiceAccount subject without a namespace is in the namespace of its binding.
fn service_account_namespace<'a>(subject: &'a Subject, binding_namespace: &'a str) -> &'a str {
    match subject.namespace.as_deref() {
        None | Some("") => binding_namespace,
        Some(namespace) => namespace,
    }
}

fn describe(subject: &Subject, binding_namespace: &str) -> String {
    match subject.kind.as_str() {
        "ServiceAccount" => {
            let namespace = service_account_namespace(subject, binding_namespace);
            let name = format!("{}/{namespace}", subject.name);
            format!("ServiceAccount {name:?}")
        }
        kind => format!("{kind} {:?}", subject.name),
    }
}

pub fn rule_allows(request: &Attributes<'_>, rule: &PolicyRule) -> bool {
    if !has_value_or_wildcard(&rule.verbs, request.verb) {
        return false;
    }
    if !request.is_resource() {
        let urls = rule.non_resource_urls.as_deref().unwrap_or_default();
        return urls.iter().any(|url| url_covers(url, request.path));
    }
    let groups = rule.api_groups.as_deref().unwrap_or_default();
    let resources = rule.resources.as_deref().unwrap_or_default();
    let names = rule.resource_names.as_deref().unwrap_or_default();
    let covers_resource =
        |pattern: &String| resource_matches(pattern, request.resource, request.subresource);
    has_value_or_wildcard(groups, request.group)
        && resources.iter().any(covers_resource)
        && (names.is_empty() || names.iter().any(|name| name == request.name))
}

fn has_value_or_wildcard(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == "*" || item == value)
}

/// `pattern` is an item of a rule's `resources`, such as `pods`, `pods/log`, `*/scale` or `*`.
fn resource_matches(pattern: &str, resource: &str, subresource: &str) -> bool {
    // This also covers an access review that names `pods/status` as its resource.
    if subresource.is_empty() && pattern == resource {
        return true;
    }
    match pattern.split_once('/') {
        None => pattern == "*",
        Some(("*", sub)) => !subresource.is_empty() && sub == subresource,
        Some((main, sub)) => main == resource && sub == subresource,
    }
}

/// Whether a rule's non-resource URL matches `path`. A trailing `*` matches any suffix.
pub(crate) fn url_covers(pattern: &str, path: &str) -> bool {
    pattern == "*"
        || pattern == path
        || pattern
            .strip_suffix('*')
            .is_some_and(|prefix| path.starts_with(prefix.trim_end_matches('*')))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn rule(
        groups: &[&str],
        resources: &[&str],
        names: &[&str],
        verbs: &[&str],
    ) -> PolicyRule {
        let strings = |list: &[&str]| {
            list.iter()
                .map(|item| (*item).to_owned())
                .collect::<Vec<_>>()
        };
        let unless_empty = |list: &[&str]| (!list.is_empty()).then(|| strings(list));
        PolicyRule {
            api_groups: unless_empty(groups),
            resources: unless_empty(resources),
            resource_names: unless_empty(names),
            verbs: strings(verbs),
            non_resource_urls: None,
        }
    }

    #[test]
    fn rules_match_as_in_upstream() {
        let user = UserInfo::new("u", &[]);
        let get = |resource, sub| {
            Attributes::resource(&user, "get", "", resource, "ns")
                .named("a")
                .sub(sub)
        };
        // Every request gets the object `a` in the core group. The columns are the rule (API
        // groups, resources, names, verbs), the request (resource, subresource), and the result.
        #[rustfmt::skip] // a table
        let cases = [
            (rule(&[""], &["pods"], &[], &["get"]), get("pods", ""), true),
            // A resource does not include its subresources, but `*` does.
            (rule(&[""], &["pods"], &[], &["get"]), get("pods", "log"), false),
            (rule(&[""], &["pods/log"], &[], &["*"]), get("pods", "log"), true),
            (rule(&[""], &["*"], &[], &["get"]), get("pods", "log"), true),
            (rule(&["*"], &["*/scale"], &[], &["get"]), get("deployments", "scale"), true),
            // The group, the name and the verb must match too.
            (rule(&["apps"], &["pods"], &[], &["get"]), get("pods", ""), false),
            (rule(&[""], &["pods"], &["b"], &["get"]), get("pods", ""), false),
            (rule(&[""], &["pods"], &["b", "a"], &["get"]), get("pods", ""), true),
            (rule(&[""], &["pods"], &[], &["list"]), get("pods", ""), false),
        ];
        for (rule, request, allowed) in cases {
            assert_eq!(
                rule_allows(&request, &rule),
                allowed,
                "{rule:?} {}",
                request.resource_and_sub()
            );
        }
        for (pattern, path, covers) in [
            ("*", "/x", true),
            ("/api/*", "/api/v1", true),
            ("/api", "/api/v1", false),
            ("/livez", "/livez", true),
        ] {
            assert_eq!(url_covers(pattern, path), covers, "{pattern} {path}");
        }
    }

    #[test]
    fn a_subresource_may_be_part_of_the_resource() {
        for (pattern, resource, subresource, expected) in [
            ("a/status", "a/status", "", true),
            ("a/status", "a", "status", true),
            ("a/status", "a", "", false),
            ("a", "a", "status", false),
            ("a", "a/status", "", false),
            ("*/status", "a/status", "", false),
        ] {
            assert_eq!(
                resource_matches(pattern, resource, subresource),
                expected,
                "{pattern} {resource} {subresource}"
            );
        }
    }
}
