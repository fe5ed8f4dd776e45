//! Validates and prepares the metadata that every object has.
//!
//! This module does not check that an update has a resourceVersion; the API server does that.
//! Follows `k8s.io/apimachinery/pkg/api/validation/objectmeta.go` and
//! `k8s.io/apiserver/pkg/registry/rest/update.go`.

use std::collections::{BTreeMap, HashSet};

use caravel_api::FieldErrors;
use caravel_api::field::abbreviated;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::labels;
use crate::validation::names;

/// The annotation, with the value `true`, of a workload that its autoscaler has scaled to zero
/// (ADR 62).
pub const AUTOSCALED_TO_ZERO: &str = "caravel.io/autoscaled-to-zero";
/// The maximum total size of an object's annotation keys and values, in bytes.
pub const ANNOTATIONS_MAX: usize = 256 * 1024;

/// The syntax that a kind requires of its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameRule {
    DnsSubdomain,
    DnsLabel,
    /// A DNS label that begins with a letter.
    Dns1035Label,
    PathSegment,
    /// An IP address in canonical form, which is the name of an IPAddress.
    Ip,
}

impl NameRule {
    /// Returns a message for each way in which `name` breaks this rule.
    fn problems(self, name: &str) -> names::Problems {
        match self {
            NameRule::DnsSubdomain => names::dns_subdomain(name),
            NameRule::DnsLabel => names::dns_label(name),
            NameRule::Dns1035Label => names::dns_1035_label(name),
            NameRule::PathSegment => names::path_segment(name),
            NameRule::Ip => match name.parse::<std::net::IpAddr>() {
                Ok(ip) if ip.to_string() == name => Vec::new(),
                Ok(_) => vec!["must be a valid IP address in canonical form".to_owned()],
                Err(_) => {
                    vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()]
                }
            },
        }
    }

    /// Validates `generateName`. It may end with a dash, because a suffix will be appended. So a
    /// final dash is validated as if it were a letter.
    fn prefix_problems(self, prefix: &str) -> names::Problems {
        match prefix.strip_suffix('-') {
            Some(stem) if self != NameRule::PathSegment => self.problems(&format!("{stem}a")),
            _ => self.problems(prefix),
        }
    }
}

/// Validates the metadata of a new object.
pub fn validate(meta: &ObjectMeta, rule: NameRule, namespaced: bool) -> FieldErrors {
    let mut errors = ErrorList::new();
    let at = FieldPath::Root.child("metadata");
    if let Some(prefix) = non_empty(&meta.generate_name) {
        errors.report_problems(
            &at.child("generateName"),
            prefix,
            rule.prefix_problems(prefix),
        );
    }
    match non_empty(&meta.name) {
        None => errors.required(&at.child("name"), "name or generateName is required"),
        Some(name) => errors.report_problems(&at.child("name"), name, rule.problems(name)),
    }
    let namespace_at = at.child("namespace");
    match (namespaced, non_empty(&meta.namespace)) {
        (true, None) => errors.required(&namespace_at, ""),
        (true, Some(namespace)) => {
            errors.report_problems(&namespace_at, namespace, names::dns_label(namespace))
        }
        (false, Some(_)) => errors.forbidden(&namespace_at, "not allowed on this type"),
        (false, None) => {}
    }
    validate_common(&mut errors, meta, &at);
    errors.into_errors()
}

/// Validates an update of the metadata from `old` to `new`.
pub fn validate_update(new: &ObjectMeta, old: &ObjectMeta) -> FieldErrors {
    let mut errors = ErrorList::new();
    let at = FieldPath::Root.child("metadata");
    if old.deletion_timestamp.is_some() {
        let before: std::collections::BTreeSet<&String> = old.finalizers.iter().flatten().collect();
        let mut added: Vec<&String> = new
            .finalizers
            .iter()
            .flatten()
            .filter(|finalizer| !before.contains(finalizer))
            .collect();
        if !added.is_empty() {
            added.sort();
            added.dedup();
            let added: Vec<String> = added
                .iter()
                .map(|finalizer| format!("{finalizer:?}"))
                .collect();
            let detail = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                added.join(", ")
            );
            errors.forbidden(&at.child("finalizers"), detail);
        }
    }
    if let (Some(new), Some(old)) = (new.generation, old.generation)
        && new < old
    {
        errors.invalid(&at.child("generation"), new, "must not be decremented");
    }
    errors.immutable(&at.child("name"), &new.name, &old.name);
    errors.immutable(&at.child("namespace"), &new.namespace, &old.namespace);
    errors.immutable(&at.child("uid"), &new.uid, &old.uid);
    errors.immutable(
        &at.child("creationTimestamp"),
        &new.creation_timestamp,
        &old.creation_timestamp,
    );
    errors.immutable(
        &at.child("deletionTimestamp"),
        &new.deletion_timestamp,
        &old.deletion_timestamp,
    );
    errors.immutable(
        &at.child("deletionGracePeriodSeconds"),
        &new.deletion_grace_period_seconds,
        &old.deletion_grace_period_seconds,
    );
    validate_common(&mut errors, new, &at);
    errors.into_errors()
}

/// Copies the server-managed fields from `old`, and the UID if the client omitted it.
pub fn keep_server_fields(new: &mut ObjectMeta, old: &ObjectMeta) {
    if non_empty(&new.uid).is_none() {
        new.uid.clone_from(&old.uid);
    }
    new.creation_timestamp.clone_from(&old.creation_timestamp);
    new.generation = old.generation;
    new.self_link = None;
    if old.deletion_timestamp.is_some() {
        new.deletion_timestamp.clone_from(&old.deletion_timestamp);
        if new.deletion_grace_period_seconds.is_none() {
            new.deletion_grace_period_seconds = old.deletion_grace_period_seconds;
        }
    } else {
        new.deletion_timestamp = None;
        new.deletion_grace_period_seconds = None;
    }
}

/// Removes each owner reference that equals an earlier one, and returns a warning if there was any.
/// Upstream: `dedupOwnerReferences`.
pub fn dedup_owners(meta: &mut ObjectMeta) -> Option<String> {
    let owners = meta.owner_references.as_mut()?;
    if owners.len() < 2 {
        return None;
    }
    let mut seen = HashSet::new();
    let mut first_duplicate = None;
    owners.retain(|owner| {
        let is_new = seen.insert(json!(owner).to_string());
        if !is_new && first_duplicate.is_none() {
            first_duplicate = Some(owner.uid.clone());
        }
        is_new
    });
    let uid = first_duplicate?;
    Some(format!(
        ".metadata.ownerReferences contains duplicate entries, which were removed; the first has the UID {}",
        abbreviated(&uid)
    ))
}

/// Restores the metadata that a writer of the status may not change.
/// Upstream: `ResetObjectMetaForStatus`.
pub fn reset_for_status_update(new: &mut ObjectMeta, old: &ObjectMeta) {
    new.labels.clone_from(&old.labels);
    new.annotations.clone_from(&old.annotations);
    new.finalizers.clone_from(&old.finalizers);
    new.owner_references.clone_from(&old.owner_references);
}

/// Whether `a` and `b` are equal apart from `resourceVersion` and `managedFields`.
pub fn same(a: &ObjectMeta, b: &ObjectMeta) -> bool {
    macro_rules! equal {
        ($($field:ident)*) => {{
            // The pattern is exhaustive, so a new metadata field causes a compile error here.
            let ObjectMeta { $($field,)* managed_fields: _, resource_version: _ } = a;
            $(*$field == b.$field)&&*
        }};
    }
    equal!(
        annotations creation_timestamp deletion_grace_period_seconds deletion_timestamp finalizers generate_name generation labels name
        namespace owner_references self_link uid
    )
}

/// Runs the checks that apply to both create and update.
fn validate_common(errors: &mut ErrorList, meta: &ObjectMeta, at: &FieldPath) {
    if let Some(generation) = meta.generation {
        errors.not_negative(&at.child("generation"), generation);
    }
    if let Some(set) = &meta.labels {
        labels::validate(errors, set, &at.child("labels"));
    }
    if let Some(set) = &meta.annotations {
        annotations(errors, set, &at.child("annotations"));
    }
    if let Some(owners) = &meta.owner_references {
        owner_references(errors, owners, &at.child("ownerReferences"));
    }
    if let Some(names) = &meta.finalizers {
        finalizers(errors, names, &at.child("finalizers"));
    }
}

/// Validates the keys and the total size of annotations.
pub fn annotations(errors: &mut ErrorList, set: &BTreeMap<String, String>, at: &FieldPath) {
    let mut size = 0;
    for (key, value) in set {
        // As upstream, a key is validated in lowercase, so its domain prefix may have uppercase
        // letters.
        let has_uppercase = key.bytes().any(|byte| byte.is_ascii_uppercase());
        let problems = if has_uppercase {
            names::qualified_name(&key.to_lowercase())
        } else {
            names::qualified_name(key)
        };
        errors.report_problems(at, key, problems);
        size += key.len() + value.len();
    }
    if size > ANNOTATIONS_MAX {
        errors.too_long(at, ANNOTATIONS_MAX);
    }
}

fn owner_references(errors: &mut ErrorList, owners: &[OwnerReference], at: &FieldPath) {
    let mut controller: Option<&OwnerReference> = None;
    for owner in owners {
        if owner.api_version.is_empty() || owner.api_version.matches('/').count() > 1 {
            errors.invalid(
                &at.child("apiVersion"),
                owner.api_version.as_str(),
                "version must not be empty",
            );
        }
        for (name, value) in [
            ("kind", &owner.kind),
            ("name", &owner.name),
            ("uid", &owner.uid),
        ] {
            if value.is_empty() {
                errors.invalid(&at.child(name), value.as_str(), "must not be empty");
            }
        }
        if owner.api_version == "v1" && owner.kind == "Event" {
            errors.invalid(
                at,
                json!(owner),
                "/v1, Kind=Event is disallowed from being an owner",
            );
        }
        if owner.controller == Some(true) {
            if let Some(first) = controller {
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {}/{} and {}/{}",
                    first.kind, first.name, owner.kind, owner.name
                );
                errors.invalid(at, json!(owners), detail);
            } else {
                controller = Some(owner);
            }
        }
    }
}

/// The finalizers that need no domain prefix.
const STANDARD_FINALIZERS: &[&str] = &["kubernetes", "orphan", "foregroundDeletion"];

fn finalizers(errors: &mut ErrorList, list: &[String], at: &FieldPath) {
    for name in list {
        errors.report_problems(at, name, names::qualified_name(name));
    }
    let has = |wanted: &str| list.iter().any(|name| name == wanted);
    if has("orphan") && has("foregroundDeletion") {
        errors.invalid(
            at,
            json!(list),
            "finalizer orphan and foregroundDeletion cannot be both set",
        );
    }
}

/// Requires each finalizer of a built-in kind to have a domain prefix, unless it is a standard one.
pub fn validate_finalizers(meta: &ObjectMeta) -> FieldErrors {
    let mut errors = ErrorList::new();
    let at = FieldPath::Root.child("metadata");
    let at = at.child("finalizers");
    for (index, name) in meta.finalizers.iter().flatten().enumerate() {
        standard_finalizer(&mut errors, name, &at.index(index));
    }
    errors.into_errors()
}

fn standard_finalizer(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    if !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
        errors.invalid(
            at,
            name,
            "name is neither a standard finalizer name nor is it fully qualified",
        );
    }
}

/// Validates an entry of a Namespace's `spec.finalizers`.
pub fn namespace_finalizer(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    errors.report_problems(at, name, names::qualified_name(name));
    standard_finalizer(errors, name, at);
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    const NAMESPACED: bool = true;
    const CLUSTER_SCOPED: bool = false;
    /// The message of an empty list of errors.
    const VALID: &str = "[]";

    fn meta(value: serde_json::Value) -> ObjectMeta {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn new_metadata() {
        for (given, rule, namespaced, want) in [
            (
                json!({"name": "a", "namespace": "n"}),
                NameRule::DnsSubdomain,
                NAMESPACED,
                VALID,
            ),
            (
                json!({"namespace": "n"}),
                NameRule::DnsSubdomain,
                NAMESPACED,
                "metadata.name: Required value: name or generateName is required",
            ),
            (
                json!({"name": "a"}),
                NameRule::DnsSubdomain,
                NAMESPACED,
                "metadata.namespace: Required value",
            ),
            (
                json!({"name": "a", "namespace": "n"}),
                NameRule::DnsSubdomain,
                CLUSTER_SCOPED,
                "metadata.namespace: Forbidden: not allowed on this type",
            ),
            (
                json!({"name": "Not_A", "namespace": "n"}),
                NameRule::DnsSubdomain,
                NAMESPACED,
                "metadata.name: Invalid value: \"Not_A\": a lowercase RFC 1123 subdomain",
            ),
            (
                json!({"name": "1a", "namespace": "n"}),
                NameRule::Dns1035Label,
                NAMESPACED,
                "a DNS-1035 label",
            ),
            (
                json!({"name": "system:x"}),
                NameRule::PathSegment,
                CLUSTER_SCOPED,
                VALID,
            ),
            (
                json!({"name": "10.0.0.1"}),
                NameRule::Ip,
                CLUSTER_SCOPED,
                VALID,
            ),
            (
                json!({"name": "10.0.0.x"}),
                NameRule::Ip,
                CLUSTER_SCOPED,
                "must be a valid IP address",
            ),
            (
                json!({"name": "a-x", "generateName": "a-"}),
                NameRule::DnsSubdomain,
                CLUSTER_SCOPED,
                VALID,
            ),
            (
                json!({"name": "a", "labels": {"a b": "c"}}),
                NameRule::DnsSubdomain,
                CLUSTER_SCOPED,
                "metadata.labels: Invalid value: \"a b\": name part must consist",
            ),
            (
                json!({"name": "a", "labels": {"a": "c d"}}),
                NameRule::DnsSubdomain,
                CLUSTER_SCOPED,
                "metadata.labels: Invalid value: \"c d\": a valid label must be",
            ),
            (
                json!({"name": "a", "annotations": {"UPPER.example.com/X": "any thing"}}),
                NameRule::DnsSubdomain,
                CLUSTER_SCOPED,
                VALID,
            ),
            (
                json!({"name": "a", "annotations": {"x": "y".repeat(ANNOTATIONS_MAX)}}),
                NameRule::DnsSubdomain,
                CLUSTER_SCOPED,
                "metadata.annotations: Too long: may not be more than 262144 bytes",
            ),
            (
                json!({"name": "a", "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "", "uid": "u"}]}),
                NameRule::DnsSubdomain,
                CLUSTER_SCOPED,
                "metadata.ownerReferences.name: Invalid value: \"\": must not be empty",
            ),
        ] {
            let errors = validate(&meta(given.clone()), rule, namespaced);
            let message = errors.message();
            assert_eq!(errors.is_empty(), want == VALID, "{given}: {message}");
            assert!(message.contains(want), "{given}: {message}");
        }
    }

    #[test]
    fn finalizers_of_built_in_kinds() {
        let errors =
            validate_finalizers(&meta(json!({"finalizers": ["orphan", "e.com/x", "plain"]})));
        assert_eq!(
            errors.message(),
            "metadata.finalizers[2]: Invalid value: \"plain\": name is neither a standard finalizer name nor is it fully qualified"
        );
    }

    #[test]
    fn changed_metadata() {
        let old = ObjectMeta {
            deletion_timestamp: Some(Time(jiff::Timestamp::UNIX_EPOCH)),
            ..meta(json!({"name": "a", "uid": "u", "finalizers": ["x.y/z"]}))
        };
        for (given, want) in [
            (json!({"name": "a", "finalizers": ["x.y/z"]}), VALID),
            (json!({"name": "a"}), VALID),
            (
                json!({"name": "a", "finalizers": ["x.y/z", "b.c/d"]}),
                "metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{\"b.c/d\"}",
            ),
            (
                json!({"name": "b"}),
                "metadata.name: Invalid value: \"b\": field is immutable",
            ),
            (
                json!({"name": "a", "uid": "v"}),
                "metadata.uid: Invalid value: \"v\": field is immutable",
            ),
            (
                json!({"name": "a", "creationTimestamp": "2000-01-01T00:00:00Z"}),
                VALID,
            ),
        ] {
            let mut new = meta(given.clone());
            keep_server_fields(&mut new, &old);
            assert_eq!(validate_update(&new, &old).message(), want, "{given}");
        }
    }
}
