//! Reduces Services and EndpointSlices to the fields that DNS and the Ingress proxy read. Both
//! processes have a memory limit, and tenants control the size of these objects.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cache::Change;

/// The limit on the ports of a namespace's Services, and separately of its EndpointSlices. That
/// many ports take about 20 MiB in the DNS server.
const MAX_PORTS: usize = 50_000;
/// The number of ports that an object keeps even if its namespace is over the limit.
const MIN_PORTS: usize = 8;

pub(crate) trait Trim: kube::Resource {
    /// Drops the unused fields, and keeps at most `max_ports` ports.
    fn trim(&mut self, max_ports: usize);
    fn ports(&self) -> usize;
}

impl Trim for Service {
    fn trim(&mut self, max_ports: usize) {
        self.metadata = only_name(&mut self.metadata);
        self.status = None;
        self.spec = self.spec.take().map(|spec| ServiceSpec {
            type_: spec.type_,
            external_name: spec.external_name,
            cluster_ip: spec.cluster_ip,
            cluster_ips: spec.cluster_ips,
            ip_families: spec.ip_families,
            ports: truncated(spec.ports, max_ports),
            ..ServiceSpec::default()
        });
        for port in self
            .spec
            .iter_mut()
            .flat_map(|spec| &mut spec.ports)
            .flatten()
        {
            port.target_port = None;
        }
    }

    fn ports(&self) -> usize {
        self.spec
            .iter()
            .flat_map(|spec| &spec.ports)
            .map(Vec::len)
            .sum()
    }
}

impl Trim for EndpointSlice {
    fn trim(&mut self, max_ports: usize) {
        let mut labels = self.metadata.labels.take();
        labels
            .iter_mut()
            .for_each(|all| all.retain(|key, _| key == caravel_net::SERVICE_NAME_LABEL));
        let annotations = self.metadata.annotations.as_mut();
        let scale_to_zero =
            annotations.and_then(|all| all.remove_entry(caravel_net::SCALE_TO_ZERO));
        // Drop the annotation if it is longer than its valid values, `awake` and `asleep`.
        let scale_to_zero =
            scale_to_zero.filter(|(_, state)| state.len() <= caravel_net::ASLEEP.len());
        self.metadata = ObjectMeta {
            labels,
            annotations: scale_to_zero.map(|entry| [entry].into()),
            ..only_name(&mut self.metadata)
        };
        self.ports = truncated(self.ports.take(), max_ports);
        for endpoint in self.endpoints.iter_mut().flatten() {
            (
                endpoint.target_ref,
                endpoint.hints,
                endpoint.deprecated_topology,
            ) = (None, None, None);
            endpoint.zone = None;
        }
    }

    fn ports(&self) -> usize {
        self.ports.as_ref().map_or(0, Vec::len)
    }
}

fn only_name(metadata: &mut ObjectMeta) -> ObjectMeta {
    ObjectMeta {
        name: metadata.name.take(),
        namespace: metadata.namespace.take(),
        ..ObjectMeta::default()
    }
}

fn truncated<T>(mut all: Option<Vec<T>>, count: usize) -> Option<Vec<T>> {
    if let Some(all) = &mut all {
        all.truncate(count);
        all.shrink_to_fit();
    }
    all
}

/// The number of ports in each namespace's cached objects.
#[derive(Default)]
pub(crate) struct PortBudget(HashMap<String, usize>);

impl PortBudget {
    /// Returns how many ports an object may keep, if it replaces one with `old_ports` ports.
    pub fn allowance(&self, namespace: &str, old_ports: usize) -> usize {
        let others = self.0.get(namespace).map_or(0, |used| used - old_ports);
        MAX_PORTS.saturating_sub(others).max(MIN_PORTS)
    }

    pub fn count<K: Trim>(&mut self, change: &Change<K>) {
        let [old, new] =
            [&change.old, &change.new].map(|object| object.as_deref().map_or(0, K::ports));
        let used = self.0.entry(change.name.namespace.clone()).or_default();
        *used = *used + new - old;
        if *used == 0 {
            self.0.remove(&change.name.namespace);
        }
    }
}
