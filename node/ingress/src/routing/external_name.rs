//! Resolves the Ingress backends that are ExternalName Services. Such a Service can point outside
//! its namespace, so it is used only if the IngressClass allows ExternalName backends.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use caravel_api::ObjectName;
use caravel_endpoints::ServiceIndex;
use caravel_ingress_rules::Port;
use tokio::sync::Mutex;

use crate::guards::egress::{DnsCache, Egress};

/// A name outside the cluster, which is resolved when a request needs it.
#[derive(Clone, Debug)]
pub(crate) enum External {
    /// The IngressClass does not allow ExternalName backends.
    Forbidden,
    /// The host name, the port, and the DNS cache of the Service's namespace.
    Host(String, u16, Arc<Mutex<DnsCache>>),
}

pub(crate) enum Target {
    Service(ObjectName, Port),
    External(External),
}

#[derive(Default)]
pub(crate) struct ExternalNames {
    pub are_allowed: bool,
    /// The DNS cache of each namespace. It is locked during a lookup, so a hanging nameserver
    /// blocks only one thread per namespace.
    dns_caches: HashMap<String, Weak<Mutex<DnsCache>>>,
}

impl PartialEq for External {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Host(host, port, _), Self::Host(other_host, other_port, _)) => {
                host == other_host && port == other_port
            }
            (Self::Forbidden, Self::Forbidden) => true,
            _ => false,
        }
    }
}

impl Eq for External {}

impl External {
    /// Resolves the name to the addresses that the proxy may connect to.
    ///
    /// # Errors
    /// Fails if the name is forbidden or has no usable address. The error is the body of the 503
    /// response.
    pub async fn addresses(&self, egress: &Egress) -> Result<Arc<[SocketAddr]>, &'static str> {
        let Self::Host(host, port, cache) = self else {
            return Err("ExternalName backends are not allowed\n");
        };
        let found = egress.resolve(cache, host, *port).await;
        (found.map(Arc::from)).map_err(|_| "the backend's ExternalName has no usable address\n")
    }
}

/// Returns the Service's `externalName`, if the Service has the type ExternalName.
pub(crate) fn of<'a>(index: &'a ServiceIndex, service: &ObjectName) -> Option<&'a str> {
    let spec = index.service(service)?.spec.as_ref()?;
    let is_external = spec.type_.as_deref() == Some("ExternalName");
    spec.external_name.as_deref().filter(|_| is_external)
}

/// Returns the Service that a name of the form `NAME.NAMESPACE.svc...` may refer to.
pub(crate) fn in_cluster(name: &str) -> Option<ObjectName> {
    let mut labels = name.split('.');
    let (service, namespace) = (labels.next()?, labels.next()?);
    (labels.next()? == "svc").then(|| ObjectName::new(namespace, service))
}

impl ExternalNames {
    /// Resolves a backend that is an ExternalName Service. Returns `None` for another type of
    /// Service, or for an unknown port. A port that is given by number need not be listed in the
    /// Service.
    pub fn target(
        &mut self,
        index: &ServiceIndex,
        service: &ObjectName,
        port: &Port,
    ) -> Option<Target> {
        let host = of(index, service)?;
        if !self.are_allowed {
            return Some(Target::External(External::Forbidden));
        }
        let number = match port {
            Port::Number(number) => *number,
            Port::First => {
                let spec = index.service(service)?.spec.as_ref()?;
                spec.ports.as_ref()?.first()?.port
            }
            Port::Name(name) => {
                let spec = index.service(service)?.spec.as_ref()?;
                let mut ports = spec.ports.iter().flatten();
                let named = ports.find(|listed| listed.name.as_ref() == Some(name))?;
                named.port
            }
        };
        if let Some(other) = in_cluster(host).filter(|other| index.service(other).is_some()) {
            return Some(Target::Service(other, Port::Number(number)));
        }
        let (port, cache) = (number.try_into().ok()?, self.dns_cache(&service.namespace));
        Some(Target::External(External::Host(
            host.to_owned(),
            port,
            cache,
        )))
    }

    /// Returns the namespace's DNS cache, and creates it if necessary.
    fn dns_cache(&mut self, namespace: &str) -> Arc<Mutex<DnsCache>> {
        if let Some(known) = self.dns_caches.get(namespace).and_then(Weak::upgrade) {
            return known;
        }
        self.dns_caches.retain(|_, cache| cache.strong_count() > 0);
        let new = Arc::default();
        self.dns_caches
            .insert(namespace.to_owned(), Arc::downgrade(&new));
        new
    }
}
