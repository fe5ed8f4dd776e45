//! The runtime state that Ingress annotations need: rate limiters, DNS caches and authentication
//! Services. Each namespace, called a *tenant*, has its own limiter and cache, so that one
//! namespace cannot evict the entries of another.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use caravel_ingress_rules::{Port, Rules, Table};

use crate::guards::egress::DnsCache;
use crate::limits::rate_limit::Limiter;
use crate::routing::upstreams::{UpstreamSlot, Upstreams};

/// The state of all namespaces. Clones share their structure, and are cheap.
#[derive(Clone, Default)]
pub(crate) struct Tenants {
    namespaces: imbl::HashMap<String, Arc<Tenant>>,
    /// For each Ingress, the endpoints of the Service that its `auth-url` names.
    auth_services: imbl::HashMap<Arc<ObjectName>, UpstreamSlot>,
}

#[derive(Default)]
pub(crate) struct Tenant {
    pub limiter: Arc<Limiter>,
    /// The cache is locked during a lookup, so a hanging nameserver blocks only one thread.
    pub dns_cache: Arc<tokio::sync::Mutex<DnsCache>>,
}

impl Tenants {
    pub fn get(&self, namespace: &str) -> Option<&Tenant> {
        self.namespaces.get(namespace).map(Arc::as_ref)
    }

    pub fn auth_service(&self, ingress: &ObjectName) -> Option<&UpstreamSlot> {
        self.auth_services.get(ingress)
    }

    /// Updates the state after the Ingress `name` has changed in `table`. `old` is its previous
    /// version. `upstreams` holds the endpoints of each Service port, with a reference count.
    pub(super) fn update(
        &mut self,
        table: &Table,
        name: &ObjectName,
        old: Option<&Rules>,
        upstreams: &mut Upstreams,
        services: &ServiceIndex,
    ) {
        self.auth_services.remove(name);
        match table.get(name) {
            // Only an Ingress with optional features, such as authentication, needs this state.
            Some(new) if new.options.features.is_some() => {
                self.namespaces.entry(name.namespace.clone()).or_default();
                if let Some((service, port)) = auth_service(new) {
                    let slot = upstreams.acquire_port(service, &port, services);
                    self.auth_services.insert(new.name.clone(), slot);
                }
            }
            // Drop the namespace's state if it has no other Ingress with served rules.
            _ if table.cost_of_others(name) == 0 => _ = self.namespaces.remove(&name.namespace),
            _ => {}
        }
        if let Some((service, port)) = old.and_then(auth_service) {
            upstreams.release_port(service, &port);
        }
    }
}

/// The Service and port of the Ingress's external authentication, if `auth-url` names a Service.
fn auth_service(rules: &Rules) -> Option<(&ObjectName, Port)> {
    let url = &rules.options.features.as_ref()?.external.as_ref()?.url;
    Some((&url.service.as_ref()?.0, Port::Number(url.port().into())))
}
