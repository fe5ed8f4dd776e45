//! Defaults and validation of Services. The API server allocates cluster IPs and node ports during
//! admission, before validation.
//!
//! Follows `pkg/registry/core/service/strategy.go`, `pkg/apis/core/v1/defaults.go` and `ValidateService*` of
//! `pkg/apis/core/validation`.

mod addresses;

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::{
    ClientIPConfig, LoadBalancerStatus, Service, ServicePort, ServiceSpec, ServiceStatus,
    SessionAffinityConfig,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use super::endpoints::non_special_ip;
use super::pod::container::PROTOCOLS;
use super::pod::probe;
use crate::meta::NameRule;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{
    ErrorList, FieldPath, default_if_empty, non_empty, omit_empty,
};
use crate::validation::labels;
use crate::validation::names;

/// The default timeout of `ClientIP` session affinity: three hours.
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;
const AFFINITY_SECONDS_MAX: i32 = 86_400;
const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const POLICIES: &[&str] = &["Cluster", "Local"];
const DISTRIBUTIONS: &[&str] = &["PreferClose", "PreferSameNode", "PreferSameZone"];
const LOAD_BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";

impl Strategy for Service {
    const RETURN_DELETED_OBJECT: bool = true;
    const ALLOW_CREATE_ON_UPDATE: bool = true;
    const NAME: NameRule = NameRule::DnsLabel;
    const SELECTABLE_FIELDS: &'static [&'static str] = &["spec.clusterIP", "spec.type"];

    /// Clears the fields that have their zero value, as Go's `omitempty` does.
    fn normalise(&mut self) {
        let spec = self.spec.get_or_insert_default();
        for member in [
            &mut spec.cluster_ip,
            &mut spec.external_name,
            &mut spec.external_traffic_policy,
            &mut spec.load_balancer_ip,
            &mut spec.session_affinity,
            &mut spec.type_,
        ] {
            omit_empty(member);
        }
        omit_empty(&mut spec.publish_not_ready_addresses);
        omit_empty(&mut spec.health_check_node_port);
        for port in spec.ports.iter_mut().flatten() {
            omit_empty(&mut port.name);
            omit_empty(&mut port.protocol);
            omit_empty(&mut port.node_port);
        }
        spec.selector = spec.selector.take().filter(|selector| !selector.is_empty());
    }

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        default_if_empty(&mut spec.session_affinity, "None");
        match spec.session_affinity.as_deref() {
            Some("None") => spec.session_affinity_config = None,
            Some("ClientIP") => {
                let client = spec
                    .session_affinity_config
                    .get_or_insert_with(SessionAffinityConfig::default);
                let client = client.client_ip.get_or_insert_with(ClientIPConfig::default);
                client
                    .timeout_seconds
                    .get_or_insert(DEFAULT_AFFINITY_SECONDS);
            }
            _ => {}
        }
        default_if_empty(&mut spec.type_, "ClusterIP");
        for port in spec.ports.iter_mut().flatten() {
            default_if_empty(&mut port.protocol, "TCP");
            let unset = match &port.target_port {
                None | Some(IntOrString::Int(0)) => true,
                Some(IntOrString::String(name)) => name.is_empty(),
                Some(IntOrString::Int(_)) => false,
            };
            if unset {
                port.target_port = Some(IntOrString::Int(port.port));
            }
        }
        if externally_accessible(spec) {
            default_if_empty(&mut spec.external_traffic_policy, "Cluster");
        }
        if spec.type_.as_deref() != Some("ExternalName") {
            default_if_empty(&mut spec.internal_traffic_policy, "Cluster");
        }
        if is_load_balancer(spec) {
            spec.allocate_load_balancer_node_ports.get_or_insert(true);
            let balancer = self
                .status
                .iter_mut()
                .flat_map(|status| &mut status.load_balancer);
            for ingress in balancer
                .flat_map(|balancer| &mut balancer.ingress)
                .flatten()
            {
                if non_empty(&ingress.ip).is_some() {
                    default_if_empty(&mut ingress.ip_mode, "VIP");
                }
            }
        }
    }

    fn prepare_create(&mut self) {
        self.status = Some(ServiceStatus {
            load_balancer: Some(LoadBalancerStatus::default()),
            ..ServiceStatus::default()
        });
        let spec = self.spec.get_or_insert_default();
        addresses::sync_cluster_ip_fields(spec);
        drop_internal_policy(spec);
    }

    fn prepare_update(&mut self, old: &Self) {
        self.status.clone_from(&old.status);
        if let (Some(new), Some(old)) = (&mut self.spec, &old.spec) {
            addresses::prepare_update(new, old);
            drop_type_dependent_fields(new, old);
            drop_internal_policy(new);
            if !is_load_balancer(new)
                && let Some(status) = &mut self.status
                && let Some(balancer) = &mut status.load_balancer
            {
                balancer.ingress = None;
            }
        }
    }

    // An update of the status keeps the old spec.
    standard_methods!(prepare_status);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        if let Some(spec) = &self.spec {
            validate_spec(&mut errors, spec, &FieldPath::Root.child("spec"));
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut error_list = ErrorList::new();
        if let (Some(new), Some(old)) = (&self.spec, &old.spec) {
            let at = FieldPath::Root.child("spec");
            addresses::validate_change(&mut error_list, new, old, &at);
            if is_load_balancer(new)
                && is_load_balancer(old)
                && new.load_balancer_class != old.load_balancer_class
            {
                error_list.invalid(
                    &at.child("loadBalancerClass"),
                    json!(new.load_balancer_class),
                    "may not change once set",
                );
            }
            if needs_health_check(new)
                && needs_health_check(old)
                && old.health_check_node_port.is_some()
                && new.health_check_node_port != old.health_check_node_port
            {
                error_list.forbidden(&at.child("healthCheckNodePort"), "field is immutable");
            }
        }
        let mut errors = error_list.into_errors();
        errors.extend(self.validate());
        errors
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("status");
        let at = at.child("loadBalancer");
        let status = self
            .status
            .as_ref()
            .and_then(|status| status.load_balancer.as_ref());
        let ingress = status
            .and_then(|status| status.ingress.as_deref())
            .unwrap_or_default();
        if !ingress.is_empty() && !self.spec.as_ref().is_some_and(is_load_balancer) {
            errors.forbidden(
                &at.child("ingress"),
                "may only be used when `spec.type` is 'LoadBalancer'",
            );
        }
        for (index, ingress) in ingress.iter().enumerate() {
            let at = at.child("ingress");
            let at = at.index(index);
            if let Some(ip) = non_empty(&ingress.ip) {
                errors.report_problems(&at.child("ip"), ip, names::ip(ip));
            }
            if let Some(mode) = non_empty(&ingress.ip_mode) {
                errors.one_of(&at.child("ipMode"), Some(mode), &["Proxy", "VIP"]);
            }
            if let Some(name) = non_empty(&ingress.hostname) {
                errors.report_problems(&at.child("hostname"), name, names::dns_subdomain(name));
            }
        }
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let mut warnings = Vec::new();
        let Some(spec) = &self.spec else {
            return warnings;
        };
        if spec.load_balancer_ip.is_some() && addresses::is_headless(spec) {
            warnings.push("spec.loadBalancerIP is ignored for headless services".to_owned());
        }
        if spec.cluster_ip.as_deref() == Some("None")
            && spec.session_affinity.as_deref() == Some("ClientIP")
        {
            warnings.push("spec.SessionAffinity is ignored for headless services".to_owned());
        }
        warnings
    }

    fn field(&self, path: &str) -> Option<String> {
        let spec = self.spec.as_ref();
        let value = match path {
            "spec.clusterIP" => spec.and_then(|spec| spec.cluster_ip.clone()),
            "spec.type" => spec.and_then(|spec| spec.type_.clone()),
            _ => return None,
        };
        Some(value.unwrap_or_default())
    }
}

fn is_load_balancer(spec: &ServiceSpec) -> bool {
    spec.type_.as_deref() == Some("LoadBalancer")
}

fn externally_accessible(spec: &ServiceSpec) -> bool {
    matches!(spec.type_.as_deref(), Some("LoadBalancer" | "NodePort"))
        || (spec.type_.as_deref() == Some("ClusterIP")
            && spec
                .external_ips
                .as_ref()
                .is_some_and(|ips| !ips.is_empty()))
}

fn needs_health_check(spec: &ServiceSpec) -> bool {
    is_load_balancer(spec) && spec.external_traffic_policy.as_deref() == Some("Local")
}

/// Clears `internalTrafficPolicy` in an ExternalName Service, which has no traffic to route. An
/// invalid value is kept, so that validation rejects it.
fn drop_internal_policy(spec: &mut ServiceSpec) {
    if spec.type_.as_deref() == Some("ExternalName") {
        let policy = &mut spec.internal_traffic_policy;
        policy.take_if(|policy| policy.is_empty() || POLICIES.contains(&policy.as_str()));
    }
}

/// Clears the fields that the Service's new type does not support, unless the update also changed
/// them.
fn drop_type_dependent_fields(new: &mut ServiceSpec, old: &ServiceSpec) {
    if externally_accessible(old)
        && !externally_accessible(new)
        && new.external_traffic_policy == old.external_traffic_policy
    {
        new.external_traffic_policy = None;
    }
    if needs_health_check(old)
        && !needs_health_check(new)
        && new.health_check_node_port == old.health_check_node_port
    {
        new.health_check_node_port = None;
    }
    if is_load_balancer(old) && !is_load_balancer(new) {
        if new.allocate_load_balancer_node_ports == old.allocate_load_balancer_node_ports {
            new.allocate_load_balancer_node_ports = None;
        }
        if new.load_balancer_class == old.load_balancer_class {
            new.load_balancer_class = None;
        }
    }
}

fn validate_spec(errors: &mut ErrorList, spec: &ServiceSpec, at: &FieldPath) {
    let kind = spec.type_.as_deref().unwrap_or_default();
    let headless = addresses::is_headless(spec);
    let ports = spec.ports.as_deref().unwrap_or_default();
    if ports.is_empty() && !headless && kind != "ExternalName" {
        errors.required(&at.child("ports"), "");
    }
    match kind {
        "LoadBalancer" | "NodePort" if headless => {
            errors.invalid(
                &at.child("clusterIPs").index(0),
                "None",
                format!("may not be set to 'None' for {kind} services"),
            );
        }
        "ExternalName" => validate_external_name(errors, spec, at),
        _ => {}
    }
    validate_ports(errors, ports, kind, &at.child("ports"));
    if let Some(selector) = &spec.selector {
        labels::validate(errors, selector, &at.child("selector"));
    }
    validate_session_affinity(errors, spec, at);
    addresses::validate(errors, spec, at);
    for (index, ip) in spec.external_ips.iter().flatten().enumerate() {
        non_special_ip(errors, ip, &at.child("externalIPs").index(index));
    }
    errors.one_of(&at.child("type"), Some(kind), TYPES);
    let ranges = spec
        .load_balancer_source_ranges
        .as_deref()
        .unwrap_or_default();
    let ranges_at = at.child("LoadBalancerSourceRanges");
    if !ranges.is_empty() && !is_load_balancer(spec) {
        errors.forbidden(&ranges_at, LOAD_BALANCER_ONLY);
    }
    for (index, range) in ranges.iter().enumerate() {
        errors.report_problems(&ranges_at.index(index), range, names::cidr(range.trim()));
    }
    if spec.allocate_load_balancer_node_ports.is_some() && !is_load_balancer(spec) {
        errors.forbidden(
            &at.child("allocateLoadBalancerNodePorts"),
            LOAD_BALANCER_ONLY,
        );
    }
    if let Some(class) = &spec.load_balancer_class {
        let at = at.child("loadBalancerClass");
        if is_load_balancer(spec) {
            errors.report_problems(&at, class, names::qualified_name(class));
        } else {
            errors.forbidden(&at, LOAD_BALANCER_ONLY);
        }
    }
    validate_traffic_fields(errors, spec, kind, at);
}

fn validate_external_name(errors: &mut ErrorList, spec: &ServiceSpec, at: &FieldPath) {
    for (name, is_set) in [
        (
            "clusterIPs",
            spec.cluster_ips.as_ref().is_some_and(|ips| !ips.is_empty()),
        ),
        (
            "ipFamilies",
            spec.ip_families
                .as_ref()
                .is_some_and(|families| !families.is_empty()),
        ),
        ("ipFamilyPolicy", spec.ip_family_policy.is_some()),
    ] {
        if is_set {
            errors.forbidden(&at.child(name), "may not be set for ExternalName services");
        }
    }
    let name = spec.external_name.as_deref().unwrap_or_default();
    let name = name.strip_suffix('.').unwrap_or(name);
    let at = at.child("externalName");
    if name.is_empty() {
        errors.required(&at, "");
    } else {
        errors.report_problems(&at, name, names::dns_subdomain(name));
    }
}

fn validate_ports(errors: &mut ErrorList, ports: &[ServicePort], kind: &str, at: &FieldPath) {
    let (mut seen_names, mut seen_ports, mut seen_node_ports) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for (index, port) in ports.iter().enumerate() {
        let at = at.index(index);
        let protocol = port.protocol.as_deref().unwrap_or_default();
        match non_empty(&port.name) {
            None if ports.len() > 1 => errors.required(&at.child("name"), ""),
            None => {}
            Some(name) => {
                errors.report_problems(&at.child("name"), name, names::dns_label(name));
                if !seen_names.insert(name) {
                    errors.duplicate(&at.child("name"), name);
                }
            }
        }
        errors.report_number_problems(
            &at.child("port"),
            i64::from(port.port),
            names::port_number(port.port),
        );
        errors.one_of(&at.child("protocol"), Some(protocol), PROTOCOLS);
        if let Some(target) = &port.target_port {
            probe::port(errors, target, &at.child("targetPort"));
        }
        if let Some(name) = &port.app_protocol {
            errors.report_problems(&at.child("appProtocol"), name, names::qualified_name(name));
        }
        if let Some(number) = port.node_port.filter(|number| *number != 0) {
            let at = at.child("nodePort");
            if kind == "ClusterIP" {
                errors.forbidden(&at, "may not be used when `type` is 'ClusterIP'");
            }
            if !seen_node_ports.insert((protocol, number)) {
                errors.duplicate(&at, number);
            }
        }
        if !seen_ports.insert((protocol, port.port)) {
            errors.duplicate(&at, json!({"port": port.port, "protocol": protocol}));
        }
    }
}

fn validate_session_affinity(errors: &mut ErrorList, spec: &ServiceSpec, at: &FieldPath) {
    let affinity = spec.session_affinity.as_deref();
    errors.one_of(
        &at.child("sessionAffinity"),
        affinity,
        &["ClientIP", "None"],
    );
    let at = at.child("sessionAffinityConfig");
    match (affinity, &spec.session_affinity_config) {
        (Some("ClientIP"), None) => errors.required(&at, "when session affinity type is ClientIP"),
        (Some("ClientIP"), Some(config)) => {
            let at = at.child("clientIP");
            let seconds_at = at.child("timeoutSeconds");
            match config
                .client_ip
                .as_ref()
                .map(|client| client.timeout_seconds)
            {
                None => errors.required(&at, "when session affinity type is ClientIP"),
                Some(None) => {
                    errors.required(&seconds_at, "when session affinity type is ClientIP")
                }
                Some(Some(seconds)) if !(1..=AFFINITY_SECONDS_MAX).contains(&seconds) => {
                    errors.invalid(
                        &seconds_at,
                        seconds,
                        format!("must be greater than 0 and less than {AFFINITY_SECONDS_MAX}"),
                    );
                }
                Some(Some(_)) => {}
            }
        }
        (Some("None"), Some(_)) => {
            errors.forbidden(&at, "must not be set when session affinity is None")
        }
        _ => {}
    }
}

fn validate_traffic_fields(errors: &mut ErrorList, spec: &ServiceSpec, kind: &str, at: &FieldPath) {
    let external_at = at.child("externalTrafficPolicy");
    match (
        externally_accessible(spec),
        non_empty(&spec.external_traffic_policy),
    ) {
        (false, Some(policy)) => errors.invalid(
            &external_at,
            policy,
            "may only be set for externally-accessible services",
        ),
        (true, policy) => errors.one_of(&external_at, policy, POLICIES),
        (false, None) => {}
    }
    if let Some(port) = spec.health_check_node_port.filter(|port| *port != 0) {
        let at = at.child("healthCheckNodePort");
        if needs_health_check(spec) {
            errors.report_number_problems(&at, i64::from(port), names::port_number(port));
        } else {
            errors.invalid(&at, port, "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'");
        }
    }
    let internal = non_empty(&spec.internal_traffic_policy);
    if internal.is_some() || matches!(kind, "ClusterIP" | "LoadBalancer" | "NodePort") {
        errors.one_of(&at.child("internalTrafficPolicy"), internal, POLICIES);
    }
    if let Some(distribution) = spec
        .traffic_distribution
        .as_deref()
        .filter(|distribution| !DISTRIBUTIONS.contains(distribution))
    {
        errors.not_supported(
            &at.child("trafficDistribution"),
            distribution,
            DISTRIBUTIONS,
        );
    }
}

#[cfg(test)]
mod tests;
