//! Reconciles an HTTPRoute, a GRPCRoute or a TLSRoute. The reconcile writes the route's status for
//! each Gateway of this controller. It also *publishes* the route's *config*, the resolved rules,
//! in a ConfigMap for the nodes' proxies.
//!
//! A route is *refused* (not accepted) if it is invalid or exceeds its namespace's memory *budget*
//! in the proxies. Its *closed* form is then published instead. The closed form keeps only the
//! rules that redirect or have no backend, and fails every request that they match. Such a rule may
//! exist to block a path. Without it, a broader rule of another route would expose that path.

use std::cell::Cell;
use std::collections::BTreeSet;

use caravel_api::{ObjectName, duration, time};
use caravel_gateway::config::{self, Config};
use caravel_gateway::filters::Filter;
use caravel_gateway::table::Compiled;
use caravel_store::Undecodable;
use serde_json::{Value, json};

use super::condition::{self, Condition, Problem, problem};
use super::filters::{self, Translated};
use super::object::{Kind, Object};
use super::references::Referrer;
use super::spec::{self, Reference};
use super::{backend_tls, configs, matches, parents, sharing};
use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::Plan;

pub fn reconcile(
    cluster: &Cluster,
    kind: Kind,
    name: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let (key, mut plan) = (kind.key(name), Plan::nothing());
    let Some(route) = Object::<spec::Route>::get(cluster, kind, name) else {
        plan.actions.extend(configs::publish(cluster, &key, None)?);
        return Ok(plan);
    };
    // `Referrer` resolves the route's references. It limits the bytes that this reconcile reads.
    let referrer = Referrer {
        cluster,
        kind,
        namespace: &name.namespace,
        bytes_read: &Cell::default(),
    };
    let attach = |reference| {
        let attached = parents::attach(referrer, &route.spec.hostnames, reference, context)?;
        Some((reference, attached))
    };
    let attachments = Vec::from_iter(route.spec.parent_refs.iter().filter_map(attach));
    let listeners = attachments
        .iter()
        .flat_map(|(_, attached)| attached)
        .flatten();
    let parents = Vec::from_iter(BTreeSet::from_iter(listeners.cloned()));
    let mut resolver = Resolver::new(referrer);
    let rules = route
        .spec
        .rules
        .iter()
        .enumerate()
        .filter(|_| !attachments.is_empty());
    let rules = rules
        .map(|(number, rule)| resolver.rule(number, rule))
        .collect();
    let is_attached = !parents.is_empty();
    let config = config::Route {
        name: name.clone(),
        is_grpc: kind == Kind::GrpcRoute,
        created: route.meta.created.map_or(0, |time| time.as_second()),
        parents,
        hostnames: Vec::from_iter(BTreeSet::from_iter(route.spec.hostnames.clone())),
        rules,
        services: std::mem::take(&mut resolver.services),
        is_closed: false,
    };
    // On the nodes' ports 80 and 443, the route competes with Ingresses for hostnames. `claims`
    // lists the hostnames that the route claims. Each hostname goes to the object that claimed it
    // first.
    let mut claims = sharing::of_route(cluster, &key, &config)?;
    let conflict = sharing::conflict(cluster, &claims);
    let config = Config::Route(config);
    // The budget is checked before the route is compiled, because the budget limits the number and
    // size of the regular expressions to compile.
    let mut refusal = is_attached
        .then(|| configs::admit(cluster, &key, &config).err())
        .flatten();
    if refusal.is_some() || conflict.is_some() {
        plan.again(time::after(context.now, configs::RETRY_SECONDS));
    }
    if let (true, None, Config::Route(route)) = (is_attached, &refusal, &config) {
        let invalid = Compiled::new(route.clone(), |_| ()).err();
        refusal = invalid.map(|why| problem("UnsupportedValue", why.to_string()));
    }
    if refusal.is_some() {
        // A refused route keeps the hostnames that it already had, but claims no new ones.
        sharing::retain_stored(cluster, &key, &mut claims);
    }
    let config = match config {
        Config::Route(route) if refusal.is_some() => {
            // If the closed form would be empty, the route is still published without rules, so
            // that it does not lose its hostnames to an Ingress.
            let without_rules = (!claims.hosts.is_empty()).then(|| config::Route {
                name: route.name.clone(),
                parents: route.parents.clone(),
                hostnames: route.hostnames.clone(),
                is_closed: true,
                ..config::Route::default()
            });
            let closed = route.closed().or(without_rules).map(Config::Route);
            closed.filter(|closed| configs::admit(cluster, &key, closed).is_ok())
        }
        config => is_attached.then_some(config),
    };
    if let (Some(refusal), Some(Config::Route(closed))) = (&mut refusal, &config)
        && !closed.rules.is_empty()
    {
        refusal.message +=
            ". Requests that may match its redirects or its rules without backends get 500";
    }
    let statuses = attachments.iter().map(|(reference, attached)| {
        let refusal = attached.as_ref().err().or(refusal.as_ref());
        let mut conditions = resolver.conditions(refusal);
        conditions.extend(conflict.clone().filter(|_| refusal.is_none()));
        (json!(reference), conditions)
    });
    // The stored entries, and the field that identifies an entry.
    let old = (&route.status()["parents"], "parentRef");
    let status = condition::merge(old, statuses.collect(), &route.meta, context.now);
    plan.actions.extend(configs::publish(
        cluster,
        &key,
        config.as_ref().map(|config| (config, &claims)),
    )?);
    plan.actions
        .extend(route.update_status(cluster, kind, json!({"parents": status})));
    Ok(plan)
}

/// Translates a route's rules, and collects their backend Services and problems.
struct Resolver<'a> {
    referrer: Referrer<'a>,
    services: Vec<config::Service>,
    /// The references that were resolved, each with its position in `services`.
    known: Vec<(Reference, Option<usize>)>,
    /// The first reference that could not be resolved.
    unresolved: Option<Problem>,
    /// The first feature that is not supported.
    unsupported: Option<Problem>,
}

impl<'a> Resolver<'a> {
    fn new(referrer: Referrer<'a>) -> Self {
        Self {
            referrer,
            services: Vec::new(),
            known: Vec::new(),
            unresolved: None,
            unsupported: None,
        }
    }

    fn rule(&mut self, number: usize, rule: &spec::Rule) -> config::Rule {
        if rule.retry.is_some() || rule.session_persistence.is_some() {
            self.report_unsupported(format!(
                "rule {number}: retry and sessionPersistence are ignored"
            ));
        }
        let mut matches = Vec::from_iter(rule.matches.iter().map(matches::translate));
        if matches.is_empty() {
            matches.push(config::Match::default());
        }
        let backend = |backend: &spec::Backend| config::Backend {
            weight: backend.weight.unwrap_or(1),
            service: self.service(&backend.reference),
            filters: self.filters(number, &backend.filters),
        };
        let backends = rule.backend_refs.iter().map(backend).collect();
        // There are no retries, so both timeouts cover the same request and the shorter applies. Zero means no timeout.
        let timeouts = rule
            .timeouts
            .values()
            .filter_map(|text| duration::parse(text).ok());
        let timeouts = timeouts.filter_map(|timeout| u64::try_from(timeout.as_millis()).ok());
        config::Rule {
            matches,
            filters: self.filters(number, &rule.filters),
            backends,
            timeout_ms: timeouts.min_by_key(|millis| (*millis == 0, *millis)),
        }
    }

    fn filters(&mut self, number: usize, given: &[Value]) -> Vec<Filter> {
        let translate = |filter: &Value| match filters::translate(filter) {
            Ok(Translated::Filter(filter)) => Some(filter),
            Ok(Translated::Mirror(reference, share)) => {
                let service = self.service(&reference)?;
                Some(Filter::Mirror { service, share })
            }
            Err(why) => {
                if filter["type"] == "ExtensionRef" {
                    self.unresolved.get_or_insert(problem("InvalidKind", &why));
                }
                self.report_unsupported(format!(
                    "Dropped Rule {number}, whose requests fail: {why}"
                ));
                Some(Filter::Unsupported)
            }
        };
        given.iter().filter_map(translate).collect()
    }

    /// Returns the position of a backend in `services`, or `None` if it must get no requests.
    fn service(&mut self, reference: &Reference) -> Option<usize> {
        if let Some((_, position)) = self.known.iter().find(|(known, _)| known == reference) {
            return *position;
        }
        let position = self.resolve(reference);
        self.known.push((reference.clone(), position));
        position
    }

    fn resolve(&mut self, reference: &Reference) -> Option<usize> {
        let resolved = self.referrer.service(reference);
        let (name, port) = resolved
            .map_err(|problem| _ = self.unresolved.get_or_insert(problem))
            .ok()?;
        let tls = backend_tls::of_port(self.referrer, &name, port.name.as_deref());
        // A Service with an invalid BackendTLSPolicy (`Some(None)`) gets no requests. It is still
        // added to `services`, so that the policy's status names this route's Gateways.
        self.services.push(config::Service {
            name,
            port: reference.port.unwrap_or(0),
            tls: tls.clone().flatten(),
        });
        (tls != Some(None)).then_some(self.services.len() - 1)
    }

    fn report_unsupported(&mut self, why: String) {
        self.unsupported
            .get_or_insert(problem("UnsupportedValue", why));
    }

    fn conditions(&self, refusal: Option<&Problem>) -> Vec<Condition> {
        let mut conditions = vec![
            Condition::true_unless("Accepted", refusal),
            Condition::true_unless("ResolvedRefs", self.unresolved.as_ref()),
        ];
        let partly = self.unsupported.as_ref().filter(|_| refusal.is_none());
        conditions
            .extend(partly.map(|problem| Condition::true_because("PartiallyInvalid", problem)));
        conditions
    }
}
