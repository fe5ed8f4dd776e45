//! Defaults and validation of NetworkPolicies. Nodes enforce the policies
//! (`node/network/src/policy`).
//!
//! Follows `pkg/apis/networking/validation`.

use caravel_api::FieldErrors;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::{validation::labels, validation::names};

const TYPES: &[&str] = &["Ingress", "Egress"];

impl Strategy for NetworkPolicy {
    const TRACKS_GENERATION: bool = true;

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.pod_selector.get_or_insert_default();
        for rule in spec.ingress.iter_mut().flatten() {
            default_protocols(&mut rule.ports);
        }
        for rule in spec.egress.iter_mut().flatten() {
            default_protocols(&mut rule.ports);
        }
        let types = spec.policy_types.get_or_insert_default();
        if types.is_empty() {
            types.push("Ingress".into());
            if spec.egress.as_ref().is_some_and(|rules| !rules.is_empty()) {
                types.push("Egress".into());
            }
        }
    }

    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let Some(spec) = &self.spec else {
            return errors.into_errors();
        };
        if let Some(selector) = &spec.pod_selector {
            labels::validate_selector(&mut errors, selector, &at.child("podSelector"));
        }
        let (ingress_at, egress_at) = (at.child("ingress"), at.child("egress"));
        for (index, rule) in spec.ingress.iter().flatten().enumerate() {
            let rule_at = ingress_at.index(index);
            validate_ports(&mut errors, rule.ports.as_deref(), &rule_at.child("ports"));
            validate_peers(&mut errors, rule.from.as_deref(), &rule_at.child("from"));
        }
        for (index, rule) in spec.egress.iter().flatten().enumerate() {
            let rule_at = egress_at.index(index);
            validate_ports(&mut errors, rule.ports.as_deref(), &rule_at.child("ports"));
            validate_peers(&mut errors, rule.to.as_deref(), &rule_at.child("to"));
        }
        let types_at = at.child("policyTypes");
        let types = spec.policy_types.as_deref().unwrap_or_default();
        if types.len() > TYPES.len() {
            errors.invalid(
                &types_at,
                types,
                "may not specify more than two policyTypes",
            );
            return errors.into_errors();
        }
        for (index, name) in types.iter().enumerate() {
            if !TYPES.contains(&name.as_str()) {
                errors.not_supported(&types_at.index(index), name.as_str(), TYPES);
            }
        }
        errors.into_errors()
    }
}

fn default_protocols(ports: &mut Option<Vec<NetworkPolicyPort>>) {
    for port in ports.iter_mut().flatten() {
        port.protocol.get_or_insert_with(|| "TCP".into());
    }
}

fn validate_ports(errors: &mut ErrorList, ports: Option<&[NetworkPolicyPort]>, at: &FieldPath) {
    for (index, port) in ports.unwrap_or_default().iter().enumerate() {
        validate_port(errors, port, &at.index(index));
    }
}

fn validate_peers(errors: &mut ErrorList, peers: Option<&[NetworkPolicyPeer]>, at: &FieldPath) {
    for (index, peer) in peers.unwrap_or_default().iter().enumerate() {
        validate_peer(errors, peer, &at.index(index));
    }
}

fn validate_port(errors: &mut ErrorList, port: &NetworkPolicyPort, at: &FieldPath) {
    let protocols = ["TCP", "UDP", "SCTP"];
    if let Some(protocol) = port.protocol.as_deref()
        && !protocols.contains(&protocol)
    {
        errors.not_supported(&at.child("protocol"), protocol, &protocols);
    }
    let (first_at, end_at) = (at.child("port"), at.child("endPort"));
    match (&port.port, port.end_port) {
        (None, None) => {}
        (None, Some(end)) => {
            let why = "may not be specified when `port` is not specified";
            errors.invalid(&end_at, end, why);
        }
        (Some(IntOrString::String(name)), end) => {
            if let Some(end) = end {
                let why = "may not be specified when `port` is non-numeric";
                errors.invalid(&end_at, end, why);
            }
            errors.report_problems(&first_at, name, names::port_name(name));
        }
        (Some(IntOrString::Int(first)), end) => {
            validate_port_number(errors, &first_at, *first);
            if let Some(end) = end {
                if end < *first {
                    // Upstream also shows the value of `port` in this error about `endPort`.
                    errors.invalid(&end_at, *first, "must be greater than or equal to `port`");
                }
                validate_port_number(errors, &end_at, end);
            }
        }
    }
}

fn validate_port_number(errors: &mut ErrorList, at: &FieldPath, number: i32) {
    errors.report_number_problems(at, number.into(), names::port_number(number));
}

fn validate_peer(errors: &mut ErrorList, peer: &NetworkPolicyPeer, at: &FieldPath) {
    for (name, selector) in [
        ("podSelector", &peer.pod_selector),
        ("namespaceSelector", &peer.namespace_selector),
    ] {
        if let Some(selector) = selector {
            labels::validate_selector(errors, selector, &at.child(name));
        }
    }
    let has_selector = peer.pod_selector.is_some() || peer.namespace_selector.is_some();
    match &peer.ip_block {
        None if has_selector => {}
        None => errors.required(at, "must specify a peer"),
        Some(block) => {
            validate_ip_block(errors, block, &at.child("ipBlock"));
            if has_selector {
                errors.forbidden(at, "may not specify both ipBlock and another peer");
            }
        }
    }
}

fn validate_ip_block(errors: &mut ErrorList, block: &IPBlock, at: &FieldPath) {
    if block.cidr.is_empty() {
        errors.required(&at.child("cidr"), "");
        return;
    }
    errors.report_problems(&at.child("cidr"), &block.cidr, names::cidr(&block.cidr));
    let Ok(cidr) = block.cidr.parse::<IpNet>() else {
        return;
    };
    let except_at = at.child("except");
    for (index, text) in block.except.iter().flatten().enumerate() {
        let item_at = except_at.index(index);
        errors.report_problems(&item_at, text, names::cidr(text));
        let Ok(except) = text.parse::<IpNet>() else {
            continue;
        };
        let is_strict_subset = cidr.contains(&except) && except.prefix_len() > cidr.prefix_len();
        if !is_strict_subset {
            errors.invalid(&item_at, text.as_str(), "must be a strict subset of `cidr`");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn defaulted(spec: Value) -> NetworkPolicy {
        let mut policy: NetworkPolicy = serde_json::from_value(json!({"spec": spec})).unwrap();
        policy.apply_defaults();
        policy
    }

    #[test]
    fn policy_types_and_protocols_are_defaulted() {
        assert_eq!(
            json!(defaulted(json!({"egress": [{"ports": [{}]}]})).spec),
            json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"], "egress": [{"ports": [{"protocol": "TCP"}]}]})
        );
        let types = defaulted(json!({"egress": []})).spec.unwrap().policy_types;
        assert_eq!(types.unwrap(), ["Ingress"]);
    }

    #[test]
    fn rules_are_validated() {
        let block =
            |except| json!({"to": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": [except]}}]});
        #[rustfmt::skip] // a table
        let cases = [
            (block("10.1.0.0/16"), None),
            (json!({"ports": [{"port": 1, "endPort": 65535}, {"port": "http"}], "to": [{"podSelector": {}}]}), None),
            (block("10.0.0.0/8"), Some("to[0].ipBlock.except[0]: Invalid value: \"10.0.0.0/8\": must be a strict subset")),
            (block("11.0.0.0/16"), Some("must be a strict subset")),
            (block("::/64"), Some("must be a strict subset")),
            (block("10.1.0.0"), Some("must be a valid CIDR")),
            (json!({"to": [{}]}), Some("spec.egress[0].to[0]: Required value: must specify a peer")),
            (json!({"to": [{"podSelector": {}, "ipBlock": {"cidr": "::/0"}}]}), Some("may not specify both")),
            (json!({"to": [{"namespaceSelector": {"matchLabels": {"a b": ""}}}]}), Some("namespaceSelector.matchLabels")),
            (json!({"ports": [{"protocol": "ICMP"}]}), Some("protocol: Unsupported value")),
            (json!({"ports": [{"port": 0}]}), Some("ports[0].port: Invalid value: 0")),
            (json!({"ports": [{"port": 9, "endPort": 8}]}), Some("greater than or equal to `port`")),
            (json!({"ports": [{"port": "http", "endPort": 8}]}), Some("non-numeric")),
            (json!({"ports": [{"endPort": 8}]}), Some("`port` is not specified")),
        ];
        for (rule, expected) in cases {
            let errors = defaulted(json!({"egress": [rule]})).validate();
            let errors: Vec<String> = errors.0.iter().map(ToString::to_string).collect();
            assert_eq!(errors.len(), usize::from(expected.is_some()), "{errors:?}");
            assert!(
                expected.is_none_or(|text| errors[0].contains(text)),
                "{errors:?}"
            );
        }
    }
}
