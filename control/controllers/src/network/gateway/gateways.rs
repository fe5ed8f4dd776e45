//! Reconciles a Gateway. It writes the Gateway's status, its Service of type LoadBalancer, and its
//! *config*. The config holds the resolved listeners, and is *published* in a ConfigMap for the
//! nodes' proxies.
//!
//! A `Problem` is the reason and the message for a condition. A *refusal* is the problem for which
//! a Gateway or a listener is not accepted. The Gateway's conditions report these problems:
//!
//! ```text
//! Accepted: False                 the Gateway is refused, for its spec or for its size
//! Programmed: False               the Gateway is refused, or its Service has a problem
//! ResolvedRefs: False             the client certificate for the backends cannot be used
//! caravel.io/HostConflict: True   an Ingress serves one of the Gateway's hostnames instead
//! ```

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_api::{ObjectName, time};
use caravel_gateway::config::{self, Config};
use caravel_store::Undecodable;
use serde_json::{Value, json};

use super::condition::{self, Condition, Problem, problem};
use super::configs::{self, PublishedConfigs};
use super::listeners::Listener;
use super::object::{GROUP, Kind, Object};
use super::references::Referrer;
use super::service::{self, GatewayService};
use super::{acme, class, sharing, spec};
use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::Plan;

/// Reconciles the Gateway in four steps:
///
/// 1. Resolve the listeners and their certificates.
/// 2. Build the config from the listeners and from the node ports of the Gateway's Service.
/// 3. Decide whether the Gateway is accepted, and build its status.
/// 4. Write the config, the status and the Service. A refused Gateway loses its config and Service.
///
/// A new Gateway needs several reconciles. The first creates the Service, and later ones pick up
/// the node ports and addresses that the Service has been given.
pub fn reconcile(
    cluster: &Cluster,
    name: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let (key, mut plan) = (Kind::Gateway.key(name), Plan::nothing());
    let gateway = class::own_gateway(cluster, name, context);
    let Some(gateway) = gateway.filter(|gateway| !gateway.meta.is_terminating()) else {
        // The Gateway is deleted, or its class is not an accepted class of this controller. Delete
        // its config and its Service.
        plan.actions.extend(configs::publish(cluster, &key, None)?);
        plan.actions.extend(service::remove(cluster, name)?);
        return Ok(plan);
    };
    // Step 1: resolve the listeners. A `Referrer` reads the certificates that the Gateway refers
    // to, and limits the bytes that this reconcile reads.
    let referrer = Referrer {
        cluster,
        kind: Kind::Gateway,
        namespace: &name.namespace,
        bytes_read: &Cell::default(),
    };
    let resolve = |listener| Listener::resolve(referrer, &gateway.spec, listener);
    let listeners = Vec::from_iter(gateway.spec.listeners.iter().map(resolve));
    let client_certificate_ref = gateway.spec.tls.backend.client_certificate_ref.as_ref();
    let client_certificate = client_certificate_ref
        .map(|reference| referrer.certificate(reference, "InvalidClientCertificateRef"));
    let client_certificate = client_certificate.transpose();
    // Step 2: build the config.
    let service = GatewayService::observe(cluster, &gateway)?;
    let valid_client_certificate = match &client_certificate {
        Ok(certificate) => certificate.clone(),
        Err(_) => None,
    };
    let mut config = build_config(&gateway, &listeners, &service, valid_client_certificate);
    // ACME's HTTP-01 challenges may need port 80. The call returns true if they do, but another
    // Service or the Ingress proxy has that port.
    let is_port_80_taken =
        acme::add_port_80_unless_taken(cluster, &gateway, &service, context, &mut config);
    let ports = BTreeSet::from_iter(config.ports.iter().map(|port| port.port));
    // On the nodes' ports 80 and 443, the Gateway competes with Ingresses for hostnames.
    let shared_ports_and_hosts = sharing::of_gateway(cluster, &service, &config);
    let host_conflict = sharing::conflict(cluster, &shared_ports_and_hosts);
    let config = Config::Gateway(config);
    // Step 3: check the spec, and then the size of the config.
    let mut refusal = refusal_for_spec(&gateway.spec, &listeners);
    if refusal.is_none() {
        // The config is refused if it is too large, or exceeds its namespace's size budget.
        refusal = configs::admit(cluster, &key, &config).err();
        if refusal.is_some() || is_port_80_taken || host_conflict.is_some() {
            // Each of these problems can end without a change to the Gateway, when another object
            // frees the budget, the port or the hostname. So check again later.
            plan.again(time::after(context.now, configs::RETRY_SECONDS));
        }
    }
    // `Programmed` repeats a refusal's message, but with the reason `Invalid`.
    let refusal_as_invalid = refusal
        .as_ref()
        .map(|refusal| problem("Invalid", &refusal.message));
    let why_not_programmed = refusal_as_invalid.or_else(|| service.problem(&ports, context));
    let mut conditions = vec![
        accepted_condition(refusal.as_ref(), &listeners),
        Condition::true_unless("Programmed", why_not_programmed.as_ref()),
    ];
    if client_certificate_ref.is_some() {
        let unresolved = client_certificate.as_ref().err();
        conditions.push(Condition::true_unless("ResolvedRefs", unresolved));
    }
    conditions.extend(host_conflict);
    let address = |ip: IpAddr| json!({"type": "IPAddress", "value": ip});
    let published = cluster.view::<PublishedConfigs>();
    let status_of = |listener| {
        listener_status(
            &gateway,
            listener,
            &published,
            why_not_programmed.as_ref(),
            context,
        )
    };
    let status = json!({
        "addresses": Value::from_iter(service.addresses().into_iter().map(address)),
        "conditions": condition::render(&conditions, gateway.status(), &gateway.meta, context.now),
        "listeners": Value::from_iter(listeners.iter().map(status_of)),
    });
    // Step 4. The Service is written last, because a failed write skips all later writes. If a
    // quota rejects the Service, the status must still be written to report that.
    let to_publish = refusal
        .is_none()
        .then_some((&config, &shared_ports_and_hosts));
    plan.actions
        .extend(configs::publish(cluster, &key, to_publish)?);
    plan.actions
        .extend(gateway.update_status(cluster, Kind::Gateway, status));
    if refusal.is_none() {
        plan.actions.extend(service.reconcile(&ports)?);
    } else {
        plan.actions.extend(service::remove(cluster, name)?);
    }
    Ok(plan)
}

/// Builds the config, in which the listeners are grouped by port.
///
/// A listener is left out if it conflicts with another listener on its port, or if its protocol is
/// not supported. A listener that cannot serve for any other reason is included without
/// certificates.
fn build_config(
    gateway: &Object<spec::Gateway>,
    listeners: &[Listener<'_>],
    service: &GatewayService<'_>,
    client_certificate: Option<ObjectName>,
) -> config::Gateway {
    let mut ports = BTreeMap::<u16, config::Port>::new();
    for listener in listeners
        .iter()
        .filter(|listener| !listener.is_conflicted())
    {
        let spec = listener.spec;
        let Some(mode) = spec.mode() else {
            continue;
        };
        let port = ports.entry(spec.port).or_default();
        port.port = spec.port;
        port.node_port = service.node_port(spec.port).unwrap_or(0);
        // The CAs for client certificates are set per port, so one listener's value is enough.
        if port.client_ca.is_none() {
            port.client_ca.clone_from(&listener.client_ca);
        }
        let mut certificates = Vec::new();
        if listener.why_not_serving().is_none() {
            certificates.extend(listener.certificates.iter().cloned());
        }
        port.listeners.push(config::Listener {
            name: spec.name.clone(),
            hostname: spec.hostname.clone(),
            mode,
            certificates,
        });
    }
    config::Gateway {
        name: gateway.name(),
        uid: gateway.meta.uid.to_string(),
        ports: ports.into_values().collect(),
        client_certificate,
    }
}

/// The reason why the whole Gateway is not accepted, if any.
fn refusal_for_spec(gateway: &spec::Gateway, listeners: &[Listener<'_>]) -> Option<Problem> {
    let is_supported =
        |address: &spec::TypedValue| matches!(address.r#type.as_str(), "" | "IPAddress");
    if gateway.infrastructure.parameters_ref.is_some() {
        Some(problem(
            "InvalidParameters",
            "this controller takes no parameters",
        ))
    } else if !gateway.addresses.iter().all(is_supported) {
        Some(problem(
            "UnsupportedAddress",
            "only the type IPAddress is supported",
        ))
    } else if listeners.iter().all(|listener| listener.refusal.is_some()) {
        Some(problem("ListenersNotValid", "no listener is accepted"))
    } else {
        None
    }
}

fn accepted_condition(refusal: Option<&Problem>, listeners: &[Listener<'_>]) -> Condition {
    let refused = listeners
        .iter()
        .filter(|listener| listener.refusal.is_some());
    let names = Vec::from_iter(refused.map(|listener| listener.spec.name.as_str()));
    if refusal.is_some() || names.is_empty() {
        return Condition::true_unless("Accepted", refusal);
    }
    let why = format!("these listeners are not accepted: {}", names.join(", "));
    // The condition is True, but its reason and message report the refused listeners.
    Condition::true_because("Accepted", &problem("ListenersNotValid", why))
}

fn listener_status(
    gateway: &Object<spec::Gateway>,
    listener: &Listener<'_>,
    published: &PublishedConfigs,
    why_not_programmed: Option<&Problem>,
    context: &ReconcileContext<'_>,
) -> Value {
    let name = listener.spec.name.as_str();
    let old = condition::items(&gateway.status()["listeners"]).find(|old| old["name"] == name);
    let old = old.unwrap_or(&Value::Null);
    let conditions = listener.conditions(why_not_programmed);
    let kind = |kind: Kind| json!({"group": GROUP, "kind": kind.name()});
    json!({
        "name": name,
        "attachedRoutes": published.attached(&gateway.meta.uid, name),
        "supportedKinds": Value::from_iter(listener.spec.kinds().into_iter().map(kind)),
        "conditions": condition::render(&conditions, old, &gateway.meta, context.now),
    })
}
