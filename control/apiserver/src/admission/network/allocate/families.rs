//! Defaults and checks a Service's `ipFamilies` and `ipFamilyPolicy` against the cluster's IP
//! families. This module does no I/O.
//!
//! Upstream: `initIPFamilyFields` in pkg/registry/core/service/storage/alloc.go.

use caravel_api::{FieldError, Path};
use caravel_net::Family;
use k8s_openapi::api::core::v1::ServiceSpec;
use serde_json::json;
use std::net::IpAddr;

const SINGLE: &str = "SingleStack";
const REQUIRE: &str = "RequireDualStack";

/// Fills in `ipFamilies` and `ipFamilyPolicy`, and checks them. `cluster` lists the cluster's
/// families, the primary one first. Malformed values are left to validation.
pub(super) fn default_and_check(
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
    cluster: &[Family],
) -> Result<(), FieldError> {
    // An update that leaves these fields alone is not checked again. An existing Service therefore
    // stays single-stack when the cluster becomes dual-stack, and a Service that an earlier release
    // accepted can still be updated.
    if spec.ip_families.is_some() && old.is_some_and(|old| has_same_ip_fields(old, spec)) {
        return Ok(());
    }
    // A headless Service without a selector gets no IP and selects no pod, so any family is valid.
    let allows_any_family = spec.cluster_ip.as_deref() == Some("None") && spec.selector.is_none();
    let default_policy = if allows_any_family { REQUIRE } else { SINGLE };
    let policy: &str = spec
        .ip_family_policy
        .get_or_insert_with(|| default_policy.to_owned());
    let ips = spec.cluster_ips.as_deref().unwrap_or_default();
    let families = spec.ip_families.get_or_insert_default();

    if policy == SINGLE && !allows_any_family {
        check_single_stack(ips, families)?;
    }
    add_families_of_ips(families, ips, cluster)?;
    if !allows_any_family {
        check_cluster_support(policy, families, cluster)?;
    }
    if families.is_empty()
        && let Some(primary) = cluster.first()
    {
        families.push(primary.to_string());
    }
    // A dual-stack policy adds the second family, unless this update has just removed it.
    // Validation later requires such an update to set the policy to `SingleStack`.
    let old_families = old.and_then(|old| old.ip_families.as_ref());
    let was_dual_stack = old_families.is_some_and(|names| names.len() == 2);
    let can_be_dual_stack = allows_any_family || cluster.len() == 2;
    if policy != SINGLE && can_be_dual_stack && !was_dual_stack {
        add_second_family(families);
    }
    Ok(())
}

fn has_same_ip_fields(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.cluster_ips == new.cluster_ips
        && old.ip_families == new.ip_families
        && old.ip_family_policy == new.ip_family_policy
}

fn invalid_policy(policy: &str, why: &str) -> FieldError {
    FieldError::invalid(&Path::new("spec").child("ipFamilyPolicy"), policy, why)
}

/// Checks that a single-stack Service has neither two cluster IPs nor two families.
fn check_single_stack(ips: &[String], families: &[String]) -> Result<(), FieldError> {
    for (count, what) in [(ips.len(), "cluster IPs"), (families.len(), "IP families")] {
        if count == 2 {
            let why = format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
            );
            return Err(invalid_policy(SINGLE, &why));
        }
    }
    Ok(())
}

/// Adds the family of each cluster IP that has no entry at the same index of `families`.
fn add_families_of_ips(
    families: &mut Vec<String>,
    ips: &[String],
    cluster: &[Family],
) -> Result<(), FieldError> {
    for (index, text) in ips.iter().enumerate() {
        // The text is "None" for a headless Service, or it may be malformed.
        let Ok(ip) = text.parse::<IpAddr>() else {
            break;
        };
        if index < families.len() {
            continue;
        }
        let family = Family::of(ip);
        if !cluster.contains(&family) {
            let path = Path::new("spec").child("clusterIPs").index(index);
            let why = format!("{family} is not configured on this cluster");
            return Err(FieldError::invalid(&path, json!(ips), why));
        }
        families.push(family.to_string());
    }
    Ok(())
}

/// Checks that the cluster has the families that the policy and `families` demand.
fn check_cluster_support(
    policy: &str,
    families: &[String],
    cluster: &[Family],
) -> Result<(), FieldError> {
    if policy == REQUIRE && cluster.len() < 2 {
        let why = "this cluster is not configured for dual-stack services";
        return Err(invalid_policy(policy, why));
    }
    for (index, name) in families.iter().enumerate() {
        if Family::named(name).is_some_and(|family| !cluster.contains(&family)) {
            let path = Path::new("spec").child("ipFamilies").index(index);
            let why = "not configured on this cluster";
            return Err(FieldError::invalid(&path, name.as_str(), why));
        }
    }
    Ok(())
}

/// If `families` has exactly one valid name, adds the other family.
fn add_second_family(families: &mut Vec<String>) {
    if let [only] = families.as_slice()
        && let Some(family) = Family::named(only)
    {
        families.push(family.other().to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Family::{V4, V6};

    #[test]
    fn families_follow_from_the_policy_the_ips_and_the_cluster() {
        let (prefer, require) = ("PreferDualStack", REQUIRE);
        // Each case has the cluster's families, the Service's spec, and either the resulting
        // families or the path of the invalid field.
        #[rustfmt::skip] // a table
        let cases: [(&[Family], _, _); 13] = [
            (&[V4], json!({}), "IPv4"),
            (&[V6, V4], json!({}), "IPv6"),
            (&[V4], json!({"ipFamilyPolicy": prefer}), "IPv4"),
            (&[V4, V6], json!({"ipFamilyPolicy": prefer}), "IPv4 IPv6"),
            (&[V4, V6], json!({"ipFamilyPolicy": require, "ipFamilies": ["IPv6"]}), "IPv6 IPv4"),
            (&[V4, V6], json!({"clusterIPs": ["fd00::5"]}), "IPv6"),
            // A headless Service gets both families in any cluster, unless it has a selector.
            (&[V4], json!({"clusterIP": "None"}), "IPv4 IPv6"),
            (&[V4], json!({"clusterIP": "None", "selector": {"a": "b"}}), "IPv4"),
            (&[V4], json!({"ipFamilyPolicy": require}), "spec.ipFamilyPolicy"),
            (&[V4], json!({"ipFamilies": ["IPv6"]}), "spec.ipFamilies[0]"),
            (&[V4], json!({"clusterIPs": ["fd00::5"]}), "spec.clusterIPs[0]"),
            // Two families or IPs contradict the default policy, `SingleStack`.
            (&[V4, V6], json!({"ipFamilies": ["IPv4", "IPv6"]}), "spec.ipFamilyPolicy"),
            (&[V4, V6], json!({"clusterIPs": ["10.43.0.9", "fd00::5"]}), "spec.ipFamilyPolicy"),
        ];
        for (cluster, written, expected) in cases {
            let mut spec: ServiceSpec = serde_json::from_value(written.clone()).unwrap();
            let found = match default_and_check(&mut spec, None, cluster) {
                Ok(()) => spec.ip_families.unwrap().join(" "),
                Err(error) => error.path,
            };
            assert_eq!(found, expected, "{written} in {cluster:?}");
        }
    }
}
