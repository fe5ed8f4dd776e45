//! Reconciles an HTTPRoute, a GRPCRoute or a TLSRoute. The reconcile writes the route's status for
//! each Gateway of this controller. It also resolves the route's rules into a [`Config`], and
//! publishes that in a ConfigMap for the nodes' proxies.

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

/// One of the route's `parentRefs` that names a Gateway of this controller.
struct Attachment<'a> {
    parent_ref: &'a Reference,
    /// The listeners that accept the route, or the reason why none does.
    listeners: Result<Vec<config::Parent>, Problem>,
}

/// Publishes the route's config and writes its status. For a deleted route, the config is removed.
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

    // 1. Attach the route to listeners, and resolve its rules.
    let attachments = attach(referrer, &route.spec, context);
    let mut resolver = Resolver::new(referrer);
    let resolved = resolver.route(name, &route, &attachments);
    let is_attached = !resolved.parents.is_empty();

    // 2. On the nodes' ports 80 and 443, the route competes with Ingresses for hostnames. Each
    // hostname goes to the object that claimed it first.
    let mut host_claims = sharing::of_route(cluster, &key, &resolved)?;
    let host_conflict = sharing::conflict(cluster, &host_claims);

    // 3. Refuse the route if it exceeds its namespace's memory budget in the proxies, or does not
    // compile. The budget comes first, so that it also limits the work of compiling.
    let config = Config::Route(resolved);
    let mut refusal = None;
    if is_attached {
        refusal = configs::admit(cluster, &key, &config).err();
    }
    let is_over_budget = refusal.is_some();
    if is_over_budget || host_conflict.is_some() {
        // A change to another object can free the budget or the hostname, but does not enqueue this
        // route. So the route is reconciled again after a delay.
        plan.again(time::after(context.now, configs::RETRY_SECONDS));
    }
    if is_attached && !is_over_budget {
        refusal = compile_error(&config);
    }

    // 4. Choose the config to publish, if any. A refused route is replaced by a stub that only
    // fails requests (see `closed_form`), provided that the stub fits the budget.
    let published = match &mut refusal {
        Some(refusal) => {
            // A refused route keeps the hostnames that it already had, but claims no new ones.
            sharing::retain_stored(cluster, &key, &mut host_claims);
            let has_hosts = !host_claims.hosts.is_empty();
            let closed = closed_form(&config, has_hosts)
                .filter(|closed| configs::admit(cluster, &key, closed).is_ok());
            if closed.as_ref().is_some_and(has_rules) {
                refusal.message +=
                    ". Requests that may match its redirects or its rules without backends get 500";
            }
            closed
        }
        None if is_attached => Some(config),
        None => None,
    };

    // 5. Publish it, and write one status entry for each attachment.
    let own_entries = attachments.iter().map(|attachment| {
        // A Gateway's own reason for rejecting the route takes precedence.
        let rejection = attachment.listeners.as_ref().err().or(refusal.as_ref());
        let conditions = resolver.conditions(rejection, host_conflict.as_ref());
        (json!(attachment.parent_ref), conditions)
    });
    let (stored_entries, key_field) = (&route.status()["parents"], "parentRef");
    let entries = condition::merge(
        (stored_entries, key_field),
        own_entries.collect(),
        &route.meta,
        context.now,
    );
    let contents = published.as_ref().map(|config| (config, &host_claims));
    plan.actions
        .extend(configs::publish(cluster, &key, contents)?);
    plan.actions
        .extend(route.update_status(cluster, kind, json!({"parents": entries})));
    Ok(plan)
}

/// Finds the listeners of each `parentRef`. References to other controllers' Gateways are skipped.
fn attach<'a>(
    referrer: Referrer<'_>,
    route: &'a spec::Route,
    context: &ReconcileContext<'_>,
) -> Vec<Attachment<'a>> {
    let mut attachments = Vec::new();
    for parent_ref in &route.parent_refs {
        if let Some(listeners) = parents::attach(referrer, &route.hostnames, parent_ref, context) {
            attachments.push(Attachment {
                parent_ref,
                listeners,
            });
        }
    }
    attachments
}

/// Compiles a route only to find errors, such as an invalid regular expression.
fn compile_error(config: &Config) -> Option<Problem> {
    let Config::Route(route) = config else {
        return None;
    };
    let error = Compiled::new(route.clone(), |_| ()).err()?;
    Some(problem("UnsupportedValue", error.to_string()))
}

/// Returns the stub that is published in place of a refused route: its *closed* form.
///
/// A rule that redirects or has no backend may exist to block a path such as `/admin`. If that rule
/// vanished, another route for `/` would expose the path. So the stub fails the requests that such
/// rules match. If the route `has_hosts`, even a stub without rules is published, so that no
/// Ingress takes its hostnames.
fn closed_form(refused: &Config, has_hosts: bool) -> Option<Config> {
    let Config::Route(route) = refused else {
        return None;
    };
    let closed = match route.closed() {
        Some(closed) => closed,
        None if has_hosts => config::Route {
            name: route.name.clone(),
            parents: route.parents.clone(),
            hostnames: route.hostnames.clone(),
            is_closed: true,
            ..config::Route::default()
        },
        None => return None,
    };
    Some(Config::Route(closed))
}

fn has_rules(config: &Config) -> bool {
    matches!(config, Config::Route(route) if !route.rules.is_empty())
}

/// A rule's timeout in milliseconds. There are no retries, so both of its timeouts cover the same
/// request, and the shorter one applies.
fn timeout_ms(rule: &spec::Rule) -> Option<u64> {
    let timeouts = rule
        .timeouts
        .values()
        .filter_map(|text| duration::parse(text).ok())
        .filter_map(|timeout| u64::try_from(timeout.as_millis()).ok());
    // Zero means no timeout, so it counts as the longest.
    timeouts.min_by_key(|millis| {
        let is_unlimited = *millis == 0;
        (is_unlimited, *millis)
    })
}

/// Translates a route's rules, and collects their backend Services and problems. A translated
/// backend or mirror refers to its Service by the position in `services`.
struct Resolver<'a> {
    referrer: Referrer<'a>,
    services: Vec<config::Service>,
    /// The earlier results of [`Self::service_position`].
    cached_positions: Vec<(Reference, Option<usize>)>,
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
            cached_positions: Vec::new(),
            unresolved: None,
            unsupported: None,
        }
    }

    fn route(
        &mut self,
        name: &ObjectName,
        route: &Object<spec::Route>,
        attachments: &[Attachment<'_>],
    ) -> config::Route {
        let mut listeners = BTreeSet::new();
        for attachment in attachments {
            if let Ok(accepting) = &attachment.listeners {
                listeners.extend(accepting.iter().cloned());
            }
        }
        let mut rules = Vec::new();
        // The rules of a route that names no Gateway of this controller are not resolved.
        if !attachments.is_empty() {
            for (number, rule) in route.spec.rules.iter().enumerate() {
                rules.push(self.rule(number, rule));
            }
        }
        let distinct_hostnames = BTreeSet::from_iter(route.spec.hostnames.clone());
        config::Route {
            name: name.clone(),
            is_grpc: self.referrer.kind == Kind::GrpcRoute,
            created: route.meta.created.map_or(0, |time| time.as_second()),
            parents: Vec::from_iter(listeners),
            hostnames: Vec::from_iter(distinct_hostnames),
            rules,
            services: std::mem::take(&mut self.services),
            is_closed: false,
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
            service: self.service_position(&backend.reference),
            filters: self.filters(number, &backend.filters),
        };
        let backends = rule.backend_refs.iter().map(backend).collect();
        config::Rule {
            matches,
            filters: self.filters(number, &rule.filters),
            backends,
            timeout_ms: timeout_ms(rule),
        }
    }

    fn filters(&mut self, number: usize, given: &[Value]) -> Vec<Filter> {
        let translate = |filter: &Value| match filters::translate(filter) {
            Ok(Translated::Filter(filter)) => Some(filter),
            Ok(Translated::Mirror(reference, share)) => {
                let service = self.service_position(&reference)?;
                Some(Filter::Mirror { service, share })
            }
            // An unsupported filter makes its requests fail. An `ExtensionRef` filter refers to an
            // object, so it is also reported as an unresolved reference.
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
    fn service_position(&mut self, reference: &Reference) -> Option<usize> {
        if let Some((_, position)) = self
            .cached_positions
            .iter()
            .find(|(known, _)| known == reference)
        {
            return *position;
        }
        let position = self.add_service(reference);
        self.cached_positions.push((reference.clone(), position));
        position
    }

    /// Adds a backend to `services`, and returns its position unless it must get no requests.
    fn add_service(&mut self, reference: &Reference) -> Option<usize> {
        let (name, port) = match self.referrer.service(reference) {
            Ok(found) => found,
            Err(why) => {
                self.unresolved.get_or_insert(why);
                return None;
            }
        };
        // The outer `Option` says whether the Service has a BackendTLSPolicy, and the inner one
        // whether that policy is valid.
        let policy = backend_tls::of_port(self.referrer, &name, port.name.as_deref());
        let has_invalid_policy = matches!(policy, Some(None));
        // A Service with an invalid policy gets no requests. It is still added, so that the
        // policy's status names this route's Gateways.
        let position = self.services.len();
        self.services.push(config::Service {
            name,
            port: reference.port.unwrap_or(0),
            tls: policy.flatten(),
        });
        (!has_invalid_policy).then_some(position)
    }

    fn report_unsupported(&mut self, why: String) {
        self.unsupported
            .get_or_insert(problem("UnsupportedValue", why));
    }

    /// The route's conditions for one Gateway. `rejection` is why the route is not accepted there.
    fn conditions(
        &self,
        rejection: Option<&Problem>,
        host_conflict: Option<&Condition>,
    ) -> Vec<Condition> {
        let mut conditions = vec![
            Condition::true_unless("Accepted", rejection),
            Condition::true_unless("ResolvedRefs", self.unresolved.as_ref()),
        ];
        if rejection.is_some() {
            return conditions;
        }
        if let Some(unsupported) = &self.unsupported {
            conditions.push(Condition::true_because("PartiallyInvalid", unsupported));
        }
        conditions.extend(host_conflict.cloned());
        conditions
    }
}
