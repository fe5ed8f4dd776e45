//! Reads which ports a Gateway shares with the Ingresses.
//!
//! The nodes' built-in proxy serves Ingresses on ports 80 and 443. A Gateway's LoadBalancer Service
//! can have such a port exclusively, or *share* it. On a shared port, each hostname belongs to the
//! Ingress, Gateway or route that *claimed* it, by being the first to name it.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_ingress_rules::gateways;
use caravel_ingress_rules::shared_ports::{KEY, SharedPorts};
use caravel_net::Port;
use caravel_net::balancer;
use caravel_net::external::INGRESS_PORTS;
use caravel_store::{Entry, View};
use k8s_openapi::api::core::v1::{ConfigMap, Service};

/// Marks the Service of a Gateway that can be served on the proxy's own ports. A tenant gains
/// nothing by putting this annotation on another Service, because the traffic of a shared port goes
/// to the proxy and not to that Service.
pub const ANNOTATION: &str = "gateway.caravel.io/shares-ports";
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Whether the Service may share the proxy's ports. A Service with source ranges may not: the
/// ranges are enforced by the Service's NAT rules, and the traffic of a shared port bypasses those
/// rules.
pub fn may_share(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    let ranges = spec.and_then(|spec| spec.load_balancer_source_ranges.as_ref());
    annotation(&service.metadata, ANNOTATION).is_some()
        && annotation(&service.metadata, SOURCE_RANGES).is_none()
        && ranges.is_none_or(Vec::is_empty)
}

/// Which of the ports 80 and 443 a Service has on the nodes' addresses, shared or exclusively.
pub fn held(service: &Service) -> BTreeSet<Port> {
    let exclusive = &balancer::exclusive_ports(service) & &INGRESS_PORTS.into();
    &exclusive | &balancer::shared_ports(service)
}

/// The shared ports and claimed hostnames of all Gateways and routes. Each Gateway or route has a
/// ConfigMap, from which the proxies read the same data. The store updates this view whenever a
/// ConfigMap changes.
#[derive(Clone, Default)]
pub struct SharedPortClaims(pub SharedPorts);

impl View for SharedPortClaims {
    type Kind = ConfigMap;

    fn add(&mut self, entry: &Arc<Entry>) {
        if gateways::is_config(&entry.meta)
            && let Ok(object) = entry.decode::<ConfigMap>()
            && let Some(data) = &object.data
        {
            let record = data
                .get(KEY)
                .and_then(|json| serde_json::from_str(json).ok());
            // `gateways::source` names the Gateway or route that the ConfigMap describes.
            self.0
                .set(&entry.meta.name, gateways::source(data).zip(record));
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        if gateways::is_config(&entry.meta) {
            self.0.set(&entry.meta.name, None);
        }
    }
}
