//! Matches requests against a FlowSchema. Follows `apiserver/pkg/util/flowcontrol/rule.go`.

use crate::request::info::RequestInfo;
use caravel_api::ObjectMetaExt;
use caravel_auth::UserInfo;
use http::{HeaderMap, HeaderValue};
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, NonResourcePolicyRule, PolicyRulesWithSubjects, PriorityLevelConfiguration,
    ResourcePolicyRule, Subject,
};
use std::sync::Arc;

/// A FlowSchema whose priority level exists.
#[derive(Debug)]
pub(crate) struct Schema {
    pub name: String,
    pub level: String,
    pub exempt: bool,
    object: Arc<FlowSchema>,
    /// A built-in default object has no UID until it is stored.
    schema_uid: Option<HeaderValue>,
    level_uid: Option<HeaderValue>,
}

impl Schema {
    pub(super) fn new(object: Arc<FlowSchema>, level: &PriorityLevelConfiguration) -> Self {
        Self {
            name: object.metadata.name().to_owned(),
            level: object.spec.priority_level_configuration.name.clone(),
            exempt: level.spec.limited.is_none(),
            schema_uid: object
                .metadata
                .uid
                .as_ref()
                .and_then(|uid| uid.parse().ok()),
            level_uid: level.metadata.uid.as_ref().and_then(|uid| uid.parse().ok()),
            object,
        }
    }

    pub(super) fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        let mut policies = self.object.spec.rules.iter().flatten();
        policies.any(|policy| matches_policy(policy, user, info))
    }

    /// The request's flow distinguisher: its user, its namespace, or nothing.
    pub(super) fn flow<'a>(&self, user: &'a UserInfo, info: &'a RequestInfo) -> &'a str {
        match &self.object.spec.distinguisher_method {
            Some(method) if method.type_ == "ByUser" => &user.name,
            Some(_) => &info.namespace,
            None => "",
        }
    }

    /// Adds the response headers that say how the request was classified. They hold UIDs, since the
    /// client may not be allowed to see the names.
    pub(crate) fn add_classification_headers(&self, headers: &mut HeaderMap) {
        if let Some(uid) = &self.schema_uid {
            headers.insert("x-kubernetes-pf-flowschema-uid", uid.clone());
        }
        if let Some(uid) = &self.level_uid {
            headers.insert("x-kubernetes-pf-prioritylevel-uid", uid.clone());
        }
    }
}

fn matches_policy(policy: &PolicyRulesWithSubjects, user: &UserInfo, info: &RequestInfo) -> bool {
    if !policy
        .subjects
        .iter()
        .any(|subject| matches_subject(subject, user))
    {
        return false;
    }
    if info.is_resource {
        let mut rules = policy.resource_rules.iter().flatten();
        rules.any(|rule| matches_resource_rule(rule, info))
    } else {
        let mut rules = policy.non_resource_rules.iter().flatten();
        rules.any(|rule| matches_non_resource_rule(rule, info))
    }
}

fn matches_pattern(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

fn matches_any(patterns: &[String], value: &str) -> bool {
    patterns
        .iter()
        .any(|pattern| matches_pattern(pattern, value))
}

fn matches_subject(subject: &Subject, user: &UserInfo) -> bool {
    match (&subject.user, &subject.group, &subject.service_account) {
        (Some(named), ..) => matches_pattern(&named.name, &user.name),
        (_, Some(group), _) => group.name == "*" || user.in_group(&group.name),
        (.., Some(account)) => user.as_service_account().is_some_and(|(namespace, name)| {
            account.namespace == namespace && matches_pattern(&account.name, name)
        }),
        _ => false,
    }
}

fn matches_resource_rule(rule: &ResourcePolicyRule, info: &RequestInfo) -> bool {
    let matches_resource = |pattern: &String| {
        let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
        pattern == "*" || (resource == info.resource && subresource == info.subresource)
    };
    let in_scope = match info.namespace.as_str() {
        "" => rule.cluster_scope == Some(true),
        namespace => matches_any(rule.namespaces.as_deref().unwrap_or_default(), namespace),
    };
    in_scope
        && matches_any(&rule.verbs, &info.verb)
        && matches_any(&rule.api_groups, &info.group)
        && rule.resources.iter().any(matches_resource)
}

/// Whether a non-resource rule matches. A URL in the rule matches itself and every path below it.
fn matches_non_resource_rule(rule: &NonResourcePolicyRule, info: &RequestInfo) -> bool {
    let matches_url = |url: &String| {
        let rest = info.path.strip_prefix(url.trim_end_matches(['*', '/']));
        matches_pattern(url, &info.path) || rest.is_some_and(|rest| rest.starts_with('/'))
    };
    matches_any(&rule.verbs, &info.verb) && rule.non_resource_urls.iter().any(matches_url)
}
