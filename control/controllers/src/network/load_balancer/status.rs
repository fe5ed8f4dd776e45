//! Builds the writes that record the load balancer's decision (an `Outcome`) in a Service's status.
//!
//! Besides the addresses, the status gets a condition with a message like `Addresses: 192.0.2.1.
//! Ports: TCP/80.` The message repeats the addresses that this controller wrote. Comparing it with
//! the status shows whether another controller has replaced the addresses since.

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
const CONTEST_SECONDS: i64 = 10;
/// The longer interval that applies while MetalLB is installed and the addresses and ports are
/// unchanged. MetalLB clears the addresses in the status even if it has no address pool. Waiting is
/// harmless, because the nodes read the addresses from the condition.
const METALLB_CONTEST_SECONDS: i64 = 300;

fn describe(ingress: &[LoadBalancerIngress]) -> String {
    let each = ingress
        .iter()
        .filter_map(|point| point.ip.clone().or(point.hostname.clone()));
    match ingress {
        [] => "No address.".to_owned(),
        _ => format!("{ADDRESSES}{}.", Vec::from_iter(each).join(", ")),
    }
}

/// Whether the status still has the addresses that this controller last wrote.
fn is_as_written(service: &Service) -> bool {
    let described = describe(balancer::ingress(service));
    let rest = balancer::condition(service)
        .and_then(|condition| condition.message.strip_prefix(&described));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

pub(super) fn is_managed(service: &Service) -> bool {
    balancer::condition(service).is_some() || annotation(&service.metadata, MANAGED).is_some()
}

/// An Event that explains why a new or formerly managed Service is waiting for an address from MetalLB.
pub(super) fn left_to_metallb(service: &Service, now: Timestamp) -> Option<Action> {
    let created = service.metadata.creation_timestamp.as_ref()?.0;
    let message = format!(
        "MetalLB has an address pool, so this Service is left to it. For the built-in load balancer, create the Service again with loadBalancerClass: {CLASS}"
    );
    let event = EventRecord::normal(reference(service), IDENTITY, "LeftToMetalLB", message);
    ((now < time::after(created, CONTEST_SECONDS) || is_managed(service)) && !is_foreign(service))
        .then_some(Action::Emit(event))
}

/// Whether another controller manages the Service's addresses. Either that controller has replaced
/// the addresses, or MetalLB has adopted the same addresses that this controller wrote.
pub(super) fn is_foreign(service: &Service) -> bool {
    !balancer::ingress(service).is_empty() && (!is_as_written(service) || is_of_metallb(service))
}

/// Whether MetalLB has assigned the Service's addresses, according to MetalLB's annotation.
///
/// The annotation is ignored for a Service that is served on the nodes' own addresses. Otherwise a
/// tenant could forge the annotation, and keep those addresses while this controller no longer
/// checks the Service's ports.
pub(super) fn is_of_metallb(service: &Service) -> bool {
    let is_on_nodes = Mode::of(service) == Some(Mode::Nodes) && is_as_written(service);
    metallb::has_assigned(service) && !is_on_nodes
}

/// The time before which a Service whose addresses were cleared is not written again. This avoids a
/// write loop with the controller that cleared the addresses. Nodes keep serving the addresses
/// meanwhile.
pub(super) fn contested_until(
    service: &Service,
    outcome: &Outcome,
    has_metallb_crd: bool,
) -> Option<Timestamp> {
    let condition = balancer::condition(service).filter(|_| !is_as_written(service))?;
    let is_unchanged = balancer::ingress(service).is_empty()
        && balancer::addresses(service).eq(outcome.addresses.iter().copied())
        && balancer::granted_ports(service) == outcome.ports
        && balancer::shared_ports(service) == outcome.shared;
    let seconds = if has_metallb_crd && is_unchanged {
        METALLB_CONTEST_SECONDS
    } else {
        CONTEST_SECONDS
    };
    Some(time::after(condition.last_transition_time.0, seconds))
}

/// The Service without this controller's condition and finalizer, and with its addresses replaced
/// by `ingress` if that is given.
fn stripped(service: &Service, ingress: Option<Vec<LoadBalancerIngress>>) -> Service {
    let mut new = service.clone();
    let status = new.status.get_or_insert_default();
    status
        .conditions
        .iter_mut()
        .for_each(|all| all.retain(|condition| condition.type_ != CONDITION));
    if let Some(ingress) = ingress {
        let balancer = status.load_balancer.get_or_insert_default();
        balancer.ingress = Some(ingress).filter(|ingress| !ingress.is_empty());
    }
    new.metadata
        .annotations
        .iter_mut()
        .for_each(|all| drop(all.remove(MANAGED)));
    let finalizers = new.metadata.finalizers.iter_mut();
    finalizers.for_each(|all| all.retain(|finalizer| finalizer != FINALIZER));
    new
}

/// Stops managing a Service: removes the condition and the finalizer. It also removes the
/// addresses, unless another controller has taken them over.
pub(super) fn release(service: &Service, has_metallb: bool) -> Vec<Action> {
    if !is_managed(service) {
        return Vec::new();
    }
    let keeps_addresses = is_foreign(service) && (has_metallb || !is_as_written(service));
    let new = stripped(service, (!keeps_addresses).then(Vec::new));
    let (reason, message) = ("DeletedLoadBalancer", "Deleted load balancer");
    let event = EventRecord::normal(reference(service), IDENTITY, reason, message);
    vec![Action::update_status(&new), Action::Emit(event)]
}

pub(super) fn publish(service: &Service, outcome: &Outcome, now: Timestamp) -> Vec<Action> {
    let entry = |ip: &std::net::IpAddr| LoadBalancerIngress {
        ip: Some(ip.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ..LoadBalancerIngress::default()
    };
    let ingress: Vec<_> = outcome.addresses.iter().map(entry).collect();
    let mut message = describe(&ingress);
    let (status, reason) = match &outcome.problem {
        Some((reason, _)) if ingress.is_empty() => ("False", *reason),
        _ => ("True", outcome.mode.reason()),
    };
    // `shared` has the ports that the Service shares with Ingresses, and `ports` has its exclusive
    // ones.
    for (label, ports) in [(SHARED, &outcome.shared), (PORTS, &outcome.ports)] {
        if !ports.is_empty() {
            let ports = Vec::from_iter(ports.iter().map(ToString::to_string));
            message = format!("{message}{label}{}.", ports.join(", "));
        }
    }
    if let Some((_, why)) = &outcome.problem {
        message = format!("{message}{WARNING}{why}");
    }
    let old = balancer::condition(service);
    let is_same =
        old.is_some_and(|condition| condition.reason == reason && condition.message == message);
    let has_finalizer = service
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER);
    if is_same && has_finalizer && is_as_written(service) {
        return Vec::new();
    }
    let reported = old.and_then(|condition| condition.message.split_once(WARNING));
    let is_known = |why: &str| reported.is_some_and(|(_, warning)| warning == why);
    let about = reference(service);
    let warning = (outcome
        .problem
        .as_ref()
        .filter(|problem| !is_known(&problem.1)))
    .map(|(reason, why)| EventRecord::warning(about.clone(), IDENTITY, reason, why));
    let ensured = (!ingress.is_empty() && Mode::of(service) != Some(outcome.mode)).then(|| {
        EventRecord::normal(
            about,
            IDENTITY,
            "EnsuredLoadBalancer",
            "Ensured load balancer",
        )
    });
    let mut new = stripped(service, Some(ingress));
    (new.metadata.finalizers.get_or_insert_default()).push(FINALIZER.to_owned());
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
    let events = ensured.into_iter().chain(warning).map(Action::Emit);
    [Action::update_status(&new)]
        .into_iter()
        .chain(events)
        .collect()
}
