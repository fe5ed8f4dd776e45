//! Builds a ResourceClaim's `status.allocation` from the devices that were chosen for it. Each
//! [`Pick`] assigns one published device to one of the claim's requests.

use caravel_api::{generate, time};
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult,
    DeviceRequestAllocationResult,
};

use super::request::{ClaimRequests, Request, spec};
use super::search::Pick;

/// `wanted` is the claim with its parsed requests, and `picks` are the picks for that claim.
pub fn allocation(wanted: &ClaimRequests, picks: &[&Pick], node: &str) -> AllocationResult {
    let request_of = |pick: &Pick| {
        // A request with `firstAvailable` has several subrequests. `alternative` is the chosen one.
        let (index, alternative) = pick.request;
        &wanted.requests[index][alternative]
    };
    let mut chosen: Vec<&Request> = picks.iter().map(|pick| request_of(pick)).collect();
    chosen.dedup_by_key(|request| request.name.clone());
    AllocationResult {
        allocation_timestamp: Some(time::time(time::now())),
        devices: Some(DeviceAllocationResult {
            config: non_empty(configurations(wanted, &chosen)),
            results: non_empty(
                picks
                    .iter()
                    .map(|pick| result(request_of(pick), pick))
                    .collect(),
            ),
        }),
        node_selector: node_selector(picks, node),
    }
}

fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    Some(items).filter(|items| !items.is_empty())
}

fn result(request: &Request, pick: &Pick) -> DeviceRequestAllocationResult {
    let (id, device) = (pick.published.id.clone(), pick.published.device());
    DeviceRequestAllocationResult {
        request: request.name.clone(),
        driver: id.driver,
        pool: id.pool,
        device: id.device,
        admin_access: request.admin_access.then_some(true),
        tolerations: request.spec.tolerations.clone(),
        share_id: pick
            .published
            .is_shared()
            .then(|| generate::uid().to_string()),
        consumed_capacity: Some(caravel_pod::resources::written(&pick.consumed))
            .filter(|all| !all.is_empty()),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        skip_node_operations: None,
    }
}

/// Collects the device configuration. The claim's own comes last, because drivers give it
/// precedence.
fn configurations(
    wanted: &ClaimRequests,
    chosen: &[&Request],
) -> Vec<DeviceAllocationConfiguration> {
    let mut all = class_configurations(chosen);
    all.extend(claim_configurations(wanted, chosen));
    all
}

/// Lists the configuration of each DeviceClass once, for all the requests that use the class.
fn class_configurations(chosen: &[&Request]) -> Vec<DeviceAllocationConfiguration> {
    let mut all = Vec::new();
    for (index, request) in chosen.iter().enumerate() {
        let has_same_class =
            |other: &Request| other.spec.device_class_name == request.spec.device_class_name;
        let is_already_listed = chosen[..index].iter().copied().any(has_same_class);
        if is_already_listed {
            continue;
        }
        let names: Vec<_> = chosen
            .iter()
            .filter(|other| has_same_class(other))
            .map(|other| other.name.clone())
            .collect();
        let of_class = request
            .class
            .spec
            .iter()
            .flat_map(|class_spec| &class_spec.config)
            .flatten();
        all.extend(of_class.map(|config| DeviceAllocationConfiguration {
            source: "FromClass".to_owned(),
            requests: Some(names.clone()),
            opaque: config.opaque.clone(),
        }));
    }
    all
}

/// Lists the parts of the claim's own configuration that apply to a chosen request.
fn claim_configurations(
    wanted: &ClaimRequests,
    chosen: &[&Request],
) -> Vec<DeviceAllocationConfiguration> {
    let of_claim = spec(&wanted.claim)
        .into_iter()
        .flat_map(|devices| &devices.config)
        .flatten();
    let applying = of_claim.filter(|config| {
        config.requests.is_none()
            || chosen
                .iter()
                .any(|request| request.is_among(config.requests.as_ref()))
    });
    applying
        .map(|config| DeviceAllocationConfiguration {
            source: "FromClaim".to_owned(),
            requests: config.requests.clone(),
            opaque: config.opaque.clone(),
        })
        .collect()
}

/// The nodes from which all of the devices can be used; `None` for every node.
fn node_selector(picks: &[&Pick], node: &str) -> Option<NodeSelector> {
    let (mut fields, mut expressions) = (Vec::new(), Vec::new());
    for Pick { published, .. } in picks {
        if published.node_name().is_some() || published.device().binds_to_node == Some(true) {
            // This device ties the claim to one node, which replaces all other requirements.
            expressions.clear();
            fields = vec![NodeSelectorRequirement {
                key: "metadata.name".to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.to_owned()]),
            }];
            break;
        }
        // Validation allows only one term in a device's node selector, so the requirements of all
        // devices can be merged into one term.
        for term in published
            .node_selector()
            .iter()
            .flat_map(|selector| &selector.node_selector_terms)
        {
            add_new(&mut fields, &term.match_fields);
            add_new(&mut expressions, &term.match_expressions);
        }
    }
    let term = NodeSelectorTerm {
        match_fields: non_empty(fields),
        match_expressions: non_empty(expressions),
    };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector {
        node_selector_terms: vec![term],
    })
}

/// Appends the requirements in `more` that `all` does not have yet.
fn add_new(all: &mut Vec<NodeSelectorRequirement>, more: &Option<Vec<NodeSelectorRequirement>>) {
    let known = all.len();
    for requirement in more.iter().flatten() {
        if !all[..known].contains(requirement) {
            all.push(requirement.clone());
        }
    }
}
