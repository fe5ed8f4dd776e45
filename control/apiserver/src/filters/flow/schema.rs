//! Matches requests against a FlowSchema. Follows `apiserver/pkg/util/flowcontrol/rule.go`.

use crate::request::info::RequestInfo;
use caravel_api::ObjectMetaExt;
use caravel_auth::UserInfo;
use http::{HeaderMap, HeaderValue};
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, NonResourcePolicyRule, PriorityLevelConfiguration, ResourcePolicyRule, Subject,
};
use std::sync::Arc;

/// A FlowSchema whose priority level exists.
#[derive(Debug)]
pub(crate) struct Schema {
    pub name: String,
    pub level: String,
    pub exempt: bool,
    object: Arc<FlowSchema>,
    /// The UIDs of the FlowSchema and of its priority level. A built-in default object has no UID
    /// until it is stored.
    uids: [Option<HeaderValue>; 2],
}

impl Schema {
    pub(super) fn new(object: Arc<FlowSchema>, level: &PriorityLevelConfiguration) -> Self {
        Self {
            name: object.metadata.name().to_owned(),
            level: object.spec.priority_level_configuration.name.clone(),
            exempt: level.spec.limited.is_none(),
            uids: [&object.metadata, &level.metadata].map(|meta| meta.uid.as_ref()?.parse().ok()),
            object,
        }
    }

    pub(super) fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        self.object.spec.rules.iter().flatten().any(|rule| {
            rule.subjects
                .iter()
                .any(|subject| matches_subject(subject, user))
                && match info.is_resource {
                    true => rule
                        .resource_rules
                        .iter()
                        .flatten()
                        .any(|rule| matches_resource_rule(rule, info)),
                    false => rule
                        .non_resource_rules
                        .iter()
                        .flatten()
                        .any(|rule| matches_non_resource_rule(rule, info)),
                }
        })
    }

    /// The request's flow distinguisher: its user, its namespace, or nothing.
    pub(super) fn flow<'a>(&self, user: &'a UserInfo, info: &'a RequestInfo) -> &'a str {
        match &self.object.spec.distinguisher_method {
            Some(method) if method.type_ == "ByUser" => &user.name,
            Some(_) => &info.namespace,
            None => "",
        }
    }

    /// Adds the response headers that say how the request was classified. They hold UIDs, since the client may not be allowed to
    /// see the names.
    pub(crate) fn add_classification_headers(&self, headers: &mut HeaderMap) {
        let names = [
            "x-kubernetes-pf-flowschema-uid",
            "x-kubernetes-pf-prioritylevel-uid",
        ];
        for (name, uid) in names.into_iter().zip(&self.uids) {
            if let Some(uid) = uid {
                headers.insert(name, uid.clone());
            }
        }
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
        (Some(subject), ..) => matches_pattern(&subject.name, &user.name),
        (_, Some(group), _) => group.name == "*" || user.in_group(&group.name),
        (.., Some(account)) => user.as_service_account().is_some_and(|(namespace, name)| {
            account.namespace == namespace && matches_pattern(&account.name, name)
        }),
        _ => false,
    }
}

fn matches_resource_rule(rule: &ResourcePolicyRule, info: &RequestInfo) -> bool {
    let resource = |pattern: &String| {
        pattern == "*"
            || pattern.split_once('/').unwrap_or((pattern, ""))
                == (&info.resource, &info.subresource)
    };
    let in_scope = match info.namespace.as_str() {
        "" => rule.cluster_scope == Some(true),
        namespace => matches_any(rule.namespaces.as_deref().unwrap_or_default(), namespace),
    };
    in_scope
        && matches_any(&rule.verbs, &info.verb)
        && matches_any(&rule.api_groups, &info.group)
        && rule.resources.iter().any(resource)
}

/// Whether a non-resource rule matches. A URL in the rule matches itself and every path below it.
fn matches_non_resource_rule(rule: &NonResourcePolicyRule, info: &RequestInfo) -> bool {
    let below = |url: &String| {
        let rest = info.path.strip_prefix(url.trim_end_matches(['*', '/']));
        matches_pattern(url, &info.path) || rest.is_some_and(|rest| rest.starts_with('/'))
    };
    matches_any(&rule.verbs, &info.verb) && rule.non_resource_urls.iter().any(below)
}
