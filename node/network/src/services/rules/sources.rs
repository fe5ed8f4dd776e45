//! Builds the nftables chain that enforces `loadBalancerSourceRanges`. This module does no I/O.

use caravel_api::storage::annotation;
use caravel_net::{Family, balancer, number};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;

use super::ruleset::RuleSet;
use crate::nftables::ranges::Ranges;
use crate::nftables::syntax::Syntax as _;

const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// If a Service has at most this many source ranges, each range gets its own rule. Otherwise, all
/// ranges go into one set. A set costs more than a few rules, but many rules are slow, because the
/// kernel validates each rule once for each port of the Service.
pub(crate) const MAX_RULES: usize = 8;

/// Returns the source ranges from the Service's spec, or else, for a LoadBalancer Service, from the
/// legacy annotation.
pub(crate) fn configured_ranges(service: &Service) -> Vec<&str> {
    let spec = service.spec.iter();
    let field = spec.flat_map(|spec| spec.load_balancer_source_ranges.iter().flatten());
    let mut ranges: Vec<&str> = field.map(String::as_str).collect();
    if ranges.is_empty() && balancer::is_balanced(service) {
        let annotated = annotation(&service.metadata, ANNOTATION).unwrap_or_default();
        ranges.extend(
            annotated
                .split(',')
                .filter(|range| !range.trim().is_empty()),
        );
    }
    ranges
}

/// Adds a chain that drops the packets from outside the Service's source ranges, and returns the
/// chain's name. `key` identifies the Service in that name. Returns `None` if the Service has no
/// source ranges.
pub(crate) fn add(
    rules: &mut RuleSet,
    key: &str,
    service: &Service,
    family: Family,
) -> Option<String> {
    let configured_ranges = configured_ranges(service);
    configured_ranges.first()?;
    let parsed = configured_ranges
        .iter()
        .filter_map(|text| text.trim().parse::<IpNet>().ok());
    let ranges = Vec::from_iter(parsed.filter(|range| family.has(range.addr())));
    let allowed: Vec<String> = if ranges.len() <= MAX_RULES {
        ranges
            .iter()
            .map(|range| range.trunc().to_string())
            .collect()
    } else {
        let bounds = |range: &IpNet| (number(range.network()), number(range.broadcast()));
        let merged: Ranges = ranges.iter().map(bounds).collect();
        Vec::from_iter(merged.expression(|ip| family.address(ip).to_string()))
    };
    let body = allowed
        .iter()
        .map(|sources| format!("{} saddr {sources} return", family.ip()));
    let name = format!("sources/{key}");
    rules
        .chains
        .insert(name.clone(), body.chain(["drop".to_owned()]).collect());
    Some(name)
}
