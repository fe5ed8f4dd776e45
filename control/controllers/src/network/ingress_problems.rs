//! Reports, as events, the parts of built-in Ingresses that are not served: conflicts, absent backends, unusable certificates.

use std::collections::BTreeMap;

use caravel_api::{Kind, ObjectName, time};
use caravel_ingress_rules::{Backend, Port, Table, certificate, is_ours, secret_names};
use caravel_net::balancer::granted_ports;
use caravel_store::Undecodable;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::Ingress;

use crate::action::{Action, Plan, name_of, reference};
use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, ReconcileContext, on};
use crate::events::EventRecord;

pub const CONTROLLER: Controller = Controller {
    name: "ingress-problems",
    identity: "ingress-controller",
    workers: 1,
    wakes: &[
        on::<Ingress>(|_| vec![key()]),
        on::<Secret>(if_certificate),
        on::<Service>(if_backend),
    ],
    reconcile,
};

/// Events expire after an hour, and certificates at any time.
const REPEAT_SECONDS: i64 = 1800;
/// Of one Ingress.
const MAX_EVENTS: usize = 8;

fn key() -> ObjectName {
    ObjectName::cluster("ingresses")
}

fn if_certificate(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    let mut ingresses = changed
        .cluster
        .all::<Ingress>(Some(&meta.namespace))
        .flatten();
    let is_used =
        ingresses.any(|it| is_ours(&it) && secret_names(&it).any(|name| name == meta.name));
    Vec::from_iter(is_used.then(key))
}

fn if_backend(changed: &Changed<'_>) -> Vec<ObjectName> {
    let namespace = Ingress::row().prefix(Some(&changed.meta().namespace));
    let has_ingress = changed.cluster.list(&namespace).next().is_some();
    Vec::from_iter(has_ingress.then(key))
}

/// A port of the proxy that a LoadBalancer Service had first.
fn taken_port(cluster: &Cluster) -> Option<String> {
    let services = cluster.all::<Service>(None).flatten();
    let port = services
        .flat_map(|it| granted_ports(&it))
        .find(|port| super::ingress::PORTS.contains(port))?;
    Some(format!(
        "a Service of type LoadBalancer has port {port} on the nodes' addresses, and gets its traffic"
    ))
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    if !context.settings.ingress || cluster.count(&Ingress::row().prefix(None)) == 0 {
        return Ok(plan);
    }
    let ingresses = cluster
        .all::<Ingress>(None)
        .collect::<Result<Vec<_>, _>>()?;
    let table = Table::build(ingresses.iter().map(AsRef::as_ref));
    let mut unusable = BTreeMap::new();
    for name in table.secrets() {
        let why = certificate_problem(cluster.get::<Secret>(name)?.as_deref(), context.now);
        unusable.extend(why.map(|why| (name.clone(), why)));
    }
    let mut found = BTreeMap::<ObjectName, Vec<(&str, String)>>::new();
    for problem in table.problems {
        found
            .entry(problem.ingress)
            .or_default()
            .push((problem.reason, problem.message));
    }
    for backend in &table.backends {
        let problem =
            backend_problem(cluster, backend)?.map(|message| ("BackendNotFound", message));
        found
            .entry(backend.ingress.clone())
            .or_default()
            .extend(problem);
    }
    let taken = taken_port(cluster);
    for ingress in ingresses.iter().filter(|it| is_ours(it)) {
        let name = name_of(&**ingress);
        let mut problems = found.remove(&name).unwrap_or_default();
        problems.extend(taken.clone().map(|why| ("PortInUse", why)));
        for secret in secret_names(ingress) {
            let why = unusable.get(&ObjectName::new(name.namespace.clone(), secret));
            problems
                .extend(why.map(|why| ("InvalidCertificate", format!("Secret {secret}: {why}"))));
        }
        problems.dedup();
        for (reason, message) in problems.into_iter().take(MAX_EVENTS) {
            let event =
                EventRecord::warning(reference(&**ingress), CONTROLLER.identity, reason, message);
            plan.push(Action::Emit(event));
        }
    }
    plan.again(time::after(context.now, REPEAT_SECONDS));
    Ok(plan)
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

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[test]
    fn an_expired_certificate_is_reported() {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let pem = [
            ("tls.crt", params.self_signed(&key).unwrap().pem()),
            ("tls.key", key.serialize_pem()),
        ];
        let secret = Secret {
            data: Some(
                pem.map(|(name, pem)| (name.to_owned(), ByteString(pem.into())))
                    .into(),
            ),
            ..Secret::default()
        };
        let at = |time: &str| certificate_problem(Some(&secret), time.parse().unwrap());
        assert_eq!(at("2019-01-01T00:00:00Z"), None);
        assert_eq!(
            at("2021-01-01T00:00:00Z").unwrap(),
            "the certificate expired at 2020-01-01T00:00:00Z"
        );
    }
}
