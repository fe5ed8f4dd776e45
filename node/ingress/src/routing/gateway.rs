//! The proxy's view of the Gateways and their routes. The Gateway controller publishes each of them
//! as a `Config` in a ConfigMap (ADR 59). The proxy serves each port of a Gateway on that port's
//! node port.

mod configs;
mod mirror;
mod tls;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use caravel_gateway::config::{self, Backend, Config, Route};
use caravel_gateway::table::{Compiled, Table};
use caravel_ingress_rules::Port;
use caravel_ingress_rules::traffic::{self, Traffic};

use crate::pool::backend_tls::BackendTls;
use crate::routing::upstreams::{UpstreamSlot, Upstreams};
use crate::telemetry::traffic::Counter;
pub(crate) use configs::Configs;
pub(crate) use mirror::Mirrors;

/// A snapshot of all Gateways and routes. Clones share their structure, and are cheap.
#[derive(Clone, Default)]
pub(crate) struct Gateways {
    /// The Gateways' ports, by node port.
    pub ports: Arc<BTreeMap<u16, Arc<Frontend>>>,
    /// The index in which a request's route is looked up.
    pub table: Table<Vec<Target>>,
    /// The compiled routes, by the name of their ConfigMap.
    routes: imbl::HashMap<String, Arc<Compiled<Vec<Target>>>>,
    /// Whether any Gateway exists, even one that has no node port yet.
    pub has_gateways: bool,
}

impl Gateways {
    /// Returns the request counts for each route and Service.
    pub fn traffic(&self) -> Vec<Traffic> {
        let of_route = |compiled: &Arc<Compiled<Vec<Target>>>| {
            let route = traffic::Route {
                name: compiled.route.name.clone(),
                is_grpc: compiled.route.is_grpc,
            };
            let counters = counters_of(compiled).into_iter();
            counters.map(move |(service, counter)| Traffic {
                ingress: String::new(),
                route: Some(route.clone()),
                ..counter.read(&service, &service.name)
            })
        };
        self.routes.values().flat_map(of_route).collect()
    }
}

/// One port of a Gateway.
pub(crate) struct Frontend {
    pub uid: String,
    pub port: config::Port,
    client_certificate: Option<ObjectName>,
    /// The TLS configurations, which are built on first use. Index 0 is for listeners with the
    /// protocol TLS, and index 1 for HTTPS listeners.
    tls: [OnceLock<Option<Arc<rustls::ServerConfig>>>; 2],
}

/// One of a route's Services.
pub(crate) struct Target {
    /// The pods behind the Service's port.
    pub upstream: UpstreamSlot,
    /// The request counter, which all ports of one Service share.
    pub counter: Arc<Counter>,
    pub tls: Option<BackendTls>,
}

/// Keeps [`Gateways`] current.
#[derive(Default)]
pub(crate) struct Builder {
    pub current: Gateways,
    /// Each Gateway's ports, by the name of its ConfigMap.
    frontends: HashMap<String, Vec<Arc<Frontend>>>,
}

impl Builder {
    /// Adds, replaces or removes a Gateway or a route.
    pub fn set(
        &mut self,
        name: String,
        config: Option<Config>,
        upstreams: &mut Upstreams,
        services: &ServiceIndex,
    ) {
        let old_route = self.current.routes.remove(&name);
        let mut ports_have_changed = self.frontends.remove(&name).is_some();
        match config {
            Some(Config::Gateway(gateway)) => {
                self.frontends.insert(name, frontends(gateway));
                ports_have_changed = true;
            }
            Some(Config::Route(route)) => {
                let old_counters = old_route.as_deref().map(counters_of).unwrap_or_default();
                match Compiled::new(route, |route| {
                    targets(route, old_counters, upstreams, services)
                }) {
                    Ok(compiled) => {
                        let compiled = Arc::new(compiled);
                        self.current.table.insert(&compiled);
                        self.current.routes.insert(name, compiled);
                    }
                    Err(error) => tracing::warn!(
                        config = name,
                        error = error.to_string(),
                        "a route is not served"
                    ),
                }
            }
            None => {}
        }
        if let Some(old) = old_route {
            self.current.table.remove(&old);
            for service in &old.route.services {
                upstreams.release_port(&service.name, &Port::Number(service.port.into()));
            }
        }
        if ports_have_changed {
            let all = self.frontends.values().flatten();
            self.current.ports = Arc::new(
                all.map(|frontend| (frontend.port.node_port, frontend.clone()))
                    .collect(),
            );
            self.current.has_gateways = !self.frontends.is_empty();
        }
    }
}

pub(crate) fn frontends(gateway: config::Gateway) -> Vec<Arc<Frontend>> {
    let frontend = |port| Frontend {
        uid: gateway.uid.clone(),
        port,
        client_certificate: gateway.client_certificate.clone(),
        tls: Default::default(),
    };
    let ports = gateway.ports.iter().filter(|port| port.node_port != 0);
    ports.cloned().map(frontend).map(Arc::new).collect()
}

fn counters_of(route: &Compiled<Vec<Target>>) -> BTreeMap<ObjectName, Arc<Counter>> {
    let targets = route.route.services.iter().zip(&route.targets);
    targets
        .map(|(service, target)| (service.name.clone(), target.counter.clone()))
        .collect()
}

/// Builds a target for each of the route's Services, and registers the Service's port in
/// `upstreams`, which tracks the pods behind that port. A Service that is in `counters` keeps its
/// request counts.
fn targets(
    route: &Route,
    mut counters: BTreeMap<ObjectName, Arc<Counter>>,
    upstreams: &mut Upstreams,
    services: &ServiceIndex,
) -> Vec<Target> {
    let target = |service: &config::Service| Target {
        upstream: upstreams.acquire_port(
            &service.name,
            &Port::Number(service.port.into()),
            services,
        ),
        counter: counters.entry(service.name.clone()).or_default().clone(),
        tls: service.tls.as_ref().map(BackendTls::new),
    };
    route.services.iter().map(target).collect()
}

/// Picks a backend at random by weight. `draw` returns a random number below its argument.
pub(crate) fn choose(backends: &[Backend], draw: impl FnOnce(u64) -> u64) -> Option<&Backend> {
    let total: u64 = backends
        .iter()
        .map(|backend| u64::from(backend.weight))
        .sum();
    if total == 0 {
        return None;
    }
    let drawn = draw(total);
    let mut weight_so_far = 0;
    for backend in backends {
        weight_so_far += u64::from(backend.weight);
        if drawn < weight_so_far {
            return Some(backend);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_backend_gets_its_weight() {
        let backend = |weight| Backend {
            weight,
            ..Backend::default()
        };
        let backends = [0, 2, 0, 3].map(backend);
        let chosen = (0..5).map(|draw| choose(&backends, |_| draw).unwrap().weight);
        assert_eq!(Vec::from_iter(chosen), [2, 2, 3, 3, 3]);
        assert_eq!(choose(&backends[..1], |_| 0), None);
    }
}
