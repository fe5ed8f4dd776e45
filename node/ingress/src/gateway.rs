//! Gateways and their routes, as the leader has published them (ADR 59). Each port of a Gateway is served at its node port.

mod accept;
mod configs;
mod mirror;
mod requests;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use caravel_gateway::config::{self, Backend, Config, Route};
use caravel_gateway::table::{Compiled, Table};
use caravel_ingress_rules::Port;

use crate::backend_tls::BackendTls;
use crate::upstreams::{Slot, Upstreams};
pub(crate) use accept::{Accepted, accept};
pub(crate) use configs::Configs;
pub(crate) use mirror::Mirrors;
pub(crate) use requests::handle;

/// A clone shares its memory.
#[derive(Clone, Default)]
pub(crate) struct Gateways {
    /// By node port.
    pub ports: Arc<BTreeMap<u16, Arc<Frontend>>>,
    table: Table<Vec<Target>>,
    /// Whether there is any, even one that has no node port yet.
    pub exist: bool,
}

/// One port of a Gateway.
pub(crate) struct Frontend {
    uid: String,
    port: config::Port,
    client_certificate: Option<ObjectName>,
    /// For HTTPS and for TLS listeners. Built for the first connection.
    tls: [OnceLock<Option<Arc<rustls::ServerConfig>>>; 2],
}

/// One of a route's Services.
pub(crate) struct Target {
    upstream: Slot,
    tls: Option<BackendTls>,
}

/// Keeps [`Gateways`] current.
#[derive(Default)]
pub(crate) struct Builder {
    pub current: Gateways,
    /// Both by the name of their ConfigMap.
    frontends: HashMap<String, Vec<Arc<Frontend>>>,
    routes: HashMap<String, Arc<Compiled<Vec<Target>>>>,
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
        let old_route = self.routes.remove(&name);
        let mut has_other_ports = self.frontends.remove(&name).is_some();
        match config {
            Some(Config::Gateway(gateway)) => {
                self.frontends.insert(name, frontends(gateway));
                has_other_ports = true;
            }
            Some(Config::Route(route)) => {
                match Compiled::new(route, |it| targets(it, upstreams, services)) {
                    Ok(compiled) => {
                        let compiled = Arc::new(compiled);
                        self.current.table.insert(&compiled);
                        self.routes.insert(name, compiled);
                    }
                    Err(error) => tracing::warn!(config = name, error, "a route is not served"),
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
        if has_other_ports {
            let all = self.frontends.values().flatten();
            self.current.ports = Arc::new(all.map(|it| (it.port.node_port, it.clone())).collect());
            self.current.exist = !self.frontends.is_empty();
        }
    }
}

fn frontends(gateway: config::Gateway) -> Vec<Arc<Frontend>> {
    let frontend = |port| Frontend {
        uid: gateway.uid.clone(),
        port,
        client_certificate: gateway.client_certificate.clone(),
        tls: Default::default(),
    };
    let ports = gateway.ports.iter().filter(|port| port.node_port != 0);
    ports.cloned().map(frontend).map(Arc::new).collect()
}

fn targets(route: &Route, upstreams: &mut Upstreams, services: &ServiceIndex) -> Vec<Target> {
    let target = |service: &config::Service| Target {
        upstream: upstreams.acquire_port(
            &service.name,
            &Port::Number(service.port.into()),
            services,
        ),
        tls: service.tls.as_ref().map(BackendTls::new),
    };
    route.services.iter().map(target).collect()
}

/// By weight. `draw` returns a number below its argument.
fn choose(backends: &[Backend], draw: impl FnOnce(u64) -> u64) -> Option<&Backend> {
    let total = backends.iter().map(|it| u64::from(it.weight)).sum();
    let mut rest = (total > 0).then(|| draw(total))?;
    backends.iter().find(|backend| {
        let next = rest.checked_sub(backend.weight.into());
        rest = next.unwrap_or(0);
        next.is_none()
    })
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
