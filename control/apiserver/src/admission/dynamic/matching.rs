//! Decides whether a webhook, a policy or a binding selects a request. Does no I/O.
//! Follows `apiserver/pkg/admission/plugin/webhook/predicates`.

use caravel_api::selector::Selector;
use caravel_api::{ResourceType, ResourceTypeRef};
use k8s_openapi::api::admissionregistration::v1::{MatchResources, NamedRuleWithOperations};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// The attributes of a request that rules match on.
pub(super) struct Subject<'a, 'n> {
    /// The version of the request first, then the other versions of the same resource.
    pub versions: &'a [ResourceTypeRef],
    pub subresource: &'a str,
    pub operation: &'a str,
    /// `None` while the name is not known yet. Matching then reports whether any name could match.
    pub name: Option<&'n str>,
}

/// The compiled rules and selectors of one webhook, policy or binding.
pub(crate) struct Matcher {
    /// The rules that select requests. If this is `None`, every resource matches.
    rules: Option<Vec<NamedRuleWithOperations>>,
    excluded: Vec<NamedRuleWithOperations>,
    /// Whether `matchPolicy` is `Equivalent`, so that a rule also matches requests for other
    /// versions of its resource.
    equivalent: bool,
    /// `namespaceSelector` and `objectSelector`, which the caller evaluates.
    pub(super) namespaces: Selector,
    pub(super) objects: Selector,
}

impl Matcher {
    /// Builds the matcher of a policy or a binding. These match every resource if they have no
    /// rules.
    pub(super) fn new(resources: Option<&MatchResources>) -> Self {
        let resources = resources.cloned().unwrap_or_default();
        let selector = |given: &Option<LabelSelector>| {
            let parsed = given
                .as_ref()
                .and_then(|given| Selector::from_label_selector(Some(given)).ok());
            parsed.unwrap_or_else(Selector::everything)
        };
        Self {
            equivalent: resources.match_policy.as_deref() != Some("Exact"),
            namespaces: selector(&resources.namespace_selector),
            objects: selector(&resources.object_selector),
            rules: resources.resource_rules.filter(|rules| !rules.is_empty()),
            excluded: resources.exclude_resource_rules.unwrap_or_default(),
        }
    }

    /// Builds the matcher of a webhook. A webhook without rules matches nothing.
    pub(super) fn of_webhook(resources: &MatchResources) -> Self {
        let mut matcher = Self::new(Some(resources));
        if matcher.rules.is_none() {
            matcher.rules = Some(Vec::new());
        }
        matcher
    }

    /// The API version in which the rules match the request, or `None` if they do not match it.
    pub(super) fn matched_version<'a>(
        &self,
        subject: &Subject<'a, '_>,
    ) -> Option<&'a ResourceTypeRef> {
        // An unknown name might match any rule, so it is assumed to be included and not excluded.
        if self.first_match(&self.excluded, subject, false).is_some() {
            return None;
        }
        match &self.rules {
            Some(rules) => self.first_match(rules, subject, true),
            None => subject.versions.first(),
        }
    }

    fn first_match<'a>(
        &self,
        rules: &[NamedRuleWithOperations],
        subject: &Subject<'a, '_>,
        matches_unknown_name: bool,
    ) -> Option<&'a ResourceTypeRef> {
        let count = if self.equivalent {
            subject.versions.len()
        } else {
            1
        };
        let matches_name = |rule: &NamedRuleWithOperations| {
            let names = rule.resource_names.as_deref().unwrap_or_default();
            if names.is_empty() {
                return true;
            }
            match subject.name {
                Some(name) => names.iter().any(|one| one == name),
                None => matches_unknown_name,
            }
        };
        let mut versions = subject.versions.iter().take(count);
        versions.find(|resource_type| {
            rules
                .iter()
                .any(|rule| matches_name(rule) && matches(rule, resource_type, subject))
        })
    }
}

fn matches(
    rule: &NamedRuleWithOperations,
    resource_type: &ResourceType,
    subject: &Subject<'_, '_>,
) -> bool {
    let covers = |pattern: &str, value: &str| pattern == "*" || pattern == value;
    let list_covers = |list: &Option<Vec<String>>, value: &str| {
        list.iter().flatten().any(|one| covers(one, value))
    };
    let scope = if resource_type.is_namespaced() {
        "Namespaced"
    } else {
        "Cluster"
    };
    list_covers(&rule.api_groups, &resource_type.group)
        && list_covers(&rule.operations, subject.operation)
        && list_covers(&rule.api_versions, &resource_type.version)
        && covers(rule.scope.as_deref().unwrap_or("*"), scope)
        && rule.resources.iter().flatten().any(|entry| {
            let (resource, subresource) = entry.split_once('/').unwrap_or((entry, ""));
            covers(resource, &resource_type.plural) && covers(subresource, subject.subresource)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::kinds::by_resource;

    #[test]
    fn rules_select_a_version() {
        let versions = ["", "events.k8s.io"]
            .map(|group| ResourceTypeRef::from(by_resource(group, "v1", "events").unwrap()));
        // The request is always for core `events`. Each case has the rule's group, resource, scope
        // and match policy, the request's subresource, and the API group in which the rule matches.
        for (group, resource, scope, policy, subresource, expected) in [
            ("", "events", "*", "Exact", "", Some("")),
            ("*", "*", "Namespaced", "Equivalent", "", Some("")),
            ("*", "*", "Cluster", "Equivalent", "", None),
            // `*` covers no subresource, but `events/*` also covers the resource itself.
            ("*", "*", "*", "Equivalent", "status", None),
            ("*", "*/status", "*", "Equivalent", "status", Some("")),
            ("*", "events/*", "*", "Equivalent", "", Some("")),
            // A rule for the other group of Events matches only with `Equivalent`.
            (
                "events.k8s.io",
                "events",
                "*",
                "Equivalent",
                "",
                Some("events.k8s.io"),
            ),
            ("events.k8s.io", "events", "*", "Exact", "", None),
        ] {
            let list = |value: &str| Some(vec![value.to_owned()]);
            let rule = NamedRuleWithOperations {
                api_groups: list(group),
                api_versions: list("v1"),
                operations: list("CREATE"),
                resources: list(resource),
                scope: Some(scope.to_owned()),
                resource_names: list("a"),
            };
            let mut resources = MatchResources {
                match_policy: Some(policy.to_owned()),
                resource_rules: Some(vec![rule]),
                ..MatchResources::default()
            };
            let chosen = |resources: &MatchResources, operation, name| {
                let subject = Subject {
                    versions: &versions,
                    subresource,
                    operation,
                    name,
                };
                Matcher::new(Some(resources))
                    .matched_version(&subject)
                    .map(|resource_type| resource_type.group.as_str())
            };
            assert_eq!(
                chosen(&resources, "CREATE", Some("a")),
                expected,
                "{resources:?}"
            );
            assert_eq!(chosen(&resources, "CREATE", None), expected);
            assert_eq!(chosen(&resources, "CREATE", Some("b")), None);
            assert_eq!(chosen(&resources, "DELETE", Some("a")), None);
            // As an exclusion, the same rule excludes exactly the requests that it matched.
            resources.exclude_resource_rules = resources.resource_rules.take();
            assert_eq!(
                chosen(&resources, "CREATE", Some("a")).is_none(),
                expected.is_some()
            );
        }
    }
}
