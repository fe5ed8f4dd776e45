//! Defaults and validation of FlowSchemas.

use caravel_api::{FieldErrors, ObjectMetaExt};
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, PolicyRulesWithSubjects, ResourcePolicyRule, Subject,
};

use super::defaults::{CATCH_ALL, EXEMPT, SCHEMAS};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, omit_empty};
use crate::validation::names::{self, Problems};

const VERBS: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

impl Strategy for FlowSchema {
    const TRACKS_GENERATION: bool = true;

    /// Clears the fields that have their zero value, as Go's `omitempty` does.
    fn normalise(&mut self) {
        omit_empty(&mut self.spec.matching_precedence);
        let rules = self.spec.rules.iter_mut().flatten();
        for rule in rules.flat_map(|rule| rule.resource_rules.iter_mut().flatten()) {
            omit_empty(&mut rule.cluster_scope);
        }
    }

    fn apply_defaults(&mut self) {
        self.spec.matching_precedence.get_or_insert(1000);
    }

    // These methods have the implementation that most kinds share.
    standard_methods!(prepare_create, prepare_update, increments_generation);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        self.metadata.clone_from(&old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec, at) = (ErrorList::new(), &self.spec, FieldPath::Root.child("spec"));
        let name = self.metadata.name();
        let precedence_at = at.child("matchingPrecedence");
        match spec.matching_precedence.unwrap_or(0) {
            1 if name != EXEMPT => errors.invalid(
                &precedence_at,
                1,
                "only the schema named 'exempt' may have matchingPrecedence 1",
            ),
            1..=10_000 => {}
            other => errors.invalid(&precedence_at, other, names::inclusive_range(1, 10_000)),
        }
        if let Some(method) = &spec.distinguisher_method {
            errors.one_of(
                &at.child("distinguisherMethod").child("type"),
                Some(&method.type_),
                &["ByNamespace", "ByUser"],
            );
        }
        errors.required_name(
            &at.child("priorityLevelConfiguration").child("name"),
            &spec.priority_level_configuration.name,
            names::dns_subdomain,
        );
        errors.validate_bounded_list(&at.child("rules"), &spec.rules, usize::MAX, validate_rule);
        let is_default = || {
            SCHEMAS
                .iter()
                .any(|schema| schema.metadata.name == self.metadata.name && schema.spec == *spec)
        };
        if matches!(name, EXEMPT | CATCH_ALL) && !is_default() {
            errors
                .invalid_without_value(&at, format!("spec of '{name}' must equal the fixed value"));
        }
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let conditions = self
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        condition_types(conditions.map(|condition| &condition.type_).collect())
    }
}

/// Checks that the types of a status's conditions are set and unique.
pub(super) fn condition_types(types: Vec<&String>) -> FieldErrors {
    let (mut errors, status) = (ErrorList::new(), FieldPath::Root.child("status"));
    let at = status.child("conditions");
    if let Some(index) = types.iter().position(|kind| kind.is_empty()) {
        errors.required(&at.index(index).child("type"), "");
    }
    errors.no_duplicates(&at, types.into_iter());
    errors.into_errors()
}

fn validate_rule(errors: &mut ErrorList, rule: &PolicyRulesWithSubjects, at: &FieldPath) {
    if rule.subjects.is_empty() {
        errors.required(
            &at.child("subjects"),
            "subjects must contain at least one value",
        );
    }
    for (index, subject) in rule.subjects.iter().enumerate() {
        validate_subject(errors, subject, &at.child("subjects").index(index));
    }
    if rule.resource_rules.is_none() && rule.non_resource_rules.is_none() {
        errors.required(
            at,
            "at least one of resourceRules and nonResourceRules has to be non-empty",
        );
    }
    errors.validate_bounded_list(
        &at.child("resourceRules"),
        &rule.resource_rules,
        usize::MAX,
        validate_resource_rule,
    );
    errors.validate_bounded_list(
        &at.child("nonResourceRules"),
        &rule.non_resource_rules,
        usize::MAX,
        |errors, rule, at| {
            validate_values(errors, "verbs", &rule.verbs, verb_problems, at);
            validate_values(
                errors,
                "nonResourceURLs",
                &rule.non_resource_urls,
                url_problems,
                at,
            );
        },
    );
}

fn validate_subject(errors: &mut ErrorList, subject: &Subject, at: &FieldPath) {
    errors.one_of(
        &at.child("kind"),
        Some(&subject.kind),
        &["Group", "ServiceAccount", "User"],
    );
    let account = subject.service_account.as_ref();
    for (kind, field, name) in [
        (
            "Group",
            "group",
            subject.group.as_ref().map(|group| &group.name),
        ),
        (
            "ServiceAccount",
            "serviceAccount",
            account.map(|account| &account.name),
        ),
        ("User", "user", subject.user.as_ref().map(|user| &user.name)),
    ] {
        // `name` is `Some` if the field is set, which only the field for the subject's kind may be.
        let at = at.child(field);
        match (name, subject.kind == kind) {
            (None, true) => errors.required(
                &at,
                format!("{field} is required when subject kind is '{kind}'"),
            ),
            (Some(_), false) => errors.forbidden(
                &at,
                format!("{field} is forbidden when subject kind is not '{kind}'"),
            ),
            (Some(name), true) if kind == "ServiceAccount" && name != "*" => {
                errors.required_name(&at.child("name"), name, names::dns_subdomain)
            }
            (Some(name), true) => errors.required_name(&at.child("name"), name, |_| Vec::new()),
            (None, false) => {}
        }
    }
    if let Some(account) = account {
        errors.required_name(
            &at.child("serviceAccount").child("namespace"),
            &account.namespace,
            names::dns_label,
        );
    }
}

fn validate_resource_rule(errors: &mut ErrorList, rule: &ResourcePolicyRule, at: &FieldPath) {
    validate_values(errors, "verbs", &rule.verbs, verb_problems, at);
    validate_values(errors, "apiGroups", &rule.api_groups, |_| Vec::new(), at);
    validate_values(errors, "resources", &rule.resources, |_| Vec::new(), at);
    if rule.namespaces.is_some() || rule.cluster_scope != Some(true) {
        validate_values(
            errors,
            "namespaces",
            rule.namespaces.as_deref().unwrap_or_default(),
            names::dns_label,
            at,
        );
    }
}

/// Validates a list that must be either `*` alone, or one or more values for which `check` reports
/// no problems.
fn validate_values(
    errors: &mut ErrorList,
    field: &str,
    values: &[String],
    check: fn(&str) -> Problems,
    at: &FieldPath,
) {
    let at = at.child(field);
    if values.is_empty() {
        errors.required(&at, format!("{field} must contain at least one value"));
    }
    for (index, value) in values.iter().enumerate() {
        match value.as_str() {
            "*" if values.len() > 1 => {
                return errors.invalid_without_value(
                    &at,
                    format!("if '*' is present, must not specify other {field}"),
                );
            }
            "*" => {}
            value => errors.report_problems(&at.index(index), value, check(value)),
        }
    }
}

fn verb_problems(verb: &str) -> Problems {
    let unknown = !VERBS.contains(&verb);
    Vec::from_iter(unknown.then(|| format!("must be one of {}", VERBS.join(", "))))
}

fn url_problems(path: &str) -> Problems {
    let stem = path.strip_suffix("/*").unwrap_or(path);
    let problem = if !path.starts_with('/') {
        "must start with slash"
    } else if path.contains(' ') {
        "must not contain white-space"
    } else if path.contains("//") {
        "must not contain double slash"
    } else if stem.contains('*') {
        "wildcard can only do suffix matching"
    } else {
        return Vec::new();
    };
    vec![problem.to_owned()]
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the request, a JSON merge patch of `base`, and a part of
    // the expected error, which is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn schemas_are_validated() {
        let base = json!({"metadata": {"name": "a"}, "spec": {"priorityLevelConfiguration": {"name": "l"}}});
        assert_errors("FlowSchema", &base, &[
            (Create, json!({"spec": {"rules": [{"subjects": [{"kind": "User", "user": {"name": "u"}}], "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/a/*"]}]}]}}), ""),
            (Create, json!({"spec": {"rules": [{"subjects": [{"kind": "User", "user": {"name": "u"}}], "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/a*"]}]}]}}), "suffix matching"),
            (Create, json!({"spec": {"rules": [{"subjects": [{"kind": "User", "user": {"name": "u"}}], "resourceRules": [{"verbs": ["*", "get"], "apiGroups": [""], "resources": ["pods"], "clusterScope": true}]}]}}), "other verbs"),
            (Create, json!({"spec": {"rules": [{"subjects": [{"kind": "User", "user": {"name": "u"}}], "resourceRules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]}]}}), "namespaces: Required"),
            (Create, json!({"spec": {"rules": [{"subjects": [{"kind": "Group"}]}]}}), "group is required"),
            (Create, json!({"spec": {"matchingPrecedence": 1}}), "only the schema named"),
            (Create, json!({"metadata": {"name": "exempt"}}), "fixed value"),
            (Status, json!({"status": {"conditions": [{"type": "A"}, {"type": "A"}]}}), "Duplicate"),
        ]);
    }
}
