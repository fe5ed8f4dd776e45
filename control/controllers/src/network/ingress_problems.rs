//! Reports, as events, the parts of built-in Ingresses that are not served: conflicts, absent backends, unusable certificates.
//!
//! A key is one Ingress, or [`SECRET_LIMITS`].

mod conflicts;
mod secret_limits;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::{ObjectName, time};
use caravel_ingress_rules::{Backend, Port, Table, certificate, is_ours, secret_names};
use caravel_net::balancer::granted_ports;
use caravel_store::{Entry, Index, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::Ingress;

use super::ingress::{PORTS, built_in};
use crate::cluster::Cluster;
use crate::engine::action::{Action, Plan, name_of, reference};
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::events::EventRecord;
use crate::query::summary::{differs, versions};
use secret_limits::NamedSecrets;

pub const CONTROLLER: Controller = Controller {
    name: "ingress-problems",
    identity: "ingress-controller",
    workers: 1,
    wakes: &[
        on::<Ingress>(of_ingress),
        on::<Secret>(of_secret),
        on::<Service>(of_service),
    ],
    reconcile,
};

/// Events expire after an hour, and certificates at any time.
const REPEAT_SECONDS: i64 = 1800;
/// Of one Ingress.
const MAX_EVENTS: usize = 8;

const INVALID_CERTIFICATE: &str = "InvalidCertificate";
/// The key that reports the Secrets beyond the limits. Only this needs the table of all Ingresses, and only beyond a limit.
const SECRET_LIMITS: &str = "secret-limits";

static BY_SECRET: Index<Ingress> = Index::new(|ingress| {
    let names = secret_names(ingress).filter(|_| is_ours(ingress));
    names.map(str::to_owned).collect()
});

static BY_SERVICE: Index<Ingress> = Index::new(|ingress| {
    let backends = Table::build([ingress]).backends;
    backends
        .iter()
        .map(|backend| backend.service.clone())
        .collect()
});

static WITH_PROXY_PORT: Index<Service> =
    Index::new(|service| Vec::from_iter(proxy_port(service).map(|_| String::new())));

fn names<'a>(entries: impl Iterator<Item = &'a Arc<Entry>>) -> Vec<ObjectName> {
    entries.map(|entry| entry.key.object()).collect()
}

fn of_ingress(changed: &Changed<'_>) -> Vec<ObjectName> {
    let ingresses = versions::<Ingress>(changed);
    let [before, after] = ingresses.each_ref().map(|ingress| {
        let ingress = ingress.as_ref().filter(|ingress| is_ours(ingress))?;
        Some((&ingress.spec, &ingress.metadata.annotations))
    });
    if before == after {
        return Vec::new();
    }
    let mut keys = conflicts::affected(changed);
    keys.push(changed.name());
    if changed.cluster.view::<NamedSecrets>().exceed_a_limit() {
        keys.push(ObjectName::cluster(SECRET_LIMITS));
    }
    keys
}

fn of_secret(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    names(
        changed
            .cluster
            .lookup(&BY_SECRET, Some(&meta.namespace), &meta.name),
    )
}

fn of_service(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = versions(changed).map(|service| proxy_port(&*service?));
    if before != after {
        return names(built_in(changed.cluster));
    }
    let fields = |service: &Service| {
        let spec = service.spec.as_ref()?;
        Some((spec.type_.clone(), spec.ports.clone()))
    };
    if !differs(changed, fields) {
        return Vec::new();
    }
    let meta = changed.meta();
    names(
        changed
            .cluster
            .lookup(&BY_SERVICE, Some(&meta.namespace), &meta.name),
    )
}

/// A port of the proxy that a LoadBalancer Service had first.
fn proxy_port(service: &Service) -> Option<caravel_net::Port> {
    granted_ports(service)
        .into_iter()
        .find(|port| PORTS.contains(port))
}

fn taken_port(cluster: &Cluster) -> Option<String> {
    let service = cluster.lookup(&WITH_PROXY_PORT, None, "").next()?;
    let port = proxy_port(&*service.decode().ok()?)?;
    Some(format!(
        "a Service of type LoadBalancer has port {port} on the nodes' addresses, and gets its traffic"
    ))
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    if !context.settings.ingress {
        return Ok(plan);
    }
    let mut may_expire = false;
    if key.namespace.is_empty() {
        plan.actions = secrets_beyond_limits(cluster);
    } else if let Some(ingress) = cluster
        .get::<Ingress>(key)?
        .filter(|ingress| is_ours(ingress))
    {
        let problems = problems(cluster, key, &ingress, context.now)?;
        plan.actions.extend(events(&ingress, problems));
        may_expire = secret_names(&ingress).next().is_some();
    }
    if may_expire || !plan.actions.is_empty() {
        plan.again(time::after(context.now, REPEAT_SECONDS));
    }
    Ok(plan)
}

/// An event's reason and message.
type Problem = (&'static str, String);

fn problems(
    cluster: &Cluster,
    name: &ObjectName,
    ingress: &Ingress,
    now: Timestamp,
) -> Result<Vec<Problem>, Undecodable> {
    let winners = conflicts::winners(cluster, name, ingress);
    let table = Table::build(winners.iter().map(Arc::as_ref).chain([ingress]));
    let own = table
        .problems
        .iter()
        .filter(|problem| problem.ingress == *name);
    let mut problems = Vec::from_iter(own.map(|problem| (problem.reason, problem.message.clone())));
    for backend in table
        .backends
        .iter()
        .filter(|backend| backend.ingress == *name)
    {
        problems.extend(backend_problem(cluster, backend)?.map(|why| ("BackendNotFound", why)));
    }
    problems.extend(taken_port(cluster).map(|why| ("PortInUse", why)));
    let mut unchecked = BTreeSet::from_iter(table.secrets());
    for secret in secret_names(ingress) {
        let name = ObjectName::new(&name.namespace, secret);
        if unchecked.remove(&name)
            && let Some(why) = certificate_problem(cluster.get::<Secret>(&name)?.as_deref(), now)
        {
            problems.push((INVALID_CERTIFICATE, format!("Secret {secret}: {why}")));
        }
    }
    Ok(problems)
}

fn secrets_beyond_limits(cluster: &Cluster) -> Vec<Action> {
    if !cluster.view::<NamedSecrets>().exceed_a_limit() {
        return Vec::new();
    }
    let ingresses = built_in(cluster).filter_map(|entry| entry.decode::<Ingress>().ok());
    let ingresses: Vec<_> = ingresses.collect();
    let mut by_ingress = BTreeMap::<ObjectName, Vec<Problem>>::new();
    for problem in Table::build(ingresses.iter().map(Arc::as_ref)).problems {
        if problem.reason == INVALID_CERTIFICATE {
            let problems = by_ingress.entry(problem.ingress).or_default();
            problems.push((problem.reason, problem.message));
        }
    }
    let mut actions = Vec::new();
    for ingress in &ingresses {
        let problems = by_ingress.remove(&name_of(&**ingress));
        actions.extend(events(ingress, problems.unwrap_or_default()));
    }
    actions
}

fn events(ingress: &Ingress, mut problems: Vec<Problem>) -> impl Iterator<Item = Action> {
    problems.dedup();
    problems
        .into_iter()
        .take(MAX_EVENTS)
        .map(|(reason, message)| {
            let about = reference(ingress);
            Action::Emit(EventRecord::warning(
                about,
                CONTROLLER.identity,
                reason,
                message,
            ))
        })
}

fn backend_problem(cluster: &Cluster, backend: &Backend) -> Result<Option<String>, Undecodable> {
    let name = &backend.service;
    let service =
        cluster.get::<Service>(&ObjectName::new(backend.ingress.namespace.clone(), name))?;
    let Some(spec) = service.as_ref().and_then(|service| service.spec.as_ref()) else {
        return Ok(Some(format!("Service {name} does not exist")));
    };
    if spec.type_.as_deref() == Some("ExternalName") {
        return Ok(Some(format!(
            "Service {name} is of type ExternalName, which is not supported"
        )));
    }
    let mut ports = spec.ports.iter().flatten();
    let (exists, port) = match &backend.port {
        Port::Number(number) => (ports.any(|it| it.port == *number), number.to_string()),
        Port::Name(port) => (ports.any(|it| it.name.as_ref() == Some(port)), port.clone()),
    };
    Ok((!exists).then(|| format!("Service {name} has no port {port}")))
}

fn certificate_problem(secret: Option<&Secret>, now: Timestamp) -> Option<String> {
    let load = |secret| {
        certificate::pem(secret).and_then(|[chain, key]| certificate::from_pem(chain, key))
    };
    match secret.map(load) {
        None => {
            Some("it does not exist; a self-signed certificate is served until it does".to_owned())
        }
        Some(Err(why)) => Some(why),
        Some(Ok(loaded)) => {
            (loaded.expires < now).then(|| format!("the certificate expired at {}", loaded.expires))
        }
    }
}
