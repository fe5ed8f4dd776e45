//! Finds the errors in Services, EndpointSlices and IngressClasses that Kubernetes rejects, but
//! that Caravel tolerates with a warning.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;

use super::{SPEC, STATUS, for_each_item, forbid_empty};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

pub(super) fn service(errors: &mut ErrorList, new: &Service, old: Option<&Service>) {
    let Some(spec) = &new.spec else { return };
    let at = SPEC.child("internalTrafficPolicy");
    forbid_empty(errors, &at, &spec.internal_traffic_policy);
    let old = old.and_then(|old| old.spec.as_ref());
    let had_cluster_ip = old.is_some_and(|old| old.cluster_ip.is_some());
    if spec.type_.as_deref() == Some("ExternalName") {
        // Only new values are reported. When an update changes the type to ExternalName, Kubernetes
        // silently drops the values that are left over from the old type.
        macro_rules! is_new {
            ($field:ident) => {
                spec.$field.is_some() && old.is_none_or(|old| old.$field != spec.$field)
            };
        }
        for (name, is_newly_set) in [
            ("clusterIP", is_new!(cluster_ip)),
            ("clusterIPs", is_new!(cluster_ips)),
            ("ipFamilies", is_new!(ip_families)),
            ("ipFamilyPolicy", is_new!(ip_family_policy)),
        ] {
            if is_newly_set {
                errors.forbidden(&SPEC.child(name), "ignored for ExternalName services");
            }
        }
    } else if spec.cluster_ip.is_none() && spec.cluster_ips.is_some() && !had_cluster_ip {
        errors.required(&SPEC.child("clusterIP"), "when `clusterIPs` is set");
    }
    headless_families(errors, spec, old);
}

/// Checks that `ipFamilies` agrees with `ipFamilyPolicy`. This matters only for a headless Service,
/// because any other Service with these mistakes is refused. Follows `initIPFamilies`.
fn headless_families(errors: &mut ErrorList, spec: &ServiceSpec, old: Option<&ServiceSpec>) {
    // An update that omits the policy keeps the old one.
    let policy = spec.ip_family_policy.as_ref();
    let policy = policy.or_else(|| old?.ip_family_policy.as_ref());
    let is_single = policy.is_some_and(|policy| policy == "SingleStack");
    let families = spec.ip_families.as_ref();
    let old_families = old.and_then(|old| old.ip_families.as_ref());
    let at = SPEC.child("ipFamilyPolicy");
    match (families.map(Vec::len), old_families.map(Vec::len)) {
        // The update goes from two families to one.
        (Some(1), Some(2)) if !is_single => {
            errors.forbidden(&at, "must be SingleStack to release the secondary family");
        }
        // Two unchanged families are allowed, because `SingleStack` then drops the second.
        (Some(2), _) if is_single && families != old_families => {
            errors.forbidden(&at, "may not be SingleStack with two families");
        }
        _ => {}
    }
}

pub(super) fn service_status(errors: &mut ErrorList, new: &Service, _: Option<&Service>) {
    let service_type = new.spec.as_ref().and_then(|spec| non_empty(&spec.type_));
    let balancer = new.status.iter().flat_map(|status| &status.load_balancer);
    let ingress = balancer.flat_map(|balancer| &balancer.ingress);
    for_each_item(
        &STATUS.child("loadBalancer.ingress"),
        ingress,
        |entry, at| {
            forbid_empty(errors, &at.child("ipMode"), &entry.ip_mode);
            if non_empty(&entry.ip_mode).is_some() && non_empty(&entry.ip).is_none() {
                errors.required(&at.child("ip"), "when `ipMode` is set");
            }
            // Kubernetes defaults `ipMode` only if the request's own spec has the type LoadBalancer,
            // although a status update then discards that spec.
            if entry.ip_mode.is_none()
                && non_empty(&entry.ip).is_some()
                && service_type != Some("LoadBalancer")
            {
                errors.required(
                    &at.child("ipMode"),
                    "unless the request has the type LoadBalancer",
                );
            }
            if let Some(name) =
                non_empty(&entry.hostname).filter(|name| name.parse::<IpAddr>().is_ok())
            {
                let why = "must be a DNS name, not an IP address";
                errors.invalid(&at.child("hostname"), name, why);
            }
        },
    );
}

pub(super) fn endpoint_slice(
    errors: &mut ErrorList,
    new: &EndpointSlice,
    _: Option<&EndpointSlice>,
) {
    for_each_item(&FieldPath::Root.child("ports"), &new.ports, |port, at| {
        forbid_empty(errors, &at.child("protocol"), &port.protocol);
    });
    for_each_item(
        &FieldPath::Root.child("endpoints"),
        &new.endpoints,
        |endpoint, at| {
            let Some(nodes) = endpoint
                .hints
                .as_ref()
                .and_then(|hints| hints.for_nodes.as_ref())
            else {
                return;
            };
            let at = at.child("hints.forNodes");
            errors.no_duplicates(&at, nodes.iter().map(|node| &node.name));
            for_each_item(&at, Some(nodes), |node, at| {
                errors.required_name(&at.child("name"), &node.name, names::dns_subdomain);
            });
        },
    );
}

pub(super) fn ingress_class(errors: &mut ErrorList, new: &IngressClass, _: Option<&IngressClass>) {
    let Some(parameters) = new.spec.as_ref().and_then(|spec| spec.parameters.as_ref()) else {
        return;
    };
    let at = SPEC.child("parameters");
    forbid_empty(errors, &at.child("scope"), &parameters.scope);
    if let Some(group) = &parameters.api_group {
        errors.required_name(&at.child("apiGroup"), group, names::dns_subdomain);
    }
    if let Some(namespace) = &parameters.namespace {
        errors.required_name(&at.child("namespace"), namespace, names::dns_label);
    }
}
