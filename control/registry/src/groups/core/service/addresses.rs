//! Normalises and validates a Service's cluster IPs and IP families. `clusterIP` must equal the
//! first of `clusterIPs`, and is immutable.
//!
//! Follows `NormalizeClusterIPs` of `pkg/registry/core/service/storage` and
//! `ValidateServiceClusterIPsRelatedFields`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::ServiceSpec;
use serde_json::json;

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

pub fn is_headless(spec: &ServiceSpec) -> bool {
    spec.cluster_ip.as_deref() == Some("None")
        || spec
            .cluster_ips
            .as_ref()
            .is_some_and(|ips| ips.len() == 1 && ips[0] == "None")
}

/// Returns `spec.clusterIPs`.
fn cluster_ips(spec: &ServiceSpec) -> &[String] {
    spec.cluster_ips.as_deref().unwrap_or_default()
}

/// Sets `clusterIP` from `clusterIPs`, or the reverse, if only one is given.
pub fn sync_cluster_ip_fields(spec: &mut ServiceSpec) {
    match (non_empty(&spec.cluster_ip), cluster_ips(spec)) {
        (Some(ip), []) => spec.cluster_ips = Some(vec![ip.to_owned()]),
        (None, [first, ..]) => spec.cluster_ip = Some(first.clone()),
        _ => {}
    }
}

/// Prepares an update. Omitted addresses and families keep their old values, and a change of
/// `clusterIP` alone also changes `clusterIPs`.
pub fn prepare_update(new: &mut ServiceSpec, old: &ServiceSpec) {
    if new.type_.as_deref() == Some("ExternalName") {
        // An ExternalName Service has no cluster IP, so clear the fields that the update left
        // unchanged.
        if cluster_ips(new) == cluster_ips(old) {
            (new.cluster_ip, new.cluster_ips) = (None, None);
        }
        if new.ip_families == old.ip_families {
            new.ip_families = None;
        }
        if new.ip_family_policy == old.ip_family_policy {
            new.ip_family_policy = None;
        }
        return;
    }
    if old.type_.as_deref() == Some("ExternalName") {
        // The old Service has no addresses or families to keep.
        sync_cluster_ip_fields(new);
        return;
    }
    let is_ip_changed = new.cluster_ip != old.cluster_ip;
    if non_empty(&new.cluster_ip).is_none() && cluster_ips(new).is_empty() {
        // The client omitted both fields.
        new.cluster_ip.clone_from(&old.cluster_ip);
        new.cluster_ips.clone_from(&old.cluster_ips);
    } else if !is_ip_changed && cluster_ips(new).is_empty() {
        // The client kept `clusterIP`, and omitted `clusterIPs`.
        new.cluster_ips.clone_from(&old.cluster_ips);
    } else if non_empty(&new.cluster_ip).is_none() && cluster_ips(new) == cluster_ips(old) {
        // The client kept `clusterIPs`, and omitted `clusterIP`.
        new.cluster_ip.clone_from(&old.cluster_ip);
    } else if is_ip_changed && cluster_ips(new) == cluster_ips(old) {
        // The client changed only `clusterIP`, so `clusterIPs` follows it.
        new.cluster_ips = non_empty(&new.cluster_ip).map(|ip| vec![ip.to_owned()]);
    }
    sync_cluster_ip_fields(new);
    if new.ip_families.is_none() {
        new.ip_families.clone_from(&old.ip_families);
    }
    if new.ip_family_policy.is_none() {
        new.ip_family_policy.clone_from(&old.ip_family_policy);
    }
    // Switching to `SingleStack` releases the secondary family, even if the client left
    // `clusterIPs` and `ipFamilies` unchanged.
    if new.ip_family_policy.as_deref() == Some("SingleStack")
        && new.ip_family_policy != old.ip_family_policy
    {
        for (new, old) in [
            (&mut new.cluster_ips, &old.cluster_ips),
            (&mut new.ip_families, &old.ip_families),
        ] {
            let is_unchanged = *new == *old;
            if is_unchanged && let Some(list) = new {
                list.truncate(1);
            }
        }
    }
}

pub fn validate(errors: &mut ErrorList, spec: &ServiceSpec, at: &FieldPath) {
    if spec.type_.as_deref() == Some("ExternalName") {
        return;
    }
    let ips = cluster_ips(spec);
    let ips_at = at.child("clusterIPs");
    match (non_empty(&spec.cluster_ip), ips.first()) {
        (Some(_), None) => errors.required(&ips_at, ""),
        (Some(ip), Some(first)) if ip != first => {
            errors.invalid(&ips_at, json!(ips), "first value must match `clusterIP`")
        }
        (None, Some(_)) => errors.invalid(
            &ips_at,
            json!(ips),
            "must be empty when `clusterIP` is not specified",
        ),
        _ => {}
    }
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let mut seen = BTreeSet::new();
    for (index, family) in families.iter().enumerate() {
        let at = at.child("ipFamilies");
        let at = at.index(index);
        if !matches!(family.as_str(), "IPv4" | "IPv6") {
            errors.not_supported(&at, family.as_str(), &["IPv4", "IPv6"]);
        }
        if !seen.insert(family) {
            errors.duplicate(&at, family.as_str());
        }
    }
    if let Some(policy) = spec.ip_family_policy.as_deref() {
        const POLICIES: &[&str] = &["PreferDualStack", "RequireDualStack", "SingleStack"];
        if !POLICIES.contains(&policy) {
            errors.not_supported(&at.child("ipFamilyPolicy"), policy, POLICIES);
        }
    }
    let earlier_errors = errors.len();
    for (index, ip) in ips.iter().enumerate() {
        if index == 0 && ip == "None" {
            if ips.len() > 1 {
                errors.invalid(
                    &ips_at,
                    json!(ips),
                    "'None' must be the first and only value",
                );
            }
            continue;
        }
        errors.report_problems(&ips_at.index(index), ip, names::ip(ip));
    }
    if ips.len() > 2 {
        errors.invalid(&ips_at, json!(ips), "may only hold up to 2 values");
    }
    // The remaining checks compare IP families, which needs valid addresses.
    if errors.len() > earlier_errors {
        return;
    }
    let is_ipv6: Vec<bool> = ips
        .iter()
        .map(|ip| ip.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6()))
        .collect();
    if is_ipv6.len() > 1 && is_ipv6[0] == is_ipv6[1] {
        errors.invalid(
            &ips_at,
            json!(ips),
            "may specify no more than one IP for each IP family",
        );
    }
    if !is_headless(spec) {
        for (index, (ip, family)) in ips.iter().zip(families).enumerate() {
            if (family == "IPv6") != is_ipv6[index] {
                errors.invalid(
                    &ips_at.index(index),
                    ip.as_str(),
                    format!("expected an {family} value as indicated by `ipFamilies[{index}]`"),
                );
            }
        }
    }
}

/// Validates an update. The primary address and family are immutable. A secondary address and
/// family may be added or removed.
pub fn validate_change(
    errors: &mut ErrorList,
    new: &ServiceSpec,
    old: &ServiceSpec,
    at: &FieldPath,
) {
    let external = |spec: &ServiceSpec| spec.type_.as_deref() == Some("ExternalName");
    if external(new) || external(old) {
        return;
    }
    let is_single_stack = new.ip_family_policy.as_deref() == Some("SingleStack");
    // The families may change if the Service is headless before or after the update.
    if !is_headless(new) && !is_headless(old) {
        let families = |spec: &'_ ServiceSpec| spec.ip_families.clone().unwrap_or_default();
        let (after, before) = (families(new), families(old));
        validate_list_change(
            errors,
            "ipFamilies",
            "ipFamily",
            &after,
            &before,
            is_single_stack,
            at,
        );
    }
    let stays_headless = is_headless(new) && is_headless(old);
    if !stays_headless {
        let (after, before) = (cluster_ips(new), cluster_ips(old));
        validate_list_change(
            errors,
            "clusterIPs",
            "clusterIP",
            after,
            before,
            is_single_stack,
            at,
        );
    }
}

/// Validates an update of the list `name`, which is `clusterIPs` or `ipFamilies`. `singular` is the
/// word for one of its items in messages.
fn validate_list_change(
    errors: &mut ErrorList,
    name: &str,
    singular: &str,
    new: &[String],
    old: &[String],
    is_single_stack: bool,
    at: &FieldPath,
) {
    let list_at = at.child(name);
    if new.is_empty() && !old.is_empty() {
        errors.invalid(
            &list_at.index(0),
            json!(new),
            format!("primary {singular} can not be unset"),
        );
    }
    for (index, (after, before)) in new.iter().zip(old).enumerate() {
        if after != before {
            errors.invalid(&list_at.index(index), json!(new), "may not change once set");
        }
    }
    if new.len() == 1 && old.len() > 1 && !is_single_stack {
        errors.invalid(
            &at.child("ipFamilyPolicy"),
            serde_json::Value::Null,
            format!("must be set to 'SingleStack' when releasing the secondary {singular}"),
        );
    }
}
