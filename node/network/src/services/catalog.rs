//! Each Service with its EndpointSlices, and which of them have changed. A watch's store replaces an object that changes, so an
//! address comparison finds the changes without trusting any event.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use caravel_net::{Family, balancer};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// `namespace/name`.
pub(super) type Key = String;

#[derive(Clone, Debug, Default)]
pub struct Inputs {
    pub service: Option<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
}

/// What a Service's `healthCheckNodePort` tells.
#[derive(Debug, Clone)]
pub struct HealthCheck {
    pub namespace: String,
    pub name: String,
    /// Ready endpoints on this node.
    pub ready: usize,
}

#[derive(Default)]
pub struct Catalog {
    pub(super) all: BTreeMap<Key, Inputs>,
    /// For each key that has changed since the last sync, what it was then.
    pub(super) before: BTreeMap<Key, Inputs>,
    balancers: BTreeSet<Key>,
    services: Seen<Service>,
    slices: Seen<EndpointSlice>,
}

/// Objects by their address in memory, which stays theirs while they are held here.
#[derive(Default)]
struct Seen<T>(HashMap<usize, Arc<T>>);

impl<T> Seen<T> {
    /// The objects that are gone, and those that are new.
    fn replace(&mut self, now: Vec<Arc<T>>) -> (Vec<Arc<T>>, Vec<Arc<T>>) {
        let now: HashMap<_, _> = now
            .into_iter()
            .map(|it| (Arc::as_ptr(&it).addr(), it))
            .collect();
        let new = now.iter().filter(|it| self.0.remove(it.0).is_none());
        let new = new.map(|it| it.1.clone()).collect();
        (
            std::mem::replace(&mut self.0, now).into_values().collect(),
            new,
        )
    }
}

impl Catalog {
    /// Takes all Services and all EndpointSlices as they are now.
    pub fn observe(&mut self, services: Vec<Arc<Service>>, slices: Vec<Arc<EndpointSlice>>) {
        let (gone, new) = self.services.replace(services);
        for service in gone {
            self.change(of_service(&service), |it| it.service = None);
        }
        for service in new {
            self.change(of_service(&service), |it| it.service = Some(service));
        }
        let (gone, new) = self.slices.replace(slices);
        for slice in gone {
            self.change(of_slice(&slice), |it| {
                it.slices.retain(|it| !Arc::ptr_eq(it, &slice))
            });
        }
        for slice in new {
            self.change(of_slice(&slice), |it| it.slices.push(slice));
        }
    }

    fn change(&mut self, key: Option<Key>, change: impl FnOnce(&mut Inputs)) {
        let Some(key) = key else { return };
        let mut inputs = self.all.remove(&key).unwrap_or_default();
        self.before
            .entry(key.clone())
            .or_insert_with(|| inputs.clone());
        change(&mut inputs);
        match inputs.service.as_deref().is_some_and(balancer::is_balanced) {
            true => self.balancers.insert(key.clone()),
            false => self.balancers.remove(&key),
        };
        if inputs.service.is_some() || !inputs.slices.is_empty() {
            self.all.insert(key, inputs);
        }
    }

    /// The Services of type LoadBalancer.
    pub fn balancers(&self) -> impl Iterator<Item = (&Service, &Inputs)> {
        let each = self.balancers.iter().filter_map(|key| self.all.get(key));
        each.filter_map(|inputs| Some((inputs.service.as_deref()?, inputs)))
    }

    /// By port.
    pub fn health_checks(&self, node: &str) -> BTreeMap<u16, HealthCheck> {
        let check = |(service, inputs): (&Service, &Inputs)| {
            let port = u16::try_from(service.spec.as_ref()?.health_check_node_port?).ok()?;
            let all = inputs.endpoints(balancer::families(service)[0]);
            let here = all.filter(|it| it.node_name.as_deref() == Some(node));
            let check = HealthCheck {
                namespace: service.metadata.namespace.clone()?,
                name: service.metadata.name.clone()?,
                ready: here.filter(|it| super::endpoints::is_ready(it)).count(),
            };
            (port > 0).then_some((port, check))
        };
        self.balancers().filter_map(check).collect()
    }
}

impl Inputs {
    pub(super) fn slices(&self, family: Family) -> impl Iterator<Item = &EndpointSlice> {
        let all = self.slices.iter().map(AsRef::as_ref);
        all.filter(move |it| it.address_type == family.name())
    }

    fn endpoints(&self, family: Family) -> impl Iterator<Item = &Endpoint> {
        self.slices(family)
            .flat_map(|it| it.endpoints.iter().flatten())
    }

    /// The nodes that have a ready endpoint, or if there is none, one that still serves while it terminates.
    pub fn serving_nodes(&self, family: Family) -> BTreeSet<&str> {
        let nodes = |is_usable: fn(&Endpoint) -> bool| {
            let usable = self.endpoints(family).filter(|it| is_usable(it));
            BTreeSet::from_iter(usable.filter_map(|it| it.node_name.as_deref()))
        };
        let ready = Some(nodes(super::endpoints::is_ready)).filter(|it| !it.is_empty());
        ready.unwrap_or_else(|| nodes(super::endpoints::is_draining))
    }
}

fn has_label(meta: &ObjectMeta, key: &str) -> bool {
    meta.labels
        .as_ref()
        .is_some_and(|all| all.contains_key(key))
}

/// `None` for a Service that names another proxy.
fn of_service(service: &Service) -> Option<Key> {
    let meta = Some(&service.metadata)
        .filter(|it| !has_label(it, "service.kubernetes.io/service-proxy-name"))?;
    Some(format!(
        "{}/{}",
        meta.namespace.as_ref()?,
        meta.name.as_ref()?
    ))
}

/// `None` for a slice that is marked as headless, which no proxy routes to.
fn of_slice(slice: &EndpointSlice) -> Option<Key> {
    let meta =
        Some(&slice.metadata).filter(|it| !has_label(it, "service.kubernetes.io/headless"))?;
    let name = meta.labels.as_ref()?.get("kubernetes.io/service-name")?;
    Some(format!("{}/{name}", meta.namespace.as_ref()?))
}
