//! Defaults and validation of Endpoints.
//!
//! Follows `ValidateEndpoints` of `pkg/apis/core/validation` and `pkg/api/v1/endpoints` (deprecated since 1.33).

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints};

use super::pod::container::PROTOCOLS;
use crate::strategy::Strategy;
use crate::validation::error_list::{
    ErrorList, FieldPath, default_if_empty, non_empty, omit_empty,
};
use crate::validation::names;

impl Strategy for Endpoints {
    const ALLOW_CREATE_ON_UPDATE: bool = true;

    /// Removes empty strings, as Go's `omitempty` does.
    fn normalise(&mut self) {
        for subset in self.subsets.iter_mut().flatten() {
            for address in subset
                .addresses
                .iter_mut()
                .flatten()
                .chain(subset.not_ready_addresses.iter_mut().flatten())
            {
                omit_empty(&mut address.hostname);
            }
            for port in subset.ports.iter_mut().flatten() {
                omit_empty(&mut port.name);
                omit_empty(&mut port.protocol);
            }
        }
    }

    fn apply_defaults(&mut self) {
        for port in self
            .subsets
            .iter_mut()
            .flatten()
            .flat_map(|subset| subset.ports.iter_mut().flatten())
        {
            default_if_empty(&mut port.protocol, "TCP");
        }
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("subsets");
        for (index, subset) in self.subsets.iter().flatten().enumerate() {
            let at = at.index(index);
            let is_empty =
                |list: &Option<Vec<EndpointAddress>>| list.as_ref().is_none_or(Vec::is_empty);
            if is_empty(&subset.addresses) && is_empty(&subset.not_ready_addresses) {
                errors.required(&at, "must specify `addresses` or `notReadyAddresses`");
            }
            for (name, list) in [
                ("addresses", &subset.addresses),
                ("notReadyAddresses", &subset.not_ready_addresses),
            ] {
                for (index, address) in list.iter().flatten().enumerate() {
                    let at = at.child(name);
                    validate_address(&mut errors, address, &at.index(index));
                }
            }
            let ports = subset.ports.as_deref().unwrap_or_default();
            for (index, port) in ports.iter().enumerate() {
                let at = at.child("ports");
                let at = at.index(index);
                match non_empty(&port.name) {
                    Some(name) => {
                        errors.report_problems(&at.child("name"), name, names::dns_label(name))
                    }
                    None if ports.len() > 1 => errors.required(&at.child("name"), ""),
                    None => {}
                }
                errors.report_number_problems(
                    &at.child("port"),
                    i64::from(port.port),
                    names::port_number(port.port),
                );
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
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        vec![
            "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"
                .to_owned(),
        ]
    }
}

fn validate_address(errors: &mut ErrorList, address: &EndpointAddress, at: &FieldPath) {
    if let Some(name) = non_empty(&address.hostname) {
        errors.report_problems(&at.child("hostname"), name, names::dns_label(name));
    }
    if let Some(node) = &address.node_name {
        errors.report_problems(&at.child("nodeName"), node, names::dns_subdomain(node));
    }
    non_special_ip(errors, &address.ip, &at.child("ip"));
}

/// Validates an endpoint's address, which must not be unspecified, loopback or link-local.
pub fn non_special_ip(errors: &mut ErrorList, text: &str, at: &FieldPath) {
    let Ok(ip) = text.parse::<std::net::IpAddr>() else {
        return errors.report_problems(at, text, names::ip(text));
    };
    let (link_local, link_local_multicast) = match ip {
        std::net::IpAddr::V4(ip) => (ip.is_link_local(), ip.octets()[..3] == [224, 0, 0]),
        std::net::IpAddr::V6(ip) => (
            ip.segments()[0] & 0xffc0 == 0xfe80,
            // Multicast (`ff`), with any flags, in the link-local scope (`2`).
            ip.segments()[0] & 0xff0f == 0xff02,
        ),
    };
    if ip.is_unspecified() {
        errors.invalid(at, text, format!("may not be unspecified ({text})"));
    }
    if ip.is_loopback() {
        errors.invalid(
            at,
            text,
            "may not be in the loopback range (127.0.0.0/8, ::1/128)",
        );
    }
    if link_local {
        errors.invalid(
            at,
            text,
            "may not be in the link-local range (169.254.0.0/16, fe80::/10)",
        );
    }
    if link_local_multicast {
        errors.invalid(
            at,
            text,
            "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
        );
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use serde_json::json;

    #[test]
    fn endpoints() {
        for (subset, want) in [
            (
                json!({"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 80}]}),
                "[]",
            ),
            (
                json!({"ports": [{"port": 80}]}),
                "subsets[0]: Required value: must specify `addresses` or `notReadyAddresses`",
            ),
            (
                json!({"addresses": [{"ip": "127.0.0.1"}]}),
                "may not be in the loopback range",
            ),
            (
                json!({"addresses": [{"ip": "x"}]}),
                "subsets[0].addresses[0].ip: Invalid value: \"x\": must be a valid IP address",
            ),
            (
                json!({"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 80, "name": "a"}, {"port": 81}]}),
                "subsets[0].ports[1].name: Required value",
            ),
            (
                json!({"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 0}]}),
                "subsets[0].ports[0].port: Invalid value: 0",
            ),
        ] {
            let mut endpoints: Endpoints =
                serde_json::from_value(json!({"subsets": [subset.clone()]})).unwrap();
            endpoints.apply_defaults();
            let message = endpoints.validate().message();
            assert!(message.contains(want), "{subset}: {message}");
        }
    }
}
