//! The Ingresses' routing table, with the pods and the counters of each backend. A changed Ingress
//! replaces only its own entries.
//!
//! A [`Backend`] is a Service port as an Ingress names it. Its [`Target`] is the runtime state: the
//! *upstream*, which holds the port's current pods, and a request counter.

pub(crate) mod tenants;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use caravel_ingress_rules::traffic::Traffic;
use caravel_ingress_rules::{Backend, Rules, Table};

use crate::routing::upstreams::{UpstreamSlot, Upstreams};
use crate::telemetry::traffic::Counter;

/// A snapshot of the routes. Clones share their structure, and are cheap.
#[derive(Clone, Default)]
pub(crate) struct Routes {
    pub table: Table,
    /// The targets of each Ingress, in the order of its backends.
    targets: imbl::HashMap<Arc<ObjectName>, Arc<[Target]>>,
    /// Each namespace's state for Ingress annotations, such as rate limiters.
    pub tenants: tenants::Tenants,
}

pub(crate) struct Target {
    pub upstream: UpstreamSlot,
    /// The request counter, which all ports of one Service share.
    pub counter: Arc<Counter>,
}

impl Routes {
    #[cfg(test)]
    pub fn route(&self, host: &str, path: &str) -> Option<(&Backend, &Target)> {
        let backend = self.table.route(host, path)?;
        Some((backend, self.target(backend)?))
    }

    pub fn target(&self, backend: &Backend) -> Option<&Target> {
        self.targets.get(&backend.ingress)?.get(backend.index)
    }

    /// Adds, replaces or removes an Ingress. Services that it still uses keep their request counts.
    pub fn set(
        &mut self,
        name: &ObjectName,
        rules: Option<Rules>,
        upstreams: &mut Upstreams,
        services: &ServiceIndex,
    ) {
        let old = self.table.get(name).cloned();
        let has_changed = self.table.set(name, rules);
        if !has_changed {
            return;
        }
        let old_backends = old.iter().flat_map(|old| &old.backends);
        let old_targets = self.targets.remove(name).unwrap_or_default();
        if let Some(new) = self.table.get(name) {
            let counted = old_backends.clone().zip(old_targets.iter());
            let mut counters: HashMap<_, _> = counted
                .map(|(backend, target)| (&backend.service, target.counter.clone()))
                .collect();
            let targets = new.backends.iter().map(|backend| Target {
                upstream: upstreams.acquire(backend, services),
                counter: counters.entry(&backend.service).or_default().clone(),
            });
            self.targets.insert(new.name.clone(), targets.collect());
        }
        (self.tenants).update(&self.table, name, old.as_deref(), upstreams, services);
        old_backends.for_each(|backend| upstreams.release(backend));
    }

    /// Returns the request counts, with one entry for each Service of each Ingress.
    pub fn traffic(&self) -> Vec<Traffic> {
        let mut traffic = Vec::new();
        for rules in self.table.ingresses() {
            let Some(targets) = self.targets.get(&rules.name) else {
                continue;
            };
            let services = rules.backends.iter().map(|backend| &backend.service);
            // A Service's targets share one counter, so any one of them will do.
            let target_by_service = BTreeMap::from_iter(services.zip(targets.iter()));
            for (service, target) in target_by_service {
                traffic.push(target.counter.read(&rules.name, service));
            }
        }
        traffic
    }
}

#[cfg(test)]
mod tests;
