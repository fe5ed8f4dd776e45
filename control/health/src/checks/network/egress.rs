//! Finds NetworkPolicies that leave a pod without DNS.
//!
//! Policies are additive, so a pod is affected only if none of the egress policies that select it
//! allows DNS. If a rule might allow DNS, as a rule with an `ipBlock` might, it is assumed to allow
//! DNS.

use crate::object::Object;
use crate::report::{Finding, Fix};
use crate::scan::{RACE_GRACE_SECONDS, Scan, VISIT_COST};
use caravel_api::Selector;
use caravel_store::Entry;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use std::collections::BTreeMap;

const DNS_PORT: i32 = 53;
const DNS_NAMESPACE: &str = "kube-system";
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    host_network: bool,
    dns_policy: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: String,
}

/// The pod selectors of one namespace's egress policies, divided by whether the policy may allow
/// DNS.
#[derive(Default)]
struct Policies<'a> {
    with_dns: Vec<Selector>,
    without_dns: Vec<(&'a Entry, Selector)>,
}

pub(super) fn check(scan: &Scan<'_>) {
    let mut namespaces = BTreeMap::<&str, Policies<'_>>::new();
    for entry in scan.list("networkpolicies.networking.k8s.io") {
        let policy = scan.decode::<NetworkPolicy>(entry);
        let Some(spec) = policy.as_ref().and_then(|policy| policy.spec.as_ref()) else {
            continue;
        };
        let namespace = entry.meta.namespace.as_str();
        let selector =
            Selector::from_label_selector(Some(&spec.pod_selector.clone().unwrap_or_default()));
        let mut types = spec.policy_types.iter().flatten();
        if !types.any(|name| name == "Egress") {
            continue;
        }
        let Ok(selector) = selector else {
            continue;
        };
        let policies = namespaces.entry(namespace).or_default();
        let mut rules = spec.egress.iter().flatten();
        if rules.any(|rule| may_allow_dns(rule, namespace)) {
            policies.with_dns.push(selector);
        } else if scan.age(entry.meta.created) > RACE_GRACE_SECONDS {
            // A very new policy is skipped, because a policy for DNS may be about to follow.
            policies.without_dns.push((entry, selector));
        }
    }
    for policies in namespaces.values() {
        for (policy, selector) in &policies.without_dns {
            let Some(pod) = blocked_pod(scan, policy, selector, &policies.with_dns) else {
                continue;
            };
            let about = scan.reference(policy);
            let cause = format!(
                "Pod {pod} cannot resolve names. Allow egress to UDP and TCP port {DNS_PORT} in {DNS_NAMESPACE}."
            );
            scan.add(Finding {
                fix: Fix::Edit(about.clone()),
                ..Finding::warning(&about, "DnsBlocked", cause)
            });
        }
    }
}

/// Returns the name of a pod that needs DNS, and is matched by `selector` but by no selector of
/// `with_dns`. The search stops when the scan has used up its budget of work for the policy's
/// namespace.
fn blocked_pod<'a>(
    scan: &Scan<'a>,
    policy: &'a Entry,
    selector: &Selector,
    with_dns: &[Selector],
) -> Option<&'a str> {
    scan.select("pods", policy, selector)?
        .into_iter()
        .take_while(|_| scan.try_charge(policy, VISIT_COST * with_dns.len()))
        .filter(|pod| !with_dns.iter().any(|other| other.matches(&pod.meta.labels)))
        .find(|&pod| scan.parse(pod).is_some_and(|pod| needs_dns(&pod)))
        .map(|pod| pod.meta.name.as_str())
}

/// Whether the pod relies on cluster DNS and is subject to policies. Policies do not apply to the
/// host's network. A pod with `dnsPolicy: None` has its own nameservers, which a policy may well
/// allow.
fn needs_dns(Object { spec, status, .. }: &Object<PodSpec, PodStatus>) -> bool {
    status.phase == "Running" && !spec.host_network && spec.dns_policy != "None"
}

fn may_allow_dns(rule: &NetworkPolicyEgressRule, namespace: &str) -> bool {
    let ports = rule.ports.as_deref().unwrap_or_default();
    let peers = rule.to.as_deref().unwrap_or_default();
    (ports.is_empty() || ports.iter().any(may_be_dns_port))
        && (peers.is_empty() || peers.iter().any(|peer| may_be_nameserver(peer, namespace)))
}

/// Whether the port may be UDP port 53. TCP alone is not enough, because resolvers try UDP first. A
/// port without a protocol is a TCP port.
fn may_be_dns_port(port: &NetworkPolicyPort) -> bool {
    port.protocol.as_deref() == Some("UDP")
        && match port.port {
            Some(IntOrString::Int(first)) => {
                (first..=port.end_port.unwrap_or(first)).contains(&DNS_PORT)
            }
            Some(IntOrString::String(_)) | None => true,
        }
}

fn may_be_nameserver(peer: &NetworkPolicyPeer, namespace: &str) -> bool {
    match &peer.namespace_selector {
        Some(LabelSelector { match_labels, .. }) => match_labels
            .as_ref()
            .and_then(|labels| labels.get(NAMESPACE_NAME))
            .is_none_or(|name| name == DNS_NAMESPACE),
        None => peer.ip_block.is_some() || namespace == DNS_NAMESPACE,
    }
}
