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
    let same = |old: &ServiceSpec| {
        (&old.cluster_ips, &old.ip_families) == (&spec.cluster_ips, &spec.ip_families)
            && old.ip_family_policy == spec.ip_family_policy
    };
    // An update that leaves these fields alone is not checked again. An existing Service therefore
    // stays single-stack when the cluster becomes dual-stack, and a Service that an earlier release
    // accepted can still be updated.
    if spec.ip_families.is_some() && old.is_some_and(same) {
        return Ok(());
    }
    let at = Path::new("spec");
    // A headless Service without a selector gets no IP and selects no pod, so any family is valid.
    let is_headless_without_selector =
        spec.cluster_ip.as_deref() == Some("None") && spec.selector.is_none();
    let default = if is_headless_without_selector {
        REQUIRE
    } else {
        SINGLE
    };
    let policy = (spec.ip_family_policy).get_or_insert_with(|| default.to_owned());
    let bad_policy = |why: &str| FieldError::invalid(&at.child("ipFamilyPolicy"), &**policy, why);
    let ips = spec.cluster_ips.as_deref().unwrap_or_default();
    let families = spec.ip_families.get_or_insert_default();
    for (count, what) in [(ips.len(), "cluster IPs"), (families.len(), "IP families")] {
        if policy == SINGLE && count == 2 && !is_headless_without_selector {
            return Err(bad_policy(&format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
            )));
        }
    }
    // Add the family of each cluster IP that `ipFamilies` does not list yet.
    let parsed = ips.iter().map_while(|ip| ip.parse::<IpAddr>().ok());
    for (index, family) in parsed.map(Family::of).enumerate().skip(families.len()) {
        if !cluster.contains(&family) {
            let why = format!("{family} is not configured on this cluster");
            let at = at.child("clusterIPs").index(index);
            return Err(FieldError::invalid(&at, json!(ips), why));
        }
        families.push(family.to_string());
    }
    if !is_headless_without_selector {
        if policy == REQUIRE && cluster.len() < 2 {
            return Err(bad_policy(
                "this cluster is not configured for dual-stack services",
            ));
        }
        let is_absent =
            |name: &String| Family::named(name).is_some_and(|family| !cluster.contains(&family));
        if let Some(index) = families.iter().position(is_absent) {
            let (at, why) = (at.child("ipFamilies"), "not configured on this cluster");
            return Err(FieldError::invalid(
                &at.index(index),
                &*families[index],
                why,
            ));
        }
    }
    if families.is_empty() {
        families.extend(cluster.first().map(Family::to_string));
    }
    // A dual-stack policy adds the second family. The exception is an update that has just removed
    // that family. Such an update must also change the policy, and validation checks that later.
    let had_two = old.and_then(|old| old.ip_families.as_ref().map(Vec::len)) == Some(2);
    if let [only] = &families[..]
        && policy != SINGLE
        && !had_two
        && (is_headless_without_selector || cluster.len() == 2)
    {
        let other = Family::named(only).map(|family| family.other().to_string());
        families.extend(other);
    }
    Ok(())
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
            (&[V4], json!({"clusterIP": "None"}), "IPv4 IPv6"),
            (&[V4], json!({"clusterIP": "None", "selector": {"a": "b"}}), "IPv4"),
            (&[V4], json!({"ipFamilyPolicy": require}), "spec.ipFamilyPolicy"),
            (&[V4], json!({"ipFamilies": ["IPv6"]}), "spec.ipFamilies[0]"),
            (&[V4], json!({"clusterIPs": ["fd00::5"]}), "spec.clusterIPs[0]"),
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
