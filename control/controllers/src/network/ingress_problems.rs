//! Reports, as Events, the parts of an Ingress that the built-in Ingress proxy does not serve:
//! conflicts, missing backends and unusable certificates.
//!
//! Events expire, so the `doctor` command and the web UI compute the same problems with the public
//! functions here.
//!
//! `cluster.view::<T>()` returns data that the store keeps up to date. `IngressRoutes` is the
//! routing table, with one `Rules` for each Ingress of the built-in class.

mod secret_limits;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use caravel_api::{ObjectName, time};
use caravel_ingress_rules::CLASS;
use caravel_ingress_rules::auth_users;
use caravel_ingress_rules::htpasswd::{self, Layout};
use caravel_ingress_rules::settings::Settings;
use caravel_ingress_rules::shared_ports::Owner;
use caravel_ingress_rules::{
    Backend, MAX_SECRETS, MAX_SECRETS_OF_NAMESPACE, Port, Rules, SecretNames, certificate,
    is_recorded_as_ours, secret_names,
};
use caravel_net::balancer::exclusive_ports;
use caravel_net::external::INGRESS_PORTS;
use caravel_store::{Entry, Index, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::ingress::our_ingresses;
use super::ingress_routes::IngressRoutes;
use super::shared_ports::{self, SharedPortClaims};
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::query::summary::{before_and_after, fields_changed};
use secret_limits::NamedSecrets;

pub const CONTROLLER: Controller = Controller {
    name: "ingress-problems",
    identity: "ingress-controller",
    workers: 1,
    // For each changed object, these functions return the keys to reconcile.
    wakes: &[
        on::<Ingress>(affected_by_ingress),
        on::<Secret>(affected_by_secret),
        on::<Service>(affected_by_service),
        on::<IngressClass>(affected_by_class),
    ],
    reconcile,
};

/// How often problems are checked and reported again. Events expire after an hour, and a
/// certificate may expire at any time.
const REPEAT_SECONDS: i64 = 1800;
/// The maximum number of Events for one Ingress in one reconcile.
const MAX_EVENTS: usize = 8;

const INVALID_CERTIFICATE: &str = "InvalidCertificate";
/// A work queue key that names no Ingress. Its reconcile reads all Ingresses to report those beyond
/// the limits on the number of Secrets, so it is queued only while a limit is exceeded.
const SECRET_LIMITS: &str = "secret-limits";

/// Indexes the Ingresses of the built-in class (`is_recorded_as_ours`) by their Secrets for TLS and
/// basic authentication.
static BY_SECRET: Index<Ingress> = Index::new(|ingress| {
    let auth_secret = auth_users(ingress).map(|(_, secret)| secret.name);
    let names = secret_names(ingress).map(str::to_owned).chain(auth_secret);
    names.filter(|_| is_recorded_as_ours(ingress)).collect()
});

static BY_SERVICE: Index<Ingress> = Index::new(|ingress| {
    let backends = Rules::of(ingress)
        .into_iter()
        .flat_map(|rules| rules.backends);
    backends.map(|backend| backend.service).collect()
});

/// Indexes, under the empty key, the LoadBalancer Services that occupy one of the Ingress proxy's
/// ports (80 or 443) on the nodes' addresses.
static WITH_PROXY_PORT: Index<Service> =
    Index::new(|service| Vec::from_iter(proxy_port(service).map(|_| String::new())));

fn object_names<'a>(entries: impl Iterator<Item = &'a Arc<Entry>>) -> Vec<ObjectName> {
    entries.map(|entry| entry.key.object()).collect()
}

/// Returns the keys to reconcile after a change to an Ingress.
fn affected_by_ingress(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [old_rules, new_rules] =
        before_and_after::<Ingress>(changed).map(|ingress| Rules::of(&*ingress?));
    if old_rules == new_rules {
        return Vec::new();
    }
    let table = &changed.cluster.view::<IngressRoutes>().0;
    let mut keys = Vec::new();
    for rules in old_rules.iter().chain(&new_rules) {
        keys.extend(table.affected(rules));
    }
    keys.push(changed.name());
    if changed.cluster.view::<NamedSecrets>().exceed_a_limit() {
        keys.push(ObjectName::cluster(SECRET_LIMITS));
    }
    keys
}

fn allows_external_names(class: &IngressClass) -> bool {
    let (settings, _warnings) = Settings::of(class);
    settings.allows_external_names
}

/// Returns the keys to reconcile after a change to an IngressClass.
fn affected_by_class(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] =
        before_and_after(changed).map(|class| class.as_deref().is_some_and(allows_external_names));
    if before == after {
        return Vec::new();
    }
    object_names(our_ingresses(changed.cluster))
}

/// Returns the Ingresses that name a changed Secret.
fn affected_by_secret(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    object_names(
        changed
            .cluster
            .lookup(&BY_SECRET, Some(&meta.namespace), &meta.name),
    )
}

/// Returns the Ingresses that a change to a Service affects.
fn affected_by_service(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = before_and_after(changed).map(|service| proxy_port(&*service?));
    // A Service that takes or frees one of the proxy's ports affects every Ingress.
    if before != after {
        return object_names(our_ingresses(changed.cluster));
    }
    let fields = |service: &Service| {
        let spec = service.spec.as_ref()?;
        Some((spec.type_.clone(), spec.ports.clone()))
    };
    if !fields_changed(changed, fields) {
        return Vec::new();
    }
    let meta = changed.meta();
    object_names(
        changed
            .cluster
            .lookup(&BY_SERVICE, Some(&meta.namespace), &meta.name),
    )
}

/// One of the proxy's ports that this LoadBalancer Service was granted, if any.
fn proxy_port(service: &Service) -> Option<caravel_net::Port> {
    exclusive_ports(service)
        .into_iter()
        .find(|port| INGRESS_PORTS.contains(port))
}

/// Describes the Service, if any, that has taken one of the proxy's ports.
fn taken_port(cluster: &Cluster) -> Option<String> {
    let service = cluster.lookup(&WITH_PROXY_PORT, None, "").next()?;
    let service = service.decode::<Service>().ok()?;
    let port = proxy_port(&service)?;
    if shared_ports::may_share(&service) {
        return Some(format!(
            "a Gateway has port {port} on the nodes' addresses. It shares the port within seconds, unless it requests an address or a node is not upgraded"
        ));
    }
    Some(format!(
        "a Service of type LoadBalancer has port {port} on the nodes' addresses, and gets its traffic"
    ))
}

/// Returns a problem for each of the Ingress's hosts that a Gateway serves instead, because the
/// Gateway claimed the host first.
fn lost_to_gateways(cluster: &Cluster, rules: &Rules) -> Vec<Problem> {
    // These are the hosts that Gateways claim on the ports that they share with Ingresses.
    let claims = &cluster.view::<SharedPortClaims>().0;
    let table = &cluster.view::<IngressRoutes>().0;
    if claims.is_empty() {
        return Vec::new();
    }
    let is_lost = |host: &&str| matches!(claims.owner(table, host), Owner::Gateway(_));
    let problem = |host: &str| {
        let host = if host.is_empty() { "*" } else { host };
        let why =
            format!("host {host} is served by a Gateway, whose listener or route had it first");
        ("HostConflict", why)
    };
    let lost = rules.hosts().into_iter().filter(is_lost);
    lost.take(MAX_EVENTS).map(problem).collect()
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
    let mut has_certificate = false;
    // Only the key `SECRET_LIMITS` has no namespace.
    if key.namespace.is_empty() {
        for (name, problem) in beyond_secret_limits(cluster) {
            if let Ok(Some(ingress)) = cluster.get::<Ingress>(&name) {
                plan.actions.extend(events(&ingress, vec![problem]));
            }
        }
    } else if let Some(ingress) = cluster
        .get::<Ingress>(key)?
        .filter(|ingress| is_recorded_as_ours(ingress))
    {
        let found = problems(cluster, key, context.now)?;
        plan.actions.extend(events(&ingress, found));
        has_certificate = secret_names(&ingress).next().is_some();
    }
    if has_certificate || !plan.actions.is_empty() {
        plan.again(time::after(context.now, REPEAT_SECONDS));
    }
    Ok(plan)
}

/// An event's reason and message.
pub type Problem = (&'static str, String);

fn problems(
    cluster: &Cluster,
    name: &ObjectName,
    now: Timestamp,
) -> Result<Vec<Problem>, Undecodable> {
    let Some(rules) = rules(cluster, name) else {
        return Ok(Vec::new());
    };
    let mut problems = of_rules(cluster, &rules);
    problems.extend(of_users(cluster, &rules)?);
    for backend in &rules.backends {
        problems.extend(backend_problem(cluster, backend)?.map(|why| ("BackendNotFound", why)));
    }
    problems.extend(of_ports(cluster));
    for secret in rules.secrets.iter().take(MAX_SECRETS_OF_NAMESPACE) {
        problems.extend(of_certificate(cluster, secret, now)?);
    }
    Ok(problems)
}

/// The compiled Ingress, unless it has another class.
pub fn rules(cluster: &Cluster, name: &ObjectName) -> Option<Arc<Rules>> {
    cluster.view::<IngressRoutes>().0.get(name).cloned()
}

/// The problems of an Ingress's rules and annotations, including conflicts with other Ingresses and
/// with Gateways.
pub fn of_rules(cluster: &Cluster, rules: &Rules) -> Vec<Problem> {
    let own = cluster.view::<IngressRoutes>().0.problems(&rules.name);
    let own = own
        .into_iter()
        .map(|problem| (problem.reason, problem.message));
    own.chain(lost_to_gateways(cluster, rules)).collect()
}

/// The problem, if any, of the Secret that lists the users for basic authentication.
pub fn of_users(cluster: &Cluster, rules: &Rules) -> Result<Option<Problem>, Undecodable> {
    // `users` has the form `SECRET/LAYOUT`, where the layout is the format of the Secret's data.
    let Some((layout, name)) = rules.options.users().and_then(Layout::of_feed_name) else {
        return Ok(None);
    };
    let why = match cluster.get::<Secret>(&name)? {
        Some(secret) => {
            let (_users, problem) = htpasswd::read(&secret, layout);
            problem
        }
        None => Some("it does not exist; requests get 503 until it does".to_owned()),
    };
    Ok(why.map(|why| ("InvalidAuthSecret", format!("Secret {}: {why}", name.name))))
}

/// The problem that all Ingresses have while a Service has one of the proxy's ports.
pub fn of_ports(cluster: &Cluster) -> Option<Problem> {
    taken_port(cluster).map(|why| ("PortInUse", why))
}

/// The problem, if any, of the certificate in a TLS Secret.
pub fn of_certificate(
    cluster: &Cluster,
    secret: &ObjectName,
    now: Timestamp,
) -> Result<Option<Problem>, Undecodable> {
    let why = certificate_problem(cluster.get::<Secret>(secret)?.as_deref(), now);
    Ok(why.map(|why| {
        (
            INVALID_CERTIFICATE,
            format!("Secret {}: {why}", secret.name),
        )
    }))
}

/// Returns the Ingresses that name a Secret which is not sent to the proxies, because a limit on
/// the number of Secrets is exceeded.
pub fn beyond_secret_limits(cluster: &Cluster) -> Vec<(Arc<ObjectName>, Problem)> {
    if !cluster.view::<NamedSecrets>().exceed_a_limit() {
        return Vec::new();
    }
    let table = &cluster.view::<IngressRoutes>().0;
    let mut names = SecretNames::default();
    for rules in table.ingresses() {
        names.set(&rules.name, Some(rules));
    }
    let used = names.used();
    let message = format!(
        "too many Secrets: at most {MAX_SECRETS_OF_NAMESPACE} of a namespace and {MAX_SECRETS} in all are used"
    );
    let mut beyond = Vec::new();
    for rules in table.ingresses() {
        let mut secrets = rules.secrets.iter().chain(rules.options.users());
        if !secrets.all(|secret| used.contains(secret)) {
            beyond.push((rules.name.clone(), (INVALID_CERTIFICATE, message.clone())));
        }
    }
    beyond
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

/// Returns why the proxy may not route to the ExternalName Service `service`, or `None` if the
/// IngressClass allows such Services.
pub fn external_name_refusal(
    cluster: &Cluster,
    service: &str,
) -> Result<Option<String>, Undecodable> {
    let class = cluster.get::<IngressClass>(&ObjectName::cluster(CLASS))?;
    if class.as_deref().is_some_and(allows_external_names) {
        return Ok(None);
    }
    Ok(Some(format!(
        "Service {service} is of type ExternalName, which needs ingress.caravel.io/allow-external-name=true on the IngressClass {CLASS}"
    )))
}

fn backend_problem(cluster: &Cluster, backend: &Backend) -> Result<Option<String>, Undecodable> {
    let name = &backend.service;
    let service =
        cluster.get::<Service>(&ObjectName::new(backend.ingress.namespace.clone(), name))?;
    let Some(spec) = service.as_ref().and_then(|service| service.spec.as_ref()) else {
        return Ok(Some(format!("Service {name} does not exist")));
    };
    if spec.type_.as_deref() == Some("ExternalName") {
        if let Some(why) = external_name_refusal(cluster, name)? {
            return Ok(Some(why));
        }
        // An ExternalName Service need not list a port that the backend gives by number.
        if matches!(backend.port, Port::Number(_)) {
            return Ok(None);
        }
    }
    let mut ports = spec.ports.iter().flatten();
    let (exists, port) = match &backend.port {
        Port::Number(number) => (
            ports.any(|offered| offered.port == *number),
            number.to_string(),
        ),
        Port::First => (ports.next().is_some(), "at all".to_owned()),
        Port::Name(port) => (
            ports.any(|offered| offered.name.as_ref() == Some(port)),
            port.clone(),
        ),
    };
    Ok((!exists).then(|| format!("Service {name} has no port {port}")))
}

fn certificate_problem(secret: Option<&Secret>, now: Timestamp) -> Option<String> {
    let load = |secret| {
        certificate::pem(secret).and_then(|[chain, key]| certificate::from_pem(chain, key))
    };
    match secret.map(load) {
        None => {
            Some("it does not exist; a self-signed certificate is served until it does. Create it, or have a CA issue it with the annotation caravel.io/acme=true".to_owned())
        }
        Some(Err(why)) => Some(why.to_string()),
        Some(Ok(loaded)) => {
            (loaded.expires < now).then(|| format!("the certificate expired at {}", loaded.expires))
        }
    }
}
