//! Parses the audit policy file, and decides the level at which each request is recorded. This
//! module does no I/O.
//!
//! Upstream: apiserver/pkg/audit/policy and apiserver/pkg/apis/audit/validation. Unlike upstream, an unknown field is an error:
//! a misspelled condition would widen its rule to every request.

use crate::request::info::RequestInfo;
use caravel_api::{FieldError, FieldErrors, Path, names};
use caravel_auth::UserInfo;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

const LEVELS: [&str; 4] = ["None", "Metadata", "Request", "RequestResponse"];
const STAGES: [&str; 4] = [
    "RequestReceived",
    "ResponseStarted",
    "ResponseComplete",
    "Panic",
];

/// An audit level. The variants are in the order of [`LEVELS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

/// An audit stage. The variants are in the order of [`STAGES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// The policy's decision for one request: its level, and the stages and fields to omit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub level: Level,
    /// Whether each stage is omitted, indexed by [`Stage`].
    omitted: [bool; 4],
    pub omit_managed_fields: bool,
}

impl Verdict {
    /// The verdict for every request if there is no policy file.
    pub(crate) const DEFAULT: Self = Self {
        level: Level::Metadata,
        // Only RequestReceived is omitted.
        omitted: [true, false, false, false],
        omit_managed_fields: false,
    };

    pub(crate) fn records(&self, stage: Stage) -> bool {
        self.level != Level::None && !self.omitted[stage as usize]
    }
}

/// An `audit.k8s.io/v1` Policy.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct AuditPolicy {
    api_version: String,
    kind: String,
    #[serde(rename = "metadata")]
    _metadata: Option<IgnoredAny>,
    rules: Vec<Rule>,
    omit_stages: Vec<String>,
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Rule {
    level: String,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<String>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// Why a policy file is rejected.
#[derive(Debug, thiserror::Error)]
pub enum AuditPolicyError {
    #[error("failed decoding: {0}")]
    Decode(#[from] caravel_yaml::Error),
    #[error(
        "failed decoding: no kind {kind:?} is registered for version {version:?}; expected Policy in audit.k8s.io/v1"
    )]
    Kind { kind: String, version: String },
    #[error("{}", .0.message())]
    Invalid(FieldErrors),
    #[error("loaded illegal policy with 0 rules")]
    NoRules,
}

impl AuditPolicy {
    /// Parses and validates YAML or JSON.
    pub fn parse(text: &str) -> Result<Self, AuditPolicyError> {
        let policy: Self = caravel_yaml::from_str(text)?;
        let (kind, version) = (&policy.kind, &policy.api_version);
        if kind != "Policy" || version != "audit.k8s.io/v1" {
            return Err(AuditPolicyError::Kind {
                kind: kind.clone(),
                version: version.clone(),
            });
        }
        let mut errors = FieldErrors::new();
        validate_stages(&policy.omit_stages, &Path::root(), &mut errors);
        for (index, rule) in policy.rules.iter().enumerate() {
            rule.validate(&Path::new("rules").index(index), &mut errors);
        }
        if !errors.is_empty() {
            return Err(AuditPolicyError::Invalid(errors));
        }
        if policy.rules.is_empty() {
            return Err(AuditPolicyError::NoRules);
        }
        Ok(policy)
    }

    /// The verdict of the first rule that matches. `user` is `None` before authentication, or if
    /// authentication failed.
    pub(crate) fn verdict(&self, user: Option<&UserInfo>, info: &RequestInfo) -> Verdict {
        let rule = self.rules.iter().find(|rule| rule.matches(user, info));
        let omitted_by_rule = rule.iter().flat_map(|rule| &rule.omit_stages);
        let omitted = omitted_by_rule.chain(&self.omit_stages);
        Verdict {
            level: match rule.map(|rule| rule.level.as_str()) {
                Some("Metadata") => Level::Metadata,
                Some("Request") => Level::Request,
                Some("RequestResponse") => Level::RequestResponse,
                _ => Level::None,
            },
            omitted: STAGES.map(|stage| omitted.clone().any(|name| name == stage)),
            omit_managed_fields: (rule.and_then(|rule| rule.omit_managed_fields))
                .unwrap_or(self.omit_managed_fields),
        }
    }
}

/// Whether any item of a rule's list matches. An empty list matches everything.
fn empty_or_any<T>(list: &[T], matches: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(matches)
}

impl Rule {
    fn matches(&self, user: Option<&UserInfo>, info: &RequestInfo) -> bool {
        let matches_path = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => !info.is_resource && info.path.starts_with(prefix),
            None => !info.is_resource && info.path == *pattern,
        };
        let matches_user = |name: &String| user.is_some_and(|user| user.name == *name);
        let matches_group = |group: &String| user.is_some_and(|user| user.in_group(group));
        let matches_namespace =
            |namespace: &String| info.is_resource && info.namespace == *namespace;
        let matches_resource =
            |resources: &GroupResources| info.is_resource && resources.matches(info);
        empty_or_any(&self.users, matches_user)
            && empty_or_any(&self.user_groups, matches_group)
            && empty_or_any(&self.verbs, |verb| info.verb == *verb)
            && empty_or_any(&self.namespaces, matches_namespace)
            && empty_or_any(&self.resources, matches_resource)
            && empty_or_any(&self.non_resource_urls, matches_path)
    }

    fn validate(&self, at: &Path, errors: &mut FieldErrors) {
        match self.level.as_str() {
            "" => errors.push(FieldError::required(&at.child("level"), "")),
            level if LEVELS.contains(&level) => {}
            level => errors.push(FieldError::not_supported(
                &at.child("level"),
                level,
                &LEVELS,
            )),
        }
        let (urls, urls_at) = (&self.non_resource_urls, at.child("nonResourceURLs"));
        for (index, url) in urls.iter().enumerate().filter(|(_, url)| *url != "*") {
            let mut invalid = |why| {
                errors.push(FieldError::invalid(
                    &urls_at.index(index),
                    url.as_str(),
                    why,
                ));
            };
            if !url.starts_with('/') {
                invalid("non-resource URL rules must begin with a '/' character");
            }
            if url.strip_suffix('*').unwrap_or(url).contains('*') {
                invalid("non-resource URL wildcards '*' must be the final character of the rule");
            }
        }
        for given in &self.resources {
            let (group, at) = (given.group.as_str(), at.child("resources"));
            let problems = names::dns_subdomain(group).join(",");
            if !matches!(group, "" | "*") && !problems.is_empty() {
                errors.push(FieldError::invalid(&at.child("group"), group, problems));
            }
            if !given.resource_names.is_empty() && given.resources.is_empty() {
                errors.push(FieldError::invalid(
                    &at.child("resourceNames"),
                    given.resource_names.clone(),
                    "using resourceNames requires at least one resource",
                ));
            }
        }
        validate_stages(&self.omit_stages, at, errors);
        let names_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if !urls.is_empty() && names_resources {
            let why = "rules cannot apply to both regular resources and non-resource URLs";
            errors.push(FieldError::invalid(&urls_at, urls.clone(), why));
        }
    }
}

impl GroupResources {
    fn matches(&self, info: &RequestInfo) -> bool {
        let (resource, subresource) = (info.resource.as_str(), info.subresource.as_str());
        let matches_resource = |pattern: &String| match pattern.split_once('/') {
            // `*` matches everything. `pods` matches pods, but none of their subresources.
            None => pattern == "*" || (pattern == resource && subresource.is_empty()),
            // `pods/*` matches pods and all their subresources.
            Some((name, "*")) => name == resource,
            // `pods/log` and `*/log` match only that subresource.
            Some((name, sub)) => {
                (name == "*" || name == resource) && !sub.is_empty() && sub == subresource
            }
        };
        (self.group == "*" || self.group == info.group)
            && empty_or_any(&self.resources, matches_resource)
            && empty_or_any(&self.resource_names, |name| info.name == *name)
    }
}

fn validate_stages(stages: &[String], at: &Path, errors: &mut FieldErrors) {
    for (index, stage) in stages.iter().enumerate() {
        if !STAGES.contains(&stage.as_str()) {
            let why = format!("allowed stages are {}", STAGES.join(","));
            let at = at.child("omitStages").index(index);
            errors.push(FieldError::invalid(&at, stage.as_str(), why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::query::Query;

    fn parse(rest: &str) -> Result<AuditPolicy, AuditPolicyError> {
        AuditPolicy::parse(&format!(
            "apiVersion: audit.k8s.io/v1\nkind: Policy\n{rest}"
        ))
    }

    fn verdict(policy: &str, user: Option<&UserInfo>, path: &str) -> Verdict {
        let catalog = caravel_api::Catalog::built_in();
        let info = RequestInfo::parse(&http::Method::GET, path, &Query::parse(None), &catalog);
        parse(policy).unwrap().verdict(user, &info)
    }

    #[test]
    fn a_rule_matches_if_all_its_conditions_do() {
        let (pod, log) = (
            "/api/v1/namespaces/a/pods/p",
            "/api/v1/namespaces/a/pods/p/log",
        );
        let jane = UserInfo::new("jane", &["dev"]);
        #[rustfmt::skip]
        let cases = [
            ("users: [jane], userGroups: [ops, dev], verbs: [get]", pod, true),
            ("users: [jane], verbs: [list]", pod, false),
            ("userGroups: [ops]", pod, false),
            ("namespaces: [a]", pod, true),
            ("namespaces: ['']", "/api/v1/nodes", true),
            ("namespaces: ['']", "/version", false),
            ("resources: [{group: ''}]", log, true),
            ("resources: [{group: ''}]", "/version", false),
            ("resources: [{group: apps}]", pod, false),
            ("resources: [{group: '*', resources: ['*']}]", log, true),
            ("resources: [{resources: [pods]}]", log, false),
            ("resources: [{resources: [pods/log]}]", log, true),
            ("resources: [{resources: ['*/log']}]", log, true),
            ("resources: [{resources: ['*/log']}]", pod, false),
            ("resources: [{resources: ['pods/*']}]", pod, true),
            ("resources: [{resources: [pods], resourceNames: [q]}]", pod, false),
            ("nonResourceURLs: ['/healthz*']", "/healthz/ping", true),
            ("nonResourceURLs: [/healthz]", "/healthz/ping", false),
            ("nonResourceURLs: ['*']", pod, false),
        ];
        for (conditions, path, matches) in cases {
            let policy = format!("rules: [{{level: Request, {conditions}}}]");
            let level = verdict(&policy, Some(&jane), path).level;
            assert_eq!(level == Level::Request, matches, "{conditions} {path}");
            assert_eq!(level == Level::None, !matches);
        }
    }

    #[test]
    fn the_first_matching_rule_applies_together_with_the_policys_settings() {
        let policy =
            "metadata: {name: a}\nomitStages: [RequestReceived]\nomitManagedFields: true\nrules:
          - {level: Request, users: [jane], omitStages: [Panic], omitManagedFields: false}
          - {level: Metadata}";
        let jane = verdict(policy, Some(&UserInfo::new("jane", &[])), "/");
        assert_eq!(jane.omitted, [true, false, false, true]);
        assert!(jane.level == Level::Request && !jane.omit_managed_fields);
        let unknown = verdict(policy, None, "/");
        assert!(unknown.level == Level::Metadata && unknown.omit_managed_fields);
        assert!(unknown.records(Stage::Panic) && !unknown.records(Stage::RequestReceived));
    }

    #[test]
    fn invalid_policies() {
        #[rustfmt::skip]
        let cases = [
            ("", "loaded illegal policy with 0 rules"),
            ("rules: [{}]", "rules[0].level: Required value"),
            ("rules: [{level: All}]", "rules[0].level: Unsupported value: \"All\""),
            ("rules: [{level: None, user: [a]}]", "unknown field `user`"),
            ("omitStages: [x]", "omitStages[0]: Invalid value: \"x\": allowed stages are RequestReceived,"),
            ("rules: [{level: None, nonResourceURLs: [a]}]", "must begin with a '/'"),
            ("rules: [{level: None, nonResourceURLs: ['/*/a']}]", "must be the final character"),
            ("rules: [{level: None, nonResourceURLs: [/a], namespaces: [a]}]", "cannot apply to both"),
            ("rules: [{level: None, resources: [{group: a/v1}]}]", "rules[0].resources.group: Invalid"),
            ("rules: [{level: None, resources: [{resourceNames: [a]}]}]", "at least one resource"),
        ];
        for (policy, expected) in cases {
            let error = parse(policy).unwrap_err().to_string();
            assert!(error.contains(expected), "{policy}: {error}");
        }
    }
}
