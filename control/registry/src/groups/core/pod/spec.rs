//! Validates a `PodSpec`, in a pod or in a template.
//!
//! Follows `ValidatePodSpec`, `ValidatePodTemplateSpec` and `ValidatePodSpecificAnnotations` of
//! `pkg/apis/core/validation`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    HostAlias, PodDNSConfig, PodResourceClaim, PodSpec, PodTemplateSpec,
};
use serde_json::json;

use super::container::{self, PodContext};
use super::{placement, security, volume};
use crate::meta;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::labels;
use crate::validation::names;
use crate::validation::quantities;

const DNS_POLICIES: &[&str] = &["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"];
pub const RESTART_POLICIES: &[&str] = &["Always", "Never", "OnFailure"];
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const MIRROR: &str = "kubernetes.io/config.mirror";

/// The type of object that contains a `PodSpec`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    Pod,
    Template,
}

/// Validates a pod template's metadata and spec.
pub fn validate_template(errors: &mut ErrorList, template: &PodTemplateSpec, at: &FieldPath) {
    static NO_SPEC: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
    let spec = template.spec.as_ref().unwrap_or(&NO_SPEC);
    if let Some(template_meta) = &template.metadata {
        // Upstream leaves `metadata` out of these paths.
        if let Some(set) = &template_meta.labels {
            labels::validate(errors, set, &at.child("labels"));
        }
        if let Some(set) = &template_meta.annotations {
            let at = at.child("annotations");
            meta::annotations(errors, set, &at);
            validate_annotations(errors, set, spec, &at);
        }
    }
    validate(errors, spec, Holder::Template, &at.child("spec"));
    if spec
        .ephemeral_containers
        .as_ref()
        .is_some_and(|list| !list.is_empty())
    {
        errors.forbidden(
            &at.child("spec").child("ephemeralContainers"),
            "ephemeral containers not allowed in pod template",
        );
    }
}

/// Validates the mirror pod and deletion cost annotations.
pub fn validate_annotations(
    errors: &mut ErrorList,
    annotations: &BTreeMap<String, String>,
    spec: &PodSpec,
    at: &FieldPath,
) {
    if let Some(mirror) = annotations.get(MIRROR)
        && non_empty(&spec.node_name).is_none()
    {
        errors.invalid(
            &at.key(MIRROR),
            mirror.as_str(),
            "must set spec.nodeName if mirror pod annotation is set",
        );
    }
    if let Some(cost) = annotations.get(DELETION_COST) {
        let is_canonical_integer = cost
            .parse::<i32>()
            .is_ok_and(|number| number.to_string() == *cost);
        if !is_canonical_integer {
            errors.invalid(
                &at.key(DELETION_COST),
                cost.as_str(),
                "must be a 32bit integer",
            );
        }
    }
}

/// Validates the spec of a pod or a template. `holder` says which of the two it is.
pub fn validate(errors: &mut ErrorList, spec: &PodSpec, holder: Holder, at: &FieldPath) {
    if spec.termination_grace_period_seconds.is_none() {
        errors.required(&at.child("terminationGracePeriodSeconds"), "");
    }
    let volumes = volume::validate(
        errors,
        spec.volumes.as_deref().unwrap_or_default(),
        &at.child("volumes"),
    );
    let claims = resource_claims(
        errors,
        spec.resource_claims.as_deref().unwrap_or_default(),
        &at.child("resourceClaims"),
    );
    container::validate_all(
        errors,
        &PodContext {
            spec,
            volumes: &volumes,
            claims: &claims,
        },
        at,
    );
    pod_resources(errors, spec, at);
    host_network(errors, spec, holder, at);
    errors.one_of(
        &at.child("restartPolicy"),
        spec.restart_policy.as_deref(),
        RESTART_POLICIES,
    );
    errors.one_of(
        &at.child("dnsPolicy"),
        spec.dns_policy.as_deref(),
        DNS_POLICIES,
    );
    if let Some(selector) = &spec.node_selector {
        labels::validate(errors, selector, &at.child("nodeSelector"));
    }
    security::validate_pod(errors, spec, at);
    if let Some(affinity) = &spec.affinity {
        placement::validate_affinity(errors, affinity, &at.child("affinity"));
    }
    dns_config(
        errors,
        spec.dns_config.as_ref(),
        spec.dns_policy.as_deref() == Some("None"),
        &at.child("dnsConfig"),
    );
    readiness_gates(errors, spec, at);
    placement::validate_gates(
        errors,
        spec.scheduling_gates.as_deref().unwrap_or_default(),
        &at.child("schedulingGates"),
    );
    placement::validate_spread(
        errors,
        spec.topology_spread_constraints
            .as_deref()
            .unwrap_or_default(),
        &at.child("topologySpreadConstraints"),
    );
    security::validate_host_users(errors, spec, at);
    if spec.os.as_ref().is_some_and(|os| os.name == "linux") {
        security::validate_linux(errors, spec, at);
    }
    dns_names(errors, spec, at);
    active_deadline(errors, spec, at);
    placement::validate_tolerations(
        errors,
        spec.tolerations.as_deref().unwrap_or_default(),
        &at.child("tolerations"),
    );
    host_aliases(
        errors,
        spec.host_aliases.as_deref().unwrap_or_default(),
        &at.child("hostAliases"),
    );
    if let Some(policy) = spec.preemption_policy.as_deref() {
        errors.one_of(
            &at.child("preemptionPolicy"),
            Some(policy),
            &["Never", "PreemptLowerPriority"],
        );
    }
    quantities::validate_requirements(
        errors,
        spec.overhead.as_ref(),
        None,  // requests
        false, // pod_level
        &at.child("overhead"),
    );
    operating_system(errors, spec, at);
}

fn pod_resources(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    if let Some(resources) = &spec.resources {
        let at = at.child("resources");
        if resources.claims.is_some() {
            errors.forbidden(
                &at.child("claims"),
                "claims cannot be set for Resources at pod-level",
            );
        }
        quantities::validate_requirements(
            errors,
            resources.limits.as_ref(),
            resources.requests.as_ref(),
            true, // pod_level
            &at,
        );
    }
}

fn readiness_gates(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    for (index, gate) in spec.readiness_gates.iter().flatten().enumerate() {
        let kind = gate.condition_type.as_str();
        errors.report_problems(
            &at.child("readinessGates")
                .index(index)
                .child("conditionType"),
            kind,
            names::qualified_name(kind),
        );
    }
}

/// Validates the fields whose value must be a DNS subdomain or a DNS label.
fn dns_names(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    for (name, value) in [
        ("serviceAccountName", &spec.service_account_name),
        ("nodeName", &spec.node_name),
        ("priorityClassName", &spec.priority_class_name),
        ("runtimeClassName", &spec.runtime_class_name),
    ] {
        if let Some(value) = non_empty(value) {
            errors.report_problems(&at.child(name), value, names::dns_subdomain(value));
        }
    }
    for (name, value) in [("hostname", &spec.hostname), ("subdomain", &spec.subdomain)] {
        if let Some(value) = non_empty(value) {
            errors.report_problems(&at.child(name), value, names::dns_label(value));
        }
    }
    if let Some(name) = non_empty(&spec.hostname_override) {
        let at = at.child("hostnameOverride");
        errors.report_problems(&at, name, names::dns_subdomain(name));
        if name.len() > 64 {
            errors.too_long(&at, 64);
        }
    }
}

fn active_deadline(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    if let Some(seconds) = spec
        .active_deadline_seconds
        .filter(|seconds| !(1..=i64::from(i32::MAX)).contains(seconds))
    {
        errors.invalid(
            &at.child("activeDeadlineSeconds"),
            seconds,
            names::inclusive_range(1, i64::from(i32::MAX)),
        );
    }
}

fn operating_system(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    if let Some(os) = &spec.os {
        let at = at.child("os");
        if os.name.is_empty() {
            errors.required(&at.child("name"), "cannot be empty");
        } else if !matches!(os.name.as_str(), "linux" | "windows") {
            errors.not_supported(&at, os.name.as_str(), &["linux", "windows"]);
        }
    }
}

/// Validates `spec.resourceClaims`, and returns the names of the claims.
fn resource_claims<'a>(
    errors: &mut ErrorList,
    claims: &'a [PodResourceClaim],
    at: &FieldPath,
) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    for (index, claim) in claims.iter().enumerate() {
        let at = at.index(index);
        let name_at = at.child("name");
        if claim.name.is_empty() {
            errors.required(&name_at, "");
        } else if seen.contains(&claim.name.as_str()) {
            errors.duplicate(&name_at, claim.name.as_str());
        } else {
            errors.report_problems(&name_at, &claim.name, names::dns_label(&claim.name));
            seen.insert(claim.name.as_str());
        }
        match (
            &claim.resource_claim_name,
            &claim.resource_claim_template_name,
        ) {
            (Some(_), Some(_)) => {
                errors.invalid(&at, json!(claim), "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified");
            }
            (None, None) => errors.invalid(
                &at,
                json!(claim),
                "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            ),
            _ => {}
        }
    }
    seen
}

/// With `hostNetwork`, `hostPort` must equal `containerPort`. A template may omit `hostPort`.
fn host_network(errors: &mut ErrorList, spec: &PodSpec, holder: Holder, at: &FieldPath) {
    if spec.host_network != Some(true) {
        return;
    }
    for (index, container) in spec.containers.iter().enumerate() {
        for (port_index, port) in container.ports.iter().flatten().enumerate() {
            let host = port.host_port.unwrap_or(0);
            if (holder == Holder::Pod || host != 0) && host != port.container_port {
                errors.invalid(
                    &at.child("containers")
                        .index(index)
                        .child("ports")
                        .index(port_index)
                        .child("hostPort"),
                    host,
                    "must match `containerPort` when `hostNetwork` is true",
                );
            }
        }
    }
}

fn dns_config(
    errors: &mut ErrorList,
    config: Option<&PodDNSConfig>,
    is_policy_none: bool,
    at: &FieldPath,
) {
    let Some(config) = config else {
        if is_policy_none {
            errors.required(at, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        return;
    };
    let servers = config.nameservers.as_deref().unwrap_or_default();
    let servers_at = at.child("nameservers");
    if is_policy_none && servers.is_empty() {
        return errors.required(
            &servers_at,
            "must provide at least one DNS nameserver when `dnsPolicy` is None",
        );
    }
    if servers.len() > 3 {
        errors.invalid(
            &servers_at,
            json!(servers),
            "must not have more than 3 nameservers",
        );
    }
    for (index, server) in servers.iter().enumerate() {
        errors.report_problems(&servers_at.index(index), server, names::ip(server));
    }
    let searches = config.searches.as_deref().unwrap_or_default();
    let searches_at = at.child("searches");
    if searches.len() > 32 {
        errors.invalid(
            &searches_at,
            json!(searches),
            "must not have more than 32 search paths",
        );
    }
    let characters: usize = searches.iter().map(String::len).sum();
    let spaces = searches.len().saturating_sub(1);
    if characters + spaces > 2048 {
        errors.invalid(
            &searches_at,
            json!(searches),
            "must not have more than 2048 characters (including spaces) in the search list",
        );
    }
    for (index, search) in searches
        .iter()
        .enumerate()
        .filter(|(_, search)| *search != ".")
    {
        let search = search.strip_suffix('.').unwrap_or(search);
        errors.report_problems(
            &searches_at.index(index),
            search,
            names::dns_subdomain_with_underscore(search),
        );
    }
    for (index, option) in config.options.iter().flatten().enumerate() {
        if non_empty(&option.name).is_none() {
            errors.required(&at.child("options").index(index), "must not be empty");
        }
    }
}

fn host_aliases(errors: &mut ErrorList, aliases: &[HostAlias], at: &FieldPath) {
    for (index, alias) in aliases.iter().enumerate() {
        let at = at.index(index);
        errors.report_problems(&at.child("ip"), &alias.ip, names::ip(&alias.ip));
        for (index, name) in alias.hostnames.iter().flatten().enumerate() {
            errors.report_problems(
                &at.child("hostnames").index(index),
                name,
                names::dns_subdomain(name),
            );
        }
    }
}
