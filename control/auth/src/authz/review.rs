//! Computes the status of SubjectAccessReviews and SelfSubjectRulesReviews.
//!
//! Follows upstream's `pkg/registry/authorization`. A review is never stored.

use crate::authz::attributes::Attributes;
use crate::authz::node_authorizer::NodeView;
use crate::authz::rbac::{self, RbacView};
use crate::authz::{Authorizer, Decision};
use crate::user::UserInfo;
use caravel_api::selector::FieldRequirement;
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, NonResourceRule, ResourceAttributes, ResourceRule,
    SubjectAccessReviewStatus, SubjectRulesReviewStatus,
};

/// The status of a (Self/Local)SubjectAccessReview. The caller has validated that `resource` or `path` is given.
pub fn access<V: RbacView + NodeView + ?Sized>(
    user: &UserInfo,
    resource: Option<&ResourceAttributes>,
    path: Option<&NonResourceAttributes>,
    view: &V,
) -> SubjectAccessReviewStatus {
    fn text(value: &Option<String>) -> &str {
        value.as_deref().unwrap_or_default()
    }
    // Only the field requirements that pin a field to a single value are passed to the authorizers.
    let fields: Vec<FieldRequirement> = resource
        .and_then(|attributes| attributes.field_selector.as_ref())
        .and_then(|selector| selector.requirements.as_ref())
        .into_iter()
        .flatten()
        .filter(|requirement| requirement.operator == "In")
        .filter_map(|requirement| match requirement.values.as_deref() {
            Some([value]) => Some(FieldRequirement {
                path: requirement.key.clone(),
                equal: true,
                value: value.clone(),
            }),
            _ => None,
        })
        .collect();
    let request = match (resource, path) {
        (Some(attributes), _) => Attributes {
            version: text(&attributes.version),
            subresource: text(&attributes.subresource),
            name: text(&attributes.name),
            fields: &fields,
            ..Attributes::resource(
                user,
                text(&attributes.verb),
                text(&attributes.group),
                text(&attributes.resource),
                text(&attributes.namespace),
            )
        },
        (None, Some(attributes)) => {
            Attributes::path(user, text(&attributes.verb), text(&attributes.path))
        }
        (None, None) => Attributes::path(user, "", ""),
    };
    let decision = Authorizer.authorize(&request, view);
    let reason = Some(decision.reason().to_owned()).filter(|r| !r.is_empty());
    SubjectAccessReviewStatus {
        allowed: decision.is_allowed(),
        denied: matches!(decision, Decision::Deny(_)).then_some(true),
        evaluation_error: None,
        reason,
    }
}

/// The status of a SelfSubjectRulesReview: what `kubectl auth can-i --list` prints.
pub fn rules<V: RbacView + NodeView + ?Sized>(
    user: &UserInfo,
    namespace: &str,
    view: &V,
) -> SubjectRulesReviewStatus {
    let (rules, mut errors) = rbac::rules_for(user, namespace, view);
    let mut status = SubjectRulesReviewStatus {
        incomplete: false,
        evaluation_error: None,
        resource_rules: vec![],
        non_resource_rules: vec![],
    };
    for rule in rules {
        if rule.resources.as_ref().is_some_and(|r| !r.is_empty()) {
            status.resource_rules.push(ResourceRule {
                api_groups: rule.api_groups,
                resources: rule.resources,
                resource_names: rule.resource_names,
                verbs: rule.verbs.clone(),
            });
        }
        if rule
            .non_resource_urls
            .as_ref()
            .is_some_and(|u| !u.is_empty())
        {
            status.non_resource_rules.push(NonResourceRule {
                non_resource_urls: rule.non_resource_urls,
                verbs: rule.verbs,
            });
        }
    }
    if user.as_node().is_some() {
        errors.push("node authorizer does not support user rule resolution".into());
    }
    if !errors.is_empty() {
        status.incomplete = true;
        status.evaluation_error = Some(errors.join(", "));
    }
    status
}
