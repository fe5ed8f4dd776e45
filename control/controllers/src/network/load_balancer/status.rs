//! Builds the writes that record the load balancer's decision (an `Outcome`) in a Service's status.
//! [`publish`] writes an outcome, and [`release`] gives a Service up.
//!
//! Besides the addresses, the status gets a condition with a message like this:
//!
//! ```text
//! Addresses: 192.0.2.1. Shared: TCP/80. Ports: TCP/8443.
//! ```
//!
//! `Shared` lists the ports that the Service *shares* with the Ingresses, and `Ports` lists those
//! that are *exclusive* to it. `Addresses` repeats the addresses that this controller wrote, and so
//! reveals what another controller has done since:
//!
//! ```text
//! condition    loadBalancer.ingress   another controller has    the Service is
//! 192.0.2.10   192.0.2.10             done nothing              ours
//! 192.0.2.10   empty                  cleared the address       ours, and rewritten after a delay
//! 192.0.2.10   192.0.2.77             replaced the address      foreign
//! 192.0.2.10   192.0.2.10             adopted the address       foreign
//! ```
//!
//! An adoption shows only in an annotation that MetalLB adds.

use caravel_api::storage::annotation;
use caravel_api::time;
use caravel_net::balancer::{self, ADDRESSES, CLASS, CONDITION, Mode, PORTS, SHARED, WARNING};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::metallb;
use super::request::Outcome;
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, reference};

pub(super) const IDENTITY: &str = "service-controller";
const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// The annotation that shows that this controller added the finalizer. Unlike the condition, it
/// survives the loss of the status, as after a restore.
const MANAGED: &str = "caravel.io/load-balancer-managed";
/// The minimum interval between two writes of addresses that another controller keeps clearing.
const REWRITE_DELAY_SECONDS: i64 = 10;
/// The longer interval that applies while MetalLB is installed and the addresses and ports are
/// unchanged. MetalLB clears the addresses in the status even if it has no address pool. Waiting is
/// harmless, because the nodes read the addresses from the condition.
const METALLB_REWRITE_DELAY_SECONDS: i64 = 300;
/// The age up to which a Service counts as new.
const NEW_SERVICE_SECONDS: i64 = 10;

/// Returns the status update that records `outcome` and adds the finalizer, followed by its Events.
/// Returns nothing if the Service is up to date.
pub(super) fn publish(service: &Service, outcome: &Outcome, now: Timestamp) -> Vec<Action> {
    let entry = |ip: &std::net::IpAddr| LoadBalancerIngress {
        ip: Some(ip.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ..LoadBalancerIngress::default()
    };
    let ingress: Vec<_> = outcome.addresses.iter().map(entry).collect();
    let message = condition_message(&ingress, outcome);
    // A Service that has an address counts as served, even if it also has a warning.
    let (status, reason) = match &outcome.problem {
        Some((reason, _)) if ingress.is_empty() => ("False", *reason),
        _ => ("True", outcome.mode.reason()),
    };
    let old = balancer::condition(service);
    let is_same =
        old.is_some_and(|condition| condition.reason == reason && condition.message == message);
    let has_finalizer = service
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER);
    if is_same && has_finalizer && addresses_match_condition(service) {
        return Vec::new();
    }
    let mut new = without_our_marks(service);
    set_addresses(&mut new, ingress);
    let finalizers = new.metadata.finalizers.get_or_insert_default();
    finalizers.push(FINALIZER.to_owned());
    let annotations = new.metadata.annotations.get_or_insert_default();
    // Remove the annotations by which MetalLB marks the addresses that it has assigned.
    annotations.retain(|key, _| !metallb::ALLOCATED.contains(&key.as_str()));
    annotations.insert(MANAGED.to_owned(), "true".to_owned());
    let conditions = &mut new.status.get_or_insert_default().conditions;
    conditions.get_or_insert_default().push(Condition {
        type_: CONDITION.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        last_transition_time: time::time(now),
        observed_generation: None,
    });
    let mut actions = vec![Action::update_status(&new)];
    actions.extend(ensured_event(service, outcome).map(Action::Emit));
    actions.extend(warning_event(service, outcome).map(Action::Emit));
    actions
}

/// Stops managing a Service: removes the condition and the finalizer. It also removes the
/// addresses, unless another controller has taken them over.
pub(super) fn release(service: &Service, metallb_has_pool: bool) -> Vec<Action> {
    if !is_managed(service) {
        return Vec::new();
    }
    // Replaced addresses always stay. Adopted ones stay only while MetalLB has an address pool.
    let keeps_addresses =
        is_foreign(service) && (metallb_has_pool || !addresses_match_condition(service));
    let mut new = without_our_marks(service);
    if !keeps_addresses {
        set_addresses(&mut new, Vec::new());
    }
    let (reason, message) = ("DeletedLoadBalancer", "Deleted load balancer");
    let event = EventRecord::normal(reference(service), IDENTITY, reason, message);
    vec![Action::update_status(&new), Action::Emit(event)]
}

/// Whether the Service has this controller's condition or annotation.
pub(super) fn is_managed(service: &Service) -> bool {
    balancer::condition(service).is_some() || annotation(&service.metadata, MANAGED).is_some()
}

/// Whether another controller has replaced or adopted the Service's addresses.
pub(super) fn is_foreign(service: &Service) -> bool {
    !balancer::ingress(service).is_empty()
        && (!addresses_match_condition(service) || is_assigned_by_metallb(service))
}

/// Whether the status still has the addresses that this controller last wrote.
fn addresses_match_condition(service: &Service) -> bool {
    let sentence = address_sentence(balancer::ingress(service));
    let rest = balancer::condition(service)
        .and_then(|condition| condition.message.strip_prefix(&sentence));
    // The sentence must end there: `Addresses: 192.0.` is a prefix of `Addresses: 192.0.2.1.`
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Whether MetalLB has assigned the Service's addresses, according to MetalLB's annotation.
///
/// The annotation is ignored for a Service that is served on the nodes' own addresses. By forging
/// it, a tenant could otherwise keep those addresses and escape the checks of its ports.
pub(super) fn is_assigned_by_metallb(service: &Service) -> bool {
    let is_on_nodes = Mode::of(service) == Some(Mode::Nodes) && addresses_match_condition(service);
    metallb::has_assigned(service) && !is_on_nodes
}

/// The time before which a Service whose addresses were cleared is not written again. This avoids a
/// write loop with the controller that cleared the addresses. Nodes keep serving the addresses
/// meanwhile.
pub(super) fn earliest_rewrite(
    service: &Service,
    outcome: &Outcome,
    is_metallb_installed: bool,
) -> Option<Timestamp> {
    let condition = balancer::condition(service).filter(|_| !addresses_match_condition(service))?;
    // Check whether the status was only cleared, and nothing else has changed. The old addresses
    // and ports are then read from the condition.
    let is_unchanged = balancer::ingress(service).is_empty()
        && balancer::addresses(service).eq(outcome.addresses.iter().copied())
        && balancer::exclusive_ports(service) == outcome.exclusive
        && balancer::shared_ports(service) == outcome.shared;
    let seconds = if is_metallb_installed && is_unchanged {
        METALLB_REWRITE_DELAY_SECONDS
    } else {
        REWRITE_DELAY_SECONDS
    };
    Some(time::after(condition.last_transition_time.0, seconds))
}

/// The Service without this controller's condition, annotation and finalizer.
fn without_our_marks(service: &Service) -> Service {
    let mut new = service.clone();
    if let Some(conditions) = &mut new.status.get_or_insert_default().conditions {
        conditions.retain(|condition| condition.type_ != CONDITION);
    }
    if let Some(annotations) = &mut new.metadata.annotations {
        annotations.remove(MANAGED);
    }
    if let Some(finalizers) = &mut new.metadata.finalizers {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
    }
    new
}

fn set_addresses(service: &mut Service, ingress: Vec<LoadBalancerIngress>) {
    let status = service.status.get_or_insert_default();
    status.load_balancer.get_or_insert_default().ingress = (!ingress.is_empty()).then_some(ingress);
}

fn condition_message(ingress: &[LoadBalancerIngress], outcome: &Outcome) -> String {
    let mut message = address_sentence(ingress);
    for (label, ports) in [(SHARED, &outcome.shared), (PORTS, &outcome.exclusive)] {
        if !ports.is_empty() {
            let ports = Vec::from_iter(ports.iter().map(ToString::to_string));
            message = format!("{message}{label}{}.", ports.join(", "));
        }
    }
    if let Some((_, why)) = &outcome.problem {
        message = format!("{message}{WARNING}{why}");
    }
    message
}

/// The first sentence of the condition's message, such as `Addresses: 192.0.2.1, 192.0.2.2.`
fn address_sentence(ingress: &[LoadBalancerIngress]) -> String {
    let each = ingress
        .iter()
        .filter_map(|point| point.ip.clone().or(point.hostname.clone()));
    match ingress {
        [] => "No address.".to_owned(),
        _ => format!("{ADDRESSES}{}.", Vec::from_iter(each).join(", ")),
    }
}

/// The Event that reports the first addresses, or a switch between a pool's addresses and the
/// nodes' own.
fn ensured_event(service: &Service, outcome: &Outcome) -> Option<EventRecord> {
    if outcome.addresses.is_empty() || Mode::of(service) == Some(outcome.mode) {
        return None;
    }
    let (reason, message) = ("EnsuredLoadBalancer", "Ensured load balancer");
    Some(EventRecord::normal(
        reference(service),
        IDENTITY,
        reason,
        message,
    ))
}

/// The Event that reports the outcome's problem, unless the condition already has that warning.
fn warning_event(service: &Service, outcome: &Outcome) -> Option<EventRecord> {
    let (reason, why) = outcome.problem.as_ref()?;
    if let Some(condition) = balancer::condition(service)
        && let Some((_, reported)) = condition.message.split_once(WARNING)
        && reported == why.as_str()
    {
        return None;
    }
    Some(EventRecord::warning(
        reference(service),
        IDENTITY,
        reason,
        why,
    ))
}

/// An Event that explains why a new or formerly managed Service waits for an address from MetalLB.
pub(super) fn left_to_metallb_event(service: &Service, now: Timestamp) -> Option<Action> {
    let created = service.metadata.creation_timestamp.as_ref()?.0;
    let message = format!(
        "MetalLB has an address pool, so this Service is left to it. For the built-in load balancer, create the Service again with loadBalancerClass: {CLASS}"
    );
    let event = EventRecord::normal(reference(service), IDENTITY, "LeftToMetalLB", message);
    let is_new = now < time::after(created, NEW_SERVICE_SECONDS);
    let is_due = (is_new || is_managed(service)) && !is_foreign(service);
    is_due.then_some(Action::Emit(event))
}
