//! Defaults and validation of EndpointSlices. Follows `pkg/apis/discovery/{v1,validation}`.

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};

use crate::groups::core::endpoints::non_special_ip;
use crate::groups::core::pod::container::PROTOCOLS;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, non_empty};
use crate::validation::names;

const ENDPOINTS_MAX: usize = 1000;
const PORTS_MAX: usize = 20_000;
const ADDRESSES_MAX: usize = 100;
const ADDRESS_TYPES: &[&str] = &["FQDN", "IPv4", "IPv6"];

impl Strategy for EndpointSlice {
    const TRACKS_GENERATION: bool = true;

    fn apply_defaults(&mut self) {
        for port in self.ports.iter_mut().flatten() {
            default_if_empty(&mut port.protocol, "TCP");
            port.name.get_or_insert_with(String::new);
        }
    }

    fn prepare_create(&mut self) {
        for endpoint in self.endpoints.iter_mut().flatten() {
            endpoint.deprecated_topology = None;
        }
    }

    /// Drops `deprecatedTopology` from changed endpoints, because clients may not write that field.
    fn prepare_update(&mut self, old: &Self) {
        if self.endpoints != old.endpoints {
            // As in Kubernetes, a change of only the dropped field still increments the generation.
            self.metadata.generation = Some(old.metadata.generation.unwrap_or(0) + 1);
            self.prepare_create();
        }
    }

    fn increments_generation(&self, old: &Self) -> bool {
        self.endpoints != old.endpoints
            || self.ports != old.ports
            || self.metadata.labels != old.metadata.labels
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.one_of(
            &FieldPath::Root.child("addressType"),
            Some(&self.address_type),
            ADDRESS_TYPES,
        );
        let at = FieldPath::Root.child("endpoints");
        let endpoints = self.endpoints.as_deref().unwrap_or_default();
        if endpoints.len() > ENDPOINTS_MAX {
            errors.too_many(&at, endpoints.len(), ENDPOINTS_MAX);
        } else {
            for (index, endpoint) in endpoints.iter().enumerate() {
                validate_endpoint(&mut errors, endpoint, &self.address_type, &at.index(index));
            }
        }
        validate_ports(
            &mut errors,
            self.ports.as_deref().unwrap_or_default(),
            &FieldPath::Root.child("ports"),
        );
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = self.validate();
        let mut update_errors = ErrorList::new();
        update_errors.immutable(
            &FieldPath::Root.child("addressType"),
            &self.address_type,
            &old.address_type,
        );
        errors.extend(update_errors.into_errors());
        errors
    }
}

fn validate_endpoint(
    errors: &mut ErrorList,
    endpoint: &Endpoint,
    address_type: &str,
    at: &FieldPath,
) {
    let addresses_at = at.child("addresses");
    if endpoint.addresses.is_empty() {
        errors.required(&addresses_at, "must contain at least 1 address");
    } else if endpoint.addresses.len() > ADDRESSES_MAX {
        errors.too_many(&addresses_at, endpoint.addresses.len(), ADDRESSES_MAX);
    }
    for (index, address) in endpoint.addresses.iter().enumerate() {
        let at = addresses_at.index(index);
        let is_ipv6 = address.contains(':');
        match address_type {
            "IPv4" if is_ipv6 || address.parse::<std::net::Ipv4Addr>().is_err() => {
                errors.invalid(&at, address.as_str(), "must be a valid IPv4 address");
            }
            "IPv6" if address.parse::<std::net::Ipv6Addr>().is_err() => {
                errors.invalid(&at, address.as_str(), "must be a valid IPv6 address");
            }
            "IPv4" | "IPv6" => non_special_ip(errors, address, &at),
            _ => {
                let name = address.strip_suffix('.').unwrap_or(address);
                errors.report_problems(&at, address, names::dns_subdomain(name));
            }
        }
    }
    if let Some(node) = &endpoint.node_name {
        errors.report_problems(&at.child("nodeName"), node, names::dns_subdomain(node));
    }
    if let Some(name) = &endpoint.hostname {
        errors.report_problems(&at.child("hostname"), name, names::dns_label(name));
    }
    let mut seen = BTreeSet::new();
    let zones = endpoint
        .hints
        .as_ref()
        .and_then(|hints| hints.for_zones.as_deref())
        .unwrap_or_default();
    for (index, zone) in zones.iter().enumerate() {
        let at = at.child("hints");
        let at = at.child("forZones");
        let at = at.index(index);
        if !seen.insert(zone.name.as_str()) {
            errors.duplicate(&at.child("name"), zone.name.as_str());
        }
        errors.report_problems(
            &at.child("name"),
            &zone.name,
            names::label_value(&zone.name),
        );
    }
}

fn validate_ports(errors: &mut ErrorList, ports: &[EndpointPort], at: &FieldPath) {
    if ports.len() > PORTS_MAX {
        return errors.too_many(at, ports.len(), PORTS_MAX);
    }
    let mut seen = BTreeSet::new();
    for (index, port) in ports.iter().enumerate() {
        let at = at.index(index);
        let name = port.name.as_deref().unwrap_or_default();
        if let Some(name) = non_empty(&port.name) {
            errors.report_problems(&at.child("name"), name, names::dns_label(name));
        }
        if !seen.insert(name) {
            errors.duplicate(&at.child("name"), name);
        }
        errors.one_of(&at.child("protocol"), port.protocol.as_deref(), PROTOCOLS);
        if let Some(protocol) = &port.app_protocol {
            errors.report_problems(
                &at.child("appProtocol"),
                protocol,
                names::qualified_name(protocol),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use serde_json::json;

    #[test]
    fn endpoint_slices_are_validated() {
        for (slice, want) in [
            (
                json!({"addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.1"]}], "ports": [{"port": 80}]}),
                "[]",
            ),
            (
                json!({"addressType": "IPv5"}),
                "addressType: Unsupported value: \"IPv5\"",
            ),
            (json!({}), "addressType: Required value"),
            (
                json!({"addressType": "IPv4", "endpoints": [{"addresses": []}]}),
                "endpoints[0].addresses: Required value: must contain at least 1 address",
            ),
            (
                json!({"addressType": "IPv4", "endpoints": [{"addresses": ["::1"]}]}),
                "must be a valid IPv4 address",
            ),
            (
                json!({"addressType": "IPv4", "ports": [{"port": 80}, {"port": 81}]}),
                "ports[1].name: Duplicate value: \"\"",
            ),
        ] {
            let mut object: EndpointSlice = serde_json::from_value(slice.clone()).unwrap();
            object.apply_defaults();
            let message = object.validate().message();
            assert!(message.contains(want), "{slice}: {message}");
        }
    }
}
